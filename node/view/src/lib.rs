//! The JSON and the text formats that the command line and HTTP have in common.
//!
//! Each kind of response has one view: a struct that derives `Serialize` and borrows from the response. Both
//! `--output json` and HTTP print the view, so scripts need to know only one format, and a new field is added
//! in one place. Views depend on neither axum nor the terminal; the command line renders the tables.

pub mod availability;
pub mod bucket_size;
pub mod clocks;
pub mod cluster;
pub mod cluster_health;
pub mod data;
pub mod error;
pub mod escape;
pub mod health;
pub mod quoting;
pub mod ring;
pub mod text_formats;
pub mod top_and_slow;

use serde::Serialize;
use serde_json::{Value, value::RawValue};

/// Converts a view to a JSON value. This rounds numbers, so a view with stored data needs [`json_text`].
///
/// # Panics
///
/// If the view holds a map whose keys are not text.
pub fn to_json_value(view: impl Serialize) -> Value {
    serde_json::to_value(view).expect("names of fields are text")
}

/// Converts a view to the text of its JSON. The numbers in a document's conflicts keep their digits.
///
/// # Panics
///
/// If the view holds a map whose keys are not text.
pub fn json_text(view: impl Serialize) -> Box<RawValue> {
    serde_json::value::to_raw_value(&view).expect("names of fields are text")
}

//! What an operation needs from the program that runs it.

use std::{fmt::Debug, path::PathBuf};

use futures_util::future::BoxFuture;

use crate::progress_counters::Progress;

/// The program that runs an operation. Any thread may call it.
pub trait Environment: Debug + Sync {
    /// Shows a note or a warning. The text may quote files and keys, and is not escaped.
    fn note(&self, _text: &str) {}

    /// Shows the progress of a long step, until the future is dropped.
    fn show_progress(&self, _progress: Progress) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// The command with which the user runs `quorate`, for advice.
    fn program(&self) -> String {
        "quorate".to_owned()
    }

    /// The directory for the markers of unfinished restores and the locks of imports. Both are optional.
    fn state_directory(&self) -> Option<PathBuf> {
        None
    }
}

/// An environment that shows nothing, and keeps no state.
#[derive(Debug)]
pub struct Silent;

impl Environment for Silent {}

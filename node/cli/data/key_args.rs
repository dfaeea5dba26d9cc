//! The arguments that name a key or an item.

use std::ffi::OsString;

use quorate_client::{Client, Get, Write};
use quorate_wire::Name;

use crate::{
    failure::Failure,
    terminal::input::{ArgumentEncoding, non_option_value_parser},
};

/// Names a key, or one of its items.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The key's bucket; the bucket `default` exists from the start.
    bucket: String,
    /// The key, 1 to 4,096 bytes.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The item's sort key, which a sorted bucket requires; 0 to 1,024 bytes.
    #[arg(long, allow_hyphen_values = true, value_parser = non_option_value_parser())]
    sort: Option<OsString>,
}

impl KeyArgs {
    pub(super) fn decode(&self, encoding: &ArgumentEncoding) -> Result<Target<'_>, Failure> {
        let sort = encoding.decode_argument(self.sort.as_deref().unwrap_or_default())?;
        let name = Name::new(encoding.decode_argument(&self.key)?, sort);
        Ok(Target { bucket: &self.bucket, name, has_sort: self.sort.is_some() })
    }
}

/// The key or item that a command reads or writes.
pub(super) struct Target<'a> {
    pub(super) bucket: &'a str,
    pub(super) name: Name,
    /// False if no sort key was given, not even an empty one.
    pub(super) has_sort: bool,
}

impl Target<'_> {
    pub(super) fn get(&self, client: &Client) -> Get {
        let get = client.bucket(self.bucket).get(&self.name.key);
        if self.has_sort { get.sort(&self.name.sort) } else { get }
    }

    pub(super) fn with_sort_key<Kind>(&self, write: Write<Kind>) -> Write<Kind> {
        if self.has_sort { write.sort(&self.name.sort) } else { write }
    }
}

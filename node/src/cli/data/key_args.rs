//! The arguments that name a key or an item.

use std::ffi::OsString;

use quorate_wire::Name;

use crate::cli::{
    failure::Failure,
    terminal::input::{ArgumentEncoding, non_option_value_parser},
};

/// Names a key, or one of its items.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The key's bucket; the bucket `default` exists from the start.
    pub(super) bucket: String,
    /// The key, 1 to 4,096 bytes.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The item's sort key, in a sorted bucket; at most 1,024 bytes.
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true,
        value_parser = non_option_value_parser()
    )]
    sort: OsString,
}

impl KeyArgs {
    pub(super) fn decode_key_and_sort(&self, encoding: &ArgumentEncoding) -> Result<Name, Failure> {
        Ok(Name::new(encoding.decode_argument(&self.key)?, encoding.decode_argument(&self.sort)?))
    }
}

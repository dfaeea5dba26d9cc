//! In how many sites a request must meet its quorum.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// In how many sites a request must meet its quorum. The site of the node that takes it comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sites {
    /// In this many, from 1. The node chooses the nearest ones that it reaches.
    Count(u8),
    /// In every site of the bucket.
    All,
}

/// A text that is neither a number of sites nor `all`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("sites must be a number from 1 to 255, or all")]
pub struct BadSites;

impl FromStr for Sites {
    type Err = BadSites;

    fn from_str(text: &str) -> Result<Self, BadSites> {
        match text.parse() {
            Ok(count @ 1..) => Ok(Self::Count(count)),
            _ if text == "all" => Ok(Self::All),
            _ => Err(BadSites),
        }
    }
}

impl fmt::Display for Sites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::All => f.pad("all"),
        }
    }
}

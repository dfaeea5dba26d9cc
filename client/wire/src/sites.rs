//! The `sites` option of requests in a multi-site cluster.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The number of sites in which a request must reach its quorum, starting with the receiving node's site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sites {
    /// This many sites, at least 1. The node chooses the nearest reachable ones.
    Count(u8),
    /// Every site in which the bucket has replicas.
    All,
}

/// The error for a string that is neither a number from 1 to 255 nor `all`.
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

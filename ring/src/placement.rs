//! Placements: how many nodes of each site own the keys of a bucket.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::member::check_name;

/// The placement that a cluster gets if it is founded with several sites.
pub const DEFAULT_PLACEMENT: &str = "default";
/// The most sites in one placement.
const SITES_MAX: usize = 16;
/// The lowest id that names a [`PlacementRule`].
const FIRST_RULE_ID: u8 = 128;

/// The id of a placement. Buckets with the same id have the same owners, and share a Merkle tree.
///
/// An id below 128 is a number of replicas in the ring's home site. A higher one names a
/// [`PlacementRule`] of the ring, so a ring change can give it other counts.
///
/// Only a [`Ring`](crate::Ring) turns a placement into nodes. Other code compares placements, and
/// stores or sends their one-byte [`id`](Self::id).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Placement(u8);

impl Placement {
    /// The placement in which every node of every site's preference list is an owner.
    pub const ALL: Self = Self(u8::MAX);
    /// The most replicas in one site.
    pub const REPLICAS_MAX: u8 = FIRST_RULE_ID - 1;

    /// Returns the placement with this number of replicas in the ring's home site.
    #[must_use]
    pub const fn new(replicas: u8) -> Self {
        Self(if replicas < FIRST_RULE_ID {
            replicas
        } else {
            Self::REPLICAS_MAX
        })
    }

    /// Returns the number of replicas in the home site. `None` if the ring has a rule for this placement.
    #[must_use]
    pub const fn plain(self) -> Option<u8> {
        if self.0 < FIRST_RULE_ID {
            Some(self.0)
        } else {
            None
        }
    }

    /// Returns all ids that can name a rule.
    pub(crate) fn rule_ids() -> impl Iterator<Item = Self> {
        (FIRST_RULE_ID..u8::MAX).map(Self)
    }

    /// Returns the byte that names this placement on disk and in messages.
    #[must_use]
    pub const fn id(self) -> u8 {
        self.0
    }

    /// Returns the placement that [`id`](Self::id) has encoded as this byte.
    #[must_use]
    pub const fn from_id(id: u8) -> Self {
        Self(id)
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.plain() {
            Some(replicas) => write!(f, "n={replicas}"),
            None => write!(f, "placement {}", self.0),
        }
    }
}

/// What a placement's id stands for in one ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementRule {
    /// The name by which operators know it. Rules with one name have the same counts. Empty for a bucket
    /// whose n was changed.
    pub name: String,
    /// The replicas in each site.
    pub counts: SiteCounts,
}

/// The number of replicas in each of some sites, written as `eu=3,us=3`. Nodes of other sites use the first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SiteCounts(pub(crate) Vec<(String, u8)>);

/// Why a text is no list of sites with their replicas.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a list such as eu=3,us=3: up to {SITES_MAX} different sites, each with at \
     least 1 replica"
)]
pub struct BadCounts(String);

impl SiteCounts {
    /// Returns the counts of a single site.
    pub(crate) fn single_site(site: &str, count: u8) -> Self {
        Self(vec![(site.to_owned(), count)])
    }

    /// Returns the counts that give each of these sites so many replicas, as far as a placement has room.
    pub(crate) fn from_sites<'a>(sites: impl Iterator<Item = (&'a str, u8)>) -> Self {
        Self(
            sites
                .take(SITES_MAX)
                .map(|(site, count)| (site.to_owned(), count))
                .collect(),
        )
    }

    /// Returns each site with its number of replicas, in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, u8)> {
        self.0.iter().map(|(site, count)| (site.as_str(), *count))
    }

    /// Returns the number of replicas in a site; zero if it is not named.
    #[must_use]
    pub fn in_site(&self, site: &str) -> u8 {
        self.iter()
            .find(|(named, _)| *named == site)
            .map_or(0, |(_, count)| count)
    }

    /// Returns the largest number of replicas in one site.
    #[must_use]
    pub fn largest(&self) -> u8 {
        self.iter().map(|(_, count)| count).max().unwrap_or(0)
    }

    /// Returns the number of all replicas, at most 255.
    #[must_use]
    pub fn total(&self) -> u8 {
        self.iter()
            .fold(0, |sum, (_, count)| sum.saturating_add(count))
    }
}

impl FromStr for SiteCounts {
    type Err = BadCounts;

    fn from_str(text: &str) -> Result<Self, BadCounts> {
        let bad = || BadCounts(text.chars().take(200).collect());
        let mut counts = Self(Vec::new());
        for part in text.split(',') {
            let (site, count) = part.split_once('=').ok_or_else(bad)?;
            let count = count
                .parse()
                .ok()
                .filter(|count| (1..FIRST_RULE_ID).contains(count));
            if check_name(site).is_err() || counts.in_site(site) > 0 || counts.0.len() == SITES_MAX
            {
                return Err(bad());
            }
            counts.0.push((site.to_owned(), count.ok_or_else(bad)?));
        }
        Ok(counts)
    }
}

impl fmt::Display for SiteCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<_> = self
            .iter()
            .map(|(site, count)| format!("{site}={count}"))
            .collect();
        f.pad(&parts.join(","))
    }
}

impl TryFrom<String> for SiteCounts {
    type Error = BadCounts;

    fn try_from(text: String) -> Result<Self, BadCounts> {
        text.parse()
    }
}

impl From<SiteCounts> for String {
    fn from(counts: SiteCounts) -> Self {
        counts.to_string()
    }
}

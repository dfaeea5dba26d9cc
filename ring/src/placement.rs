//! Placements: the number of replicas that a bucket has in each site.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::member::check_name;

/// The name of the placement that is created when a cluster is bootstrapped with several sites.
pub const DEFAULT_PLACEMENT_NAME: &str = "default";
/// The maximum number of sites in one placement.
const SITES_MAX: usize = 16;
/// The lowest placement id that refers to a [`PlacementRule`] instead of being a replication factor.
const FIRST_RULE_ID: u8 = 128;

/// The id of a placement. Buckets with the same id have the same owners, and share a Merkle tree.
///
/// An id below 128 is a replication factor in the ring's [home site](crate::Ring::default_bucket_site). A
/// higher id refers to a [`PlacementRule`] in the ring, whose replica counts a ring change can modify.
///
/// Only a [`Ring`](crate::Ring) turns a placement into nodes. Other code compares placements, and
/// stores or sends their one-byte [`id`](Self::id).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Placement(u8);

impl Placement {
    /// The placement in which every node of every site's preference list is an owner.
    pub const ALL_REPLICAS: Self = Self(u8::MAX);
    /// The maximum number of replicas in one site.
    pub const REPLICAS_MAX: u8 = FIRST_RULE_ID - 1;

    /// Returns the placement with this number of replicas in the ring's home site.
    #[must_use]
    pub const fn new(replicas: u8) -> Self {
        Self(if replicas < FIRST_RULE_ID { replicas } else { Self::REPLICAS_MAX })
    }

    /// Returns the replication factor, or `None` if this id refers to a [`PlacementRule`].
    #[must_use]
    pub const fn as_replication_factor(self) -> Option<u8> {
        if self.0 < FIRST_RULE_ID { Some(self.0) } else { None }
    }

    /// Returns the placement ids that are reserved for [`PlacementRule`]s.
    pub(crate) fn ids_reserved_for_rules() -> impl Iterator<Item = Self> {
        (FIRST_RULE_ID..u8::MAX).map(Self)
    }

    /// Returns the byte that identifies this placement on disk and in messages.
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
        match self.as_replication_factor() {
            Some(replicas) => write!(f, "n={replicas}"),
            None => write!(f, "placement {}", self.0),
        }
    }
}

/// The definition of a placement in one ring: its name and its replica counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementRule {
    /// The operator's name for the placement. Rules with the same name have the same counts. Empty if the
    /// rule was created by changing a bucket's replication factor.
    pub name: String,
    /// The number of replicas in each site.
    pub counts: SiteCounts,
}

/// Replica counts by site, written as `eu=3,us=3`. Requests from unlisted sites go to the first site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SiteCounts(pub(crate) Vec<(String, u8)>);

/// The error for a string that cannot be parsed as [`SiteCounts`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a list such as eu=3,us=3: up to {SITES_MAX} different sites, each with at \
     least 1 replica"
)]
pub struct BadCounts(String);

impl SiteCounts {
    pub(crate) fn single_site(site: &str, count: u8) -> Self {
        Self(vec![(site.to_owned(), count)])
    }

    /// Collects (site, replica count) pairs, ignoring any beyond [`SITES_MAX`].
    pub(crate) fn from_sites<'a>(sites: impl Iterator<Item = (&'a str, u8)>) -> Self {
        Self(sites.take(SITES_MAX).map(|(site, count)| (site.to_owned(), count)).collect())
    }

    /// Returns each site with its number of replicas, in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, u8)> {
        self.0.iter().map(|(site, count)| (site.as_str(), *count))
    }

    /// Returns the number of replicas in a site; zero if the site is not listed.
    #[must_use]
    pub fn in_site(&self, site: &str) -> u8 {
        self.iter().find(|(named, _)| *named == site).map_or(0, |(_, count)| count)
    }

    /// Returns the largest number of replicas in one site.
    #[must_use]
    pub fn largest(&self) -> u8 {
        self.iter().map(|(_, count)| count).max().unwrap_or(0)
    }

    /// Returns the total number of replicas in all sites, saturating at 255.
    #[must_use]
    pub fn total(&self) -> u8 {
        self.iter().fold(0, |sum, (_, count)| sum.saturating_add(count))
    }
}

impl FromStr for SiteCounts {
    type Err = BadCounts;

    fn from_str(text: &str) -> Result<Self, BadCounts> {
        let bad = || BadCounts(text.chars().take(200).collect());
        let mut counts = Self(Vec::new());
        for part in text.split(',') {
            let (site, count) = part.split_once('=').ok_or_else(bad)?;
            let count = count.parse().ok().filter(|count| (1..FIRST_RULE_ID).contains(count));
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
        let parts: Vec<_> = self.iter().map(|(site, count)| format!("{site}={count}")).collect();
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

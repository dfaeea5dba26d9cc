//! Sets: a member is there if an add was seen by no remove, and gone if removes have seen all its adds. An
//! add replaces no value, and is never refused for its siblings. A renewal changes only when values expire:
//! it loses none, and brings none back.

use bytes::Bytes;
use quorate_wire::Version;

use super::{Broken, CheckResult, excuse_if};

pub(crate) const PROMISE: &str = "sets (P1, P2, P4)";

/// What a write leaves in an item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Left {
    /// An add leaves the empty value.
    #[default]
    Member,
    /// A put leaves another one.
    Value,
    /// A renewal leaves this expiry, in unix milliseconds. No other renewal has the same.
    Expiry(u64),
}

/// An add, a put of a value, or a renewal, of one item. Times are in simulated nanoseconds.
#[derive(Clone, Debug, Default)]
pub struct Added {
    /// Its operation id.
    pub op_id: Bytes,
    /// When it was first sent.
    pub began: u64,
    /// What it leaves.
    pub left: Left,
    /// How often nodes have applied it.
    pub copies: u32,
    /// Since when every read of two replicas must see it.
    pub owed_since: Option<u64>,
    /// Since when no read of two replicas may show it.
    pub gone_since: Option<u64>,
    /// The renewals of its value that two replicas have acknowledged: when each began, and when it ended.
    pub renewals: Vec<(u64, u64)>,
}

/// The history of one item.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// Its adds, puts and renewals.
    pub added: Vec<Added>,
    /// When the newest read ended whose context a remove has used. Later adds are certainly unseen.
    pub removed_until: u64,
    /// When a node last collected its tombstone, and so forgot its operation ids.
    pub collected_at: u64,
}

/// The answer to a read of an item.
#[derive(Clone, Copy, Debug)]
pub struct Shown<'a> {
    /// The values.
    pub versions: &'a [Version],
    /// The answer must reflect what was established before this time.
    pub sure_before: u64,
    /// True if each renewal has read the earlier ones, because quorums are strict.
    pub is_strict: bool,
    /// When the answer was given.
    pub at: u64,
}

impl Shown<'_> {
    fn reflects(&self, since: Option<u64>) -> bool {
        since.is_some_and(|since| since < self.sure_before)
    }

    fn broken(&self, what: &str) -> CheckResult {
        let detail = format!("{what} in {:?}", self.versions);
        Err(Broken::new(PROMISE, self.at, detail))
    }
}

impl Left {
    fn of(version: &Version) -> Self {
        if version.value.as_ref().is_some_and(Bytes::is_empty) {
            Self::Member
        } else {
            Self::Value
        }
    }
}

impl Member {
    /// Checks the values that a read has shown.
    pub fn check(&self, shown: Shown<'_>) -> CheckResult {
        let count = |left| {
            shown
                .versions
                .iter()
                .filter(|version| Left::of(version) == left)
                .count()
        };
        for added in &self.added {
            let is_owed = self.removed_until < added.began && shown.reflects(added.owed_since);
            if is_owed && !matches!(added.left, Left::Expiry(_)) && count(added.left) == 0 {
                return shown.broken(&format!("{added:?} is missing"));
            }
        }
        if count(Left::Member) > 1 {
            return shown.broken("the member is shown twice");
        }
        shown
            .versions
            .iter()
            .try_for_each(|version| self.check_value(version, shown))
    }

    /// Checks that a value is not removed, and has the expiry of its latest renewal.
    fn check_value(&self, version: &Version, shown: Shown<'_>) -> CheckResult {
        let wrote =
            |added: &&Added| added.op_id == version.op_id && added.left == Left::of(version);
        let Some(added) = self.added.iter().find(wrote) else {
            return shown.broken("no add or put has written a value");
        };
        let expiry = version.expires_at_ms.map(Left::Expiry);
        let renewal = self
            .added
            .iter()
            .find(|renewal| Some(renewal.left) == expiry);
        let is_undone = |&(began, ended): &(u64, u64)| {
            let is_earlier = |renewal: &Added| {
                shown.is_strict
                    && renewal.copies == 1
                    && renewal.owed_since.is_some_and(|since| since < began)
            };
            shown.reflects(Some(ended)) && renewal.is_none_or(is_earlier)
        };
        let wrong = if shown.reflects(added.gone_since) {
            "is back after its removal"
        } else if added.renewals.iter().any(is_undone) {
            "has lost a renewal"
        } else {
            return Ok(());
        };
        let is_late = added.copies > 1 && added.began < self.collected_at;
        if excuse_if(is_late, PROMISE, "a retry has outlasted the tombstone") {
            return Ok(());
        }
        shown.broken(&format!("{added:?} {wrong}"))
    }

    /// Returns the numbers of the writes that a remove with the context of this answer must end.
    #[must_use]
    pub fn seen(&self, shown: Shown<'_>) -> Vec<usize> {
        let is_seen = |number: &usize| {
            let added = &self.added[*number];
            shown.reflects(added.owed_since)
                || shown
                    .versions
                    .iter()
                    .any(|version| version.op_id == added.op_id)
        };
        (0..self.added.len()).filter(is_seen).collect()
    }
}

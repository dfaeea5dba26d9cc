//! Sets: a member is there if an add was seen by no remove, and gone if removes have seen all its adds. An
//! add replaces no value, and is never refused for its siblings. A renewal changes only when values expire:
//! it loses none, and brings none back.

use bytes::Bytes;
use quorate_wire::Version;

use super::{CheckResult, Violation, exempt_if};

pub(crate) const GUARANTEE: &str = "sets (P1, P2, P4)";

/// What a write leaves in an item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteEffect {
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
pub struct MemberWrite {
    /// Its operation id.
    pub op_id: Bytes,
    /// When it was first sent.
    pub began: u64,
    /// What it leaves.
    pub effect: WriteEffect,
    /// How often nodes have applied it.
    pub times_applied: u32,
    /// Since when every read of two replicas must see it.
    pub visible_since: Option<u64>,
    /// Since when no read of two replicas may show it.
    pub deleted_since: Option<u64>,
    /// The renewals of its value that two replicas have acknowledged: when each began, and when it ended.
    pub renewals: Vec<(u64, u64)>,
}

/// The history of one item.
#[derive(Clone, Debug, Default)]
pub struct MemberHistory {
    /// Its adds, puts and renewals.
    pub writes: Vec<MemberWrite>,
    /// When the newest read ended whose context a remove has used. Later adds are certainly unseen.
    pub removed_until: u64,
    /// When a node last collected its tombstone, and so forgot its operation ids.
    pub purged_at: u64,
}

/// The answer to a read of an item.
#[derive(Clone, Copy, Debug)]
pub struct MemberResponse<'a> {
    /// The values.
    pub versions: &'a [Version],
    /// The answer must reflect what was established before this time.
    pub reflects_until: u64,
    /// True if each renewal has read the earlier ones, because quorums are strict.
    pub is_strict: bool,
    /// When the answer was given.
    pub at: u64,
}

impl MemberResponse<'_> {
    fn reflects(&self, since: Option<u64>) -> bool {
        since.is_some_and(|since| since < self.reflects_until)
    }

    fn violation(&self, problem: &str) -> CheckResult {
        let detail = format!("{problem} in {:?}", self.versions);
        Err(Violation::new(GUARANTEE, self.at, detail))
    }
}

impl WriteEffect {
    fn of(version: &Version) -> Self {
        if version.value.as_ref().is_some_and(Bytes::is_empty) {
            Self::Member
        } else {
            Self::Value
        }
    }
}

impl MemberHistory {
    /// Checks the values that a read has shown.
    pub fn check(&self, read: MemberResponse<'_>) -> CheckResult {
        let count = |effect| {
            read.versions
                .iter()
                .filter(|version| WriteEffect::of(version) == effect)
                .count()
        };
        for write in &self.writes {
            let is_required =
                self.removed_until < write.began && read.reflects(write.visible_since);
            if is_required
                && !matches!(write.effect, WriteEffect::Expiry(_))
                && count(write.effect) == 0
            {
                return read.violation(&format!("{write:?} is missing"));
            }
        }
        if count(WriteEffect::Member) > 1 {
            return read.violation("the member is shown twice");
        }
        read.versions
            .iter()
            .try_for_each(|version| self.check_value(version, read))
    }

    /// Checks that a value is not removed, and has the expiry of its latest renewal.
    fn check_value(&self, version: &Version, read: MemberResponse<'_>) -> CheckResult {
        let is_source = |write: &&MemberWrite| {
            write.op_id == version.op_id && write.effect == WriteEffect::of(version)
        };
        let Some(write) = self.writes.iter().find(is_source) else {
            return read.violation("no add or put has written a value");
        };
        let expiry = version.expires_at_ms.map(WriteEffect::Expiry);
        let renewal = self
            .writes
            .iter()
            .find(|renewal| Some(renewal.effect) == expiry);
        let is_undone = |&(began, ended): &(u64, u64)| {
            let is_earlier = |renewal: &MemberWrite| {
                read.is_strict
                    && renewal.times_applied == 1
                    && renewal.visible_since.is_some_and(|since| since < began)
            };
            read.reflects(Some(ended)) && renewal.is_none_or(is_earlier)
        };
        let wrong = if read.reflects(write.deleted_since) {
            "is back after its removal"
        } else if write.renewals.iter().any(is_undone) {
            "has lost a renewal"
        } else {
            return Ok(());
        };
        let is_late = write.times_applied > 1 && write.began < self.purged_at;
        if exempt_if(is_late, GUARANTEE, "a retry has outlasted the tombstone") {
            return Ok(());
        }
        read.violation(&format!("{write:?} {wrong}"))
    }

    /// Returns the numbers of the writes that a remove with the context of this answer must end.
    #[must_use]
    pub fn observed_writes(&self, read: MemberResponse<'_>) -> Vec<usize> {
        let is_seen = |number: &usize| {
            let write = &self.writes[*number];
            read.reflects(write.visible_since)
                || read
                    .versions
                    .iter()
                    .any(|version| version.op_id == write.op_id)
        };
        (0..self.writes.len()).filter(is_seen).collect()
    }
}

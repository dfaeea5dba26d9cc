//! Sets: a member is present if some add was not observed by any remove, and absent if removes observed all
//! its adds. An add replaces no value, shortens no other add, and is never rejected for too many siblings. A
//! renewal changes only expiry times: it neither loses nor resurrects a value.

use bytes::Bytes;
use quorate_wire::Version;

use super::{CheckResult, Violation, exempt_if};

pub(crate) const GUARANTEE: &str = "sets (P1, P2, P4)";

/// The effect of a write on a set member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteEffect {
    /// An add stores the empty value.
    #[default]
    Member,
    /// A put stores a non-empty value.
    Value,
    /// A renewal sets this expiry time, in Unix milliseconds. Each renewal uses a unique one.
    Expiry(u64),
}

/// An add, a put of a value, or a renewal, of one item. Times are in simulated nanoseconds.
#[derive(Clone, Debug, Default)]
pub struct MemberWrite {
    /// The operation id.
    pub op_id: Bytes,
    /// When the write was first sent.
    pub began: u64,
    /// The effect of the write on the member.
    pub effect: WriteEffect,
    /// True for an add with a short TTL, which no read has to return.
    pub is_short_lived: bool,
    /// How often nodes have applied the write.
    pub times_applied: u32,
    /// The time from which every read of two replicas must reflect the write.
    pub visible_since: Option<u64>,
    /// The time from which no read of two replicas may return the write.
    pub deleted_since: Option<u64>,
    /// The start and end times of this value's renewals that two replicas acknowledged.
    pub renewals: Vec<(u64, u64)>,
}

/// The history of one item.
#[derive(Clone, Debug, Default)]
pub struct MemberHistory {
    /// The member's adds, puts and renewals.
    pub writes: Vec<MemberWrite>,
    /// The end time of the latest read whose context a remove has used. No remove has observed later adds.
    pub removed_until: u64,
    /// When a node last purged the member's tombstone, and with it the operation ids.
    pub purged_at: u64,
}

/// The response to a read of an item.
#[derive(Clone, Copy, Debug)]
pub struct MemberResponse<'a> {
    /// The versions that the read returned.
    pub versions: &'a [Version],
    /// The response must reflect all writes that a quorum acknowledged before this time.
    pub reflects_until: u64,
    /// True if each renewal has read the earlier ones, because quorums are strict.
    pub is_strict: bool,
    /// When the node responded, in simulated nanoseconds.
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
        if version.value.as_ref().is_some_and(Bytes::is_empty) { Self::Member } else { Self::Value }
    }
}

impl MemberHistory {
    /// Checks the values that a read has shown.
    pub fn check(&self, read: MemberResponse<'_>) -> CheckResult {
        let count = |effect| {
            read.versions.iter().filter(|version| WriteEffect::of(version) == effect).count()
        };
        for write in &self.writes {
            let is_required =
                self.removed_until < write.began && read.reflects(write.visible_since);
            if is_required
                && !write.is_short_lived
                && !matches!(write.effect, WriteEffect::Expiry(_))
                && count(write.effect) == 0
            {
                return read.violation(&format!("{write:?} is missing"));
            }
        }
        if count(WriteEffect::Member) > 1 {
            return read.violation("the member is shown twice");
        }
        read.versions.iter().try_for_each(|version| self.check_value(version, read))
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
        let renewal = self.writes.iter().find(|renewal| Some(renewal.effect) == expiry);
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

    /// Returns the indexes of the writes that a remove with this response's context must delete.
    #[must_use]
    pub fn observed_writes(&self, read: MemberResponse<'_>) -> Vec<usize> {
        let is_seen = |number: &usize| {
            let write = &self.writes[*number];
            read.reflects(write.visible_since)
                || read.versions.iter().any(|version| version.op_id == write.op_id)
        };
        (0..self.writes.len()).filter(is_seen).collect()
    }
}

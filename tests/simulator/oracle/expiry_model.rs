//! Expiry, renewals and conditions in every mode, checked against an exact model of one key.
//!
//! The key has strict quorums and one client, whose writes are sequential or race with one renewal. The
//! manual therefore determines each read's result, each value's expiry and each condition's outcome, except
//! within the clock tolerance of an expiry. Times are in Unix milliseconds.

use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_wire::{Condition, GetReply, Mode};
use serde_json::Value as Json;

use super::linearizability::merge_patch;

pub(crate) const GUARANTEE: &str = "expiry and conditions (P1, P4, P6)";
/// How far a node's cluster time may be from the true time.
pub(crate) const TOLERANCE_MS: u64 = 1_500;
/// The minimum time between a value's expiry and its removal from a replica's disk.
const REMOVAL_DELAY_MS: u64 = 10_000 - TOLERANCE_MS;
const NEVER: Period = u64::MAX..=u64::MAX;

pub(crate) type Period = RangeInclusive<u64>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// A put, or the first increment of a counter.
    Put(Json),
    Patch(Json),
    Renew,
    Delete,
}

#[derive(Clone, Debug)]
pub(crate) struct ModelWrite {
    pub(crate) action: WriteKind,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) condition: Condition,
    /// The read whose context the write carries. It is the latest read, except for some `If-Match` writes.
    pub(crate) read: Option<ModelRead>,
}

/// A read that has passed its check.
#[derive(Clone, Debug)]
pub(crate) struct ModelRead {
    pub(crate) context: Bytes,
    /// The version of a strong key that has a value.
    pub(crate) version: Option<u64>,
    values: Vec<Json>,
    edits: u32,
    renewals: u32,
}

#[derive(Debug)]
struct ModelValue {
    json: Json,
    /// The expiry lies in one of these periods. The first read reveals it, and it must then stay the same.
    expiries: Vec<Period>,
}

#[derive(Debug)]
pub(crate) struct KeyModel {
    pub(crate) mode: Mode,
    bucket_ttl_ms: u64,
    values: Vec<ModelValue>,
    /// The number of applied writes other than renewals.
    edits: u32,
    renewals: u32,
    /// True if a value was renewed, and has not been replaced since.
    pub(crate) has_renewed_value: bool,
    /// The model's end of validity. After it, a replica that missed a renewal may remove concurrent fields.
    exact_until_ms: u64,
}

impl KeyModel {
    pub(crate) const fn new(mode: Mode, bucket_ttl_ms: u64) -> Self {
        Self {
            mode,
            bucket_ttl_ms,
            values: Vec::new(),
            edits: 0,
            renewals: 0,
            has_renewed_value: false,
            exact_until_ms: u64::MAX,
        }
    }

    pub(crate) const fn value_count(&self) -> usize {
        self.values.len()
    }

    /// Returns the earliest period in which nodes may disagree on whether a value has expired.
    pub(crate) fn next_expiry_window(&self) -> Period {
        let expiries = self.values.iter().flat_map(|value| &value.expiries);
        expiries.min_by_key(|end| end.start()).map_or(NEVER, |end| {
            end.start() - TOLERANCE_MS..=end.end().saturating_add(TOLERANCE_MS)
        })
    }

    /// Drops the values that expired before `during`. Returns false if the state in that period is uncertain.
    pub(crate) fn advance(&mut self, during: &Period) -> bool {
        let may_last = |end: &Period| *during.start() <= end.end().saturating_add(TOLERANCE_MS);
        self.values.retain(|value| value.expiries.iter().any(may_last));
        *during.end() < self.exact_until_ms.min(*self.next_expiry_window().start())
    }

    fn live_values(&self) -> Vec<Json> {
        self.values.iter().map(|value| value.json.clone()).collect()
    }

    /// Checks that a read shows exactly the live values, each with its expiry. `None` if it has no context.
    pub(crate) fn check_read(&mut self, got: &GetReply) -> Result<Option<ModelRead>, &'static str> {
        for value in &mut self.values {
            let text = Some(value.json.to_string().into());
            let found = got.siblings.iter().find(|version| version.value == text);
            let found = found.ok_or("a value is missing before its expiry")?;
            let end_ms = found.expires_at_ms.unwrap_or(u64::MAX);
            if !value.expiries.iter().any(|end| end.contains(&end_ms)) {
                return Err("a value has the wrong expiry");
            }
            value.expiries.clear();
            value.expiries.push(end_ms..=end_ms);
        }
        if got.siblings.len() != self.values.len() {
            return Err("an expired, replaced or rejected value is shown");
        }
        Ok(got.context.clone().map(|context| ModelRead {
            context,
            version: got.version.filter(|_| !self.values.is_empty()),
            values: self.live_values(),
            edits: self.edits,
            renewals: self.renewals,
        }))
    }

    /// Returns whether a write must succeed or fail in this state, or `None` if the manual allows both.
    pub(crate) fn admits(&self, write: &ModelWrite) -> Option<bool> {
        let is_absent = self.values.is_empty();
        match (&write.action, write.condition, &write.read) {
            (WriteKind::Renew, ..) if self.values.len() != 1 => Some(false),
            (_, Condition::IfAbsent, _) => Some(is_absent),
            (_, Condition::IfMatch, Some(read)) => self.matches(read),
            // Without a TTL, such a put would make the fields of an expired document permanent.
            (WriteKind::Put(_), _, Some(read))
                if self.mode == Mode::Document && is_absent && !read.values.is_empty() =>
            {
                self.keeps_expiry(write).then_some(false)
            }
            // Counter compaction may have invalidated the context.
            (WriteKind::Delete, ..) if self.mode == Mode::Counter => None,
            _ => Some(true),
        }
    }

    fn matches(&self, read: &ModelRead) -> Option<bool> {
        let is_edited = read.edits != self.edits;
        let is_renewed = read.renewals != self.renewals;
        let is_strong = self.mode == Mode::Strong;
        if read.values != self.live_values() {
            // The renewal of one sibling hides that another has expired.
            (is_edited || !is_renewed || self.values.is_empty()).then_some(false)
        } else if is_edited || is_strong && self.values.is_empty() {
            // The key may have a newer tombstone or expired value, which no read shows.
            None
        } else {
            Some(!(is_strong && is_renewed))
        }
    }

    /// True if a write leaves the expiry of a live value as it is.
    fn keeps_expiry(&self, write: &ModelWrite) -> bool {
        let merges = self.mode == Mode::Document && self.bucket_ttl_ms == 0;
        write.ttl_ms.is_none()
            && match write.action {
                WriteKind::Patch(_) => merges || self.mode == Mode::Strong,
                WriteKind::Put(_) => merges && write.read.is_some(),
                WriteKind::Renew | WriteKind::Delete => false,
            }
    }

    fn expiry_of(&self, write: &ModelWrite, during: &Period) -> Period {
        match write.ttl_ms.unwrap_or(self.bucket_ttl_ms) {
            0 => NEVER,
            ttl_ms => during.start() + ttl_ms - TOLERANCE_MS..=during.end() + ttl_ms + TOLERANCE_MS,
        }
    }

    /// Applies a write that was acknowledged.
    pub(crate) fn apply(&mut self, write: &ModelWrite, during: &Period) {
        let stored = self.values.first();
        let expiries = match stored {
            Some(stored) if self.keeps_expiry(write) => stored.expiries.clone(),
            Some(_) | None => vec![self.expiry_of(write, during)],
        };
        let mut json = stored.map(|stored| stored.json.clone());
        match &write.action {
            WriteKind::Put(new) => json = Some(new.clone()),
            WriteKind::Patch(patch) => merge_patch(json.get_or_insert_default(), patch),
            WriteKind::Renew => {}
            WriteKind::Delete => json = None,
        }
        let is_renewal = write.action == WriteKind::Renew;
        self.renewals += u32::from(is_renewal);
        self.edits += u32::from(!is_renewal);
        if self.mode != Mode::Siblings || write.read.is_some() || is_renewal {
            self.values.clear();
            self.has_renewed_value = is_renewal;
        }
        self.values.extend(json.map(|json| ModelValue { json, expiries }));
    }

    /// Applies a renewal and a concurrent write with a later date. If the write sets an expiry too, that one
    /// wins, unless the renewal `may_be_last`.
    pub(crate) fn apply_race(
        &mut self,
        [renewal, write]: [&ModelWrite; 2],
        may_be_last: bool,
        during: &Period,
    ) {
        if self.mode == Mode::Document {
            let end_ms = if self.keeps_expiry(write) {
                *self.next_expiry_window().start()
            } else {
                *self.expiry_of(write, during).start()
            };
            self.exact_until_ms = self.exact_until_ms.min(end_ms.saturating_add(REMOVAL_DELAY_MS));
        }
        self.apply(renewal, during);
        self.apply(write, during);
        self.has_renewed_value = true;
        let end = self.expiry_of(renewal, during);
        if let Some(value) = self.values.first_mut().filter(|_| may_be_last) {
            value.expiries.push(end);
        }
    }
}

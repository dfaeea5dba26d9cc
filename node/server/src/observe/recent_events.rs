//! Keeps this node's recent events for operators, who read them at `/events`.
//!
//! Each entry is a JSON object with an increasing number. If an event repeats an earlier one, the
//! new entry replaces the old one, and `times` counts the repetitions. So one busy key does not
//! displace everything else. Readers read the remaining entries at their own pace, and learn if they have
//! missed any.
//!
//! Unlike the logs, the entries name keys: a reader gets only those of the buckets that it may
//! list anyway. Events that happen with every request are left out; metrics count those.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering},
};

use lru::LruCache;
use quorate_gossip::{Event as Membership, MemberState};
use quorate_model::storage::RecordKey;
use quorate_ring::{MemberId, Shard};
use quorate_runtime::{
    effect::{observability_event::Event, request_tracking::timeline::names_bucket},
    message::BucketId,
};
use quorate_view::{data::BucketKeyView, text_formats::rfc3339};
use quorate_wire::{Name, by_node::node_of};
use serde_json::{Value, json};
use tokio::sync::watch;

/// The maximum number of recent events that are kept.
const EVENTS_MAX: usize = 256;
/// The kinds of events that each shard of this node has. Only those of the lead are kept.
const SEEN_BY_EVERY_SHARD: [&str; 9] = [
    "membership",
    "moved",
    "forgotten",
    "ring",
    "ring_fork",
    "ring_forced",
    "gc_blocked",
    "clocks_corrected",
    "ready",
];
/// The kinds of events that occur for each shard of another node. Only those about the first are kept.
const ABOUT_EVERY_SHARD: [&str; 3] = ["membership", "moved", "forgotten"];

/// One entry in the list of recent events. It stands for all repetitions of the same event.
#[derive(Clone, Debug)]
pub(crate) struct RecentEvent {
    pub(crate) number: u64,
    pub(crate) json: Value,
}

/// The recent events of all shards of one node.
#[derive(Debug)]
pub(crate) struct RecentEvents {
    /// The entries, by their [`dedup_key`].
    entries: Mutex<LruCache<String, RecentEvent>>,
    /// The highest number of an entry that was removed without a successor. It changes under the lock.
    newest_lost: AtomicU64,
    /// A random id, which tells these numbers from those of another node, or from before a restart.
    pub(crate) run_id: u64,
    /// Publishes the sequence number of the newest event, to wake the clients that stream events.
    newest_number: watch::Sender<u64>,
}

/// What has happened after some event.
pub(crate) struct LaterEvents {
    pub(crate) entries: Vec<RecentEvent>,
    /// False if later entries have been removed, or if there was no such event.
    pub(crate) is_complete: bool,
    /// The number after which to continue.
    pub(crate) newest_number: u64,
}

/// Translates the ids of nodes and buckets to names.
pub(crate) struct IdToNameLookup<'a> {
    pub(crate) node: &'a dyn Fn(MemberId) -> String,
    pub(crate) bucket: &'a dyn Fn(BucketId) -> Option<String>,
}

impl IdToNameLookup<'_> {
    /// Returns the JSON of an event about one key. `None` if its bucket was dropped.
    fn key_event_json(&self, kind: &str, key: &RecordKey) -> Option<Value> {
        let bucket = (self.bucket)(key.bucket)?;
        let (key, sort) = key.key_and_sort_key();
        let mut json =
            quorate_view::to_json_value(BucketKeyView::new(&bucket, &Name::new(key, sort)));
        json["kind"] = json!(kind);
        Some(json)
    }
}

impl RecentEvents {
    pub(crate) fn new(run_id: u64) -> Self {
        Self {
            entries: Mutex::new(LruCache::unbounded()),
            newest_lost: AtomicU64::default(),
            run_id,
            newest_number: watch::Sender::default(),
        }
    }

    /// Records an event of the shard `member`, unless its kind is not shown to operators. Of the events
    /// that every shard sees, only those of the lead are kept.
    pub(crate) fn record(
        &self,
        event: &Event,
        names: &IdToNameLookup<'_>,
        member: &str,
        is_lead: impl FnOnce() -> bool,
        wall_ms: impl FnOnce() -> u64,
    ) {
        let Some(mut json) = to_json(event, names) else {
            return;
        };
        let (node, shard) = Shard::split_member_name(member);
        let subject = json["node"].as_str().unwrap_or_default().to_owned();
        let is_one_of = |kinds: &[&str]| kinds.iter().any(|kind| json["kind"] == *kind);
        let is_seen_by_all = is_one_of(&SEEN_BY_EVERY_SHARD);
        if (is_seen_by_all && !is_lead())
            || (node_of(&subject) != subject && is_one_of(&ABOUT_EVERY_SHARD))
        {
            return;
        }
        if shard != Shard::FIRST && !is_seen_by_all {
            json["shard"] = json!(shard.get());
        }
        if !subject.is_empty() {
            json["node"] = json!(node_of(&subject));
        }
        let mut entries = self.entries.lock().expect("a panic ends the process");
        let number = *self.newest_number.borrow() + 1;
        let identity = dedup_key(&json);
        let earlier = entries.pop(&identity);
        let times = earlier.and_then(|entry| entry.json["times"].as_u64());
        json["times"] = json!(times.unwrap_or(0) + 1);
        json["number"] = json!(number);
        json["at"] = json!(rfc3339(wall_ms()));
        json["seen_by"] = json!(node);
        if entries.len() == EVENTS_MAX {
            self.note_loss(entries.pop_lru().map(|(_, entry)| entry));
        }
        entries.put(identity, RecentEvent { number, json });
        self.newest_number.send_replace(number);
    }

    /// Removes the events of a dropped bucket, which the readers of a new one with its name must not see.
    pub(crate) fn forget_bucket(&self, bucket: &str) {
        let mut entries = self.entries.lock().expect("a panic ends the process");
        let of_bucket = entries.iter().filter(|(_, entry)| {
            entry.json["bucket"].as_str().is_some_and(|name| names_bucket(name.as_bytes(), bucket))
        });
        for identity in of_bucket.map(|(identity, _)| identity.clone()).collect::<Vec<_>>() {
            self.note_loss(entries.pop(&identity));
        }
    }

    fn note_loss(&self, removed: Option<RecentEvent>) {
        self.newest_lost.fetch_max(removed.map_or(0, |entry| entry.number), Ordering::Relaxed);
    }

    /// Returns all events whose sequence number is above `after`.
    pub(crate) fn events_after(&self, after: u64) -> LaterEvents {
        let entries = self.entries.lock().expect("a panic ends the process");
        let newer =
            entries.iter().rev().map(|(_, entry)| entry).filter(|entry| after < entry.number);
        let newest_number = *self.newest_number.borrow();
        LaterEvents {
            entries: newer.cloned().collect(),
            is_complete: (self.newest_lost.load(Ordering::Relaxed)..=newest_number)
                .contains(&after),
            newest_number,
        }
    }

    /// A receiver that changes with every new entry.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.newest_number.subscribe()
    }
}

/// Returns the key that identifies repetitions of an event: its JSON without `count`.
fn dedup_key(json: &Value) -> String {
    let mut common = json.clone();
    common["count"] = Value::Null;
    common.to_string()
}

fn to_json(event: &Event, names: &IdToNameLookup<'_>) -> Option<Value> {
    let name = names.node;
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "only the listed events are of interest to operators"
    )]
    Some(match event {
        Event::Membership(Membership::Changed(update)) => {
            let state = match update.state {
                MemberState::Up => "up",
                MemberState::Suspect => "suspect",
                MemberState::Down => "down",
            };
            json!({ "kind": "membership", "node": name(update.node), "state": state })
        }
        Event::CorruptRecord { key } => names.key_event_json("corrupt_record", key)?,
        Event::EqualDotsDiffer { key } => names.key_event_json("equal_dots_differ", key)?,
        Event::CorruptMessage { from } => {
            json!({ "kind": "damaged_message", "node": name(*from) })
        }
        Event::ManyItems { key } => names.key_event_json("many_items", key)?,
        Event::ManySiblings { key, count } => {
            let mut json = names.key_event_json("many_siblings", key)?;
            json["count"] = json!(count);
            json
        }
        Event::RingChanged { epoch, phase, .. } => {
            json!({ "kind": "ring", "epoch": epoch.get(), "state": phase.as_str() })
        }
        Event::MemberMoved { name, address } => {
            json!({ "kind": "moved", "node": name, "address": address })
        }
        Event::MemberForgotten { name } => json!({ "kind": "forgotten", "node": name }),
        Event::RingFork { epoch } => json!({ "kind": "ring_fork", "epoch": epoch.get() }),
        Event::RingForced { note } => json!({ "kind": "ring_forced", "note": note }),
        Event::DirectoryFenced { uuid, reason } => {
            json!({ "kind": "fenced", "id": uuid.to_string(), "reason": reason })
        }
        Event::Quarantined { records, why } => {
            json!({ "kind": "quarantined", "records": records, "why": why.as_str() })
        }
        Event::Rebuilding { transfers } => {
            json!({ "kind": "rebuilding", "transfers": transfers })
        }
        Event::IndexBuilt { bucket, index } => {
            json!({ "kind": "index_built", "bucket": bucket, "index": index })
        }
        Event::Rebuilt => json!({ "kind": "rebuilt" }),
        Event::GapRefillBlocked { node } => json!({ "kind": "refill_waits", "node": name(*node) }),
        Event::GapRefilled => json!({ "kind": "refilled" }),
        Event::DroppedBucketsPurged { records } => {
            json!({ "kind": "dropped_removed", "records": records })
        }
        Event::GcBlocked { node, why } => {
            json!({ "kind": "gc_blocked", "node": name(*node), "why": why })
        }
        Event::TreeCorrected { leaves } => {
            json!({ "kind": "tree_corrected", "leaves": leaves })
        }
        Event::Scrubbed { records, corrupt, .. } if *corrupt > 0 => {
            json!({ "kind": "scrubbed", "records": records, "damaged": corrupt })
        }
        Event::ClocksCorrected { ahead_ms } => {
            json!({ "kind": "clocks_corrected", "ahead_ms": ahead_ms })
        }
        Event::StoreFailed { reason } => json!({ "kind": "store_failed", "reason": reason }),
        Event::Ready => json!({ "kind": "ready" }),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_ring::{Phase, RingEpoch};

    fn record(recent_events: &RecentEvents, event: &Event) {
        let names = IdToNameLookup {
            node: &|id| format!("node {id}"),
            bucket: &|id| (id.0 == 1).then(|| "carts".to_owned()),
        };
        recent_events.record(event, &names, "n1", || true, || 0);
    }

    fn ring(epoch: u64) -> Event {
        Event::RingChanged { epoch: RingEpoch::new(epoch), phase: Phase::Moving, hash: 0 }
    }

    #[test]
    fn recent_events_keep_newest_entries_and_notify_readers() {
        let recent_events = RecentEvents::new(0);
        for epoch in 1..=EVENTS_MAX as u64 + 2 {
            record(&recent_events, &ring(epoch));
        }
        let newer = recent_events.events_after(3).entries;
        assert_eq!(newer.first().unwrap().number, 4);
        assert_eq!(newer.len(), EVENTS_MAX - 1);
        let is_complete = |after| recent_events.events_after(after).is_complete;
        assert_eq!([1, 2, 258, 259].map(is_complete), [false, true, true, false]);
        let mut changes = recent_events.subscribe();
        assert!(!changes.has_changed().unwrap());
        record(&recent_events, &Event::Ready);
        let newest = *changes.borrow_and_update();
        let next = recent_events.events_after(newest - 1).entries;
        let json = &next[0].json;
        assert_eq!(
            (next.len(), &json["kind"], &json["seen_by"]),
            (1, &json!("ready"), &json!("n1"))
        );
    }

    #[test]
    fn repeated_event_replaces_earlier_entry_and_names_key() {
        let recent_events = RecentEvents::new(0);
        let siblings = |key: &'static [u8], count| Event::ManySiblings {
            key: RecordKey::new(0, BucketId(1), key.into()),
            count,
        };
        record(&recent_events, &siblings(b"busy", 25));
        record(&recent_events, &Event::Ready);
        record(&recent_events, &siblings(b"\xff", 25));
        for count in 26..=100 {
            record(&recent_events, &siblings(b"busy", count));
        }
        let entries = recent_events.events_after(0).entries;
        let kinds: Vec<_> = entries.iter().map(|entry| entry.json["kind"].clone()).collect();
        assert_eq!(kinds, ["ready", "many_siblings", "many_siblings"]);
        assert_eq!(entries[1].json["key_base64"], "/w==");
        let busy = &entries[2].json;
        assert_eq!((&busy["bucket"], &busy["key"]), (&json!("carts"), &json!("busy")));
        assert_eq!((&busy["count"], &busy["times"]), (&json!(100), &json!(76)));
    }

    #[test]
    fn dropped_bucket_has_no_events() {
        let recent_events = RecentEvents::new(0);
        let corrupt =
            |id| Event::CorruptRecord { key: RecordKey::new(0, BucketId(id), "key".into()) };
        record(&recent_events, &corrupt(1));
        for bucket in ["carts@1f", "carts2"] {
            record(&recent_events, &Event::IndexBuilt { bucket: bucket.into(), index: "i".into() });
        }
        recent_events.forget_bucket("carts");
        record(&recent_events, &corrupt(2));
        assert!(!recent_events.events_after(1).is_complete);
        let left = recent_events.events_after(0).entries;
        assert_eq!((left.len(), &left[0].json["bucket"]), (1, &json!("carts2")));
    }

    #[test]
    fn ring_change_event_has_epoch_and_phase() {
        let recent_events = RecentEvents::new(0);
        record(&recent_events, &ring(7));
        let json = &recent_events.events_after(0).entries[0].json;
        assert_eq!(
            (&json["kind"], &json["epoch"], &json["state"]),
            (&json!("ring"), &json!(7), &json!("moving"))
        );
    }

    #[test]
    fn cluster_events_appear_once_and_others_name_their_shard() {
        let recent_events = RecentEvents::new(0);
        let names = IdToNameLookup { node: &|_| "n2/1".to_owned(), bucket: &|_| None };
        let forgotten = |name: &str| Event::MemberForgotten { name: name.into() };
        for member in ["n1/1", "n1/2"] {
            for event in [ring(7), forgotten("n2"), forgotten("n2/1")] {
                recent_events.record(&event, &names, member, || member == "n1/1", || 0);
            }
        }
        recent_events.record(
            &Event::GapRefillBlocked { node: MemberId::new(1) },
            &names,
            "n1/1",
            || true,
            || 0,
        );
        let entries = recent_events.events_after(0).entries.into_iter();
        let shown = entries
            .map(|it| json!(["kind", "node", "shard", "times"].map(|field| &it.json[field])));
        let expected = json!([
            ["ring", null, null, 1],
            ["forgotten", "n2", null, 1],
            ["refill_waits", "n2", 1, 1]
        ]);
        assert_eq!(shown.collect::<Value>(), expected);
    }

    #[test]
    fn per_request_events_are_not_recorded() {
        let recent_events = RecentEvents::new(0);
        record(&recent_events, &Event::Rejected { limit: quorate_wire::Limit::KeyQueue });
        assert!(recent_events.events_after(0).entries.is_empty());
    }
}

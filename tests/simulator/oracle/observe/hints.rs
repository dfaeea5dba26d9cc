//! Passes the hints that nodes keep on their disks to the oracles.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_model::storage::{RecordKey, Table, format};
use quorate_ring::MemberId;
use quorate_runtime::{
    effect::observability_event::Event,
    message::{Message, RpcId, WriteAck, hint::HintMessage},
};
use quorate_wire::Limit;

use crate::{
    clients::history::{OpIndex, index_of},
    oracle::{Violation, exempt_if, hints},
    world::World,
};

/// A replica counts as unresponsive after this many nanoseconds without a response.
const UNRESPONSIVE_AFTER: u64 = 10_000_000;
/// The bytes that each hint counts towards `hint_space`, in addition to its key and record.
const HINT_OVERHEAD_BYTES: usize = 256;

/// Counts of hints and fallbacks.
#[derive(Clone, Debug, Default)]
pub struct HintCounts {
    /// Times that a fallback was asked to keep a hint.
    pub requested: u64,
    /// The number of hints that were delivered to their replicas.
    pub delivered: u64,
    /// Hints that were no longer readable.
    pub lost: u64,
    /// Acknowledgements that counted a hint.
    pub acks_with_hints: u64,
    /// Writes coordinated by a node that does not own the key.
    pub fallback_writes: u64,
    /// Reads whose quorum included fallbacks.
    pub fallback_reads: u64,
}

/// Tracks which replicas reported overload, and for which replicas a fallback was asked to keep a hint.
/// Entries are (coordinator, request id, replica). `overloaded` also has the time at which the coordinator
/// last resent the write to that replica.
#[derive(Clone, Debug, Default)]
pub struct FallbackTracker {
    overloaded: BTreeMap<(usize, RpcId, MemberId), Option<u64>>,
    hints_requested: BTreeSet<(usize, RpcId, MemberId)>,
    /// When each node last rejected a hint while the hints on its disk had reached their limit.
    full_at: BTreeMap<usize, u64>,
}

impl FallbackTracker {
    /// Returns whether a node has lacked the space for a hint at any time from `since` on.
    pub(crate) fn was_full(&self, node: usize, since: u64) -> bool {
        self.full_at.get(&node).is_some_and(|at| since <= *at)
    }
}

impl HintCounts {
    /// Counts a node's event if it concerns hints.
    pub const fn record(&mut self, event: &Event) {
        self.requested += matches!(event, Event::FallbackUsed { .. }) as u64;
        self.delivered += matches!(event, Event::HintDelivered { .. }) as u64;
        self.lost += matches!(event, Event::HintLost { .. }) as u64;
    }

    /// Returns the counts by name, for the summary.
    #[must_use]
    pub const fn counts_by_name(&self) -> [(&'static str, u64); 6] {
        [
            ("fallbacks_asked", self.requested),
            ("hints_handed", self.delivered),
            ("hints_lost", self.lost),
            ("hints_counted", self.acks_with_hints),
            ("fallback_coordinated", self.fallback_writes),
            ("fallback_read", self.fallback_reads),
        ]
    }
}

impl World {
    /// Records that a node has rejected a hint for lack of space, provided that its disk confirms this.
    pub(crate) fn record_hint_rejection(&mut self, node: usize) {
        let disk = &self.processes[node].disk;
        let size = |stored: Bytes| {
            let (_, hinted) = RecordKey::parse_hint_store_key(&stored)?;
            let record = disk.synced(Table::Hints, &stored)?;
            Some(hinted.key.len() + record.len() + HINT_OVERHEAD_BYTES)
        };
        if self.options.limits.hint_bytes_max <= disk.hints().into_iter().filter_map(size).sum() {
            self.fallbacks.full_at.insert(node, self.now);
        }
    }

    /// Records that a replica reported overload. `DiskFull` and `Unregistered` do not count as overload.
    pub(crate) fn record_overload_reply(&mut self, node: usize, from: MemberId, message: &Message) {
        if let Message::Replicated { id, verdict: WriteAck::Overloaded(limit) } = message {
            if matches!(limit, Limit::DiskFull | Limit::Unregistered) {
                self.fallbacks.overloaded.remove(&(node, *id, from));
            } else {
                self.fallbacks.overloaded.insert((node, *id, from), None);
            }
        }
    }

    /// Checks that a node uses no fallback for a replica that it knows to be overloaded, unless the replica
    /// does not respond when the write is resent.
    pub(crate) fn check_fallback_use(&mut self, node: usize, to: usize, message: &Message) {
        if let Message::Replicate { id, .. } = message {
            let copy = (node, *id, self.processes[to].id);
            if let Some(sent) = self.fallbacks.overloaded.get_mut(&copy) {
                sent.get_or_insert(self.now);
            }
        }
        let Message::Hint { id, body: HintMessage::Store { owner, .. } } = message else {
            return;
        };
        let requested = (node, *id, *owner);
        let first = self.fallbacks.hints_requested.insert(requested);
        // A coordinator restarts its writes in a new epoch, and forgets which replicas reported overload.
        let began = self.now.saturating_sub(self.workload.client_timeout());
        let moves = self.health.epoch_at(node, began) != self.health.epoch_at(node, self.now);
        let is_unresponsive =
            |sent: &Option<u64>| sent.is_some_and(|sent| sent + UNRESPONSIVE_AFTER <= self.now);
        let overloaded = self.fallbacks.overloaded.get(&requested);
        if first
            && overloaded.is_some_and(|sent| !is_unresponsive(sent))
            && !exempt_if(moves, hints::GUARANTEE, "the ring changes while a replica is overloaded")
        {
            let name = &self.processes[node].name;
            let violation = hints::hinted_despite_overload(name, self.now);
            self.record_check(Err(violation));
        }
    }

    /// Checks the hints that a node has deleted.
    pub(crate) fn check_hints(&mut self, node: usize) {
        for (stored, value) in self.processes[node].disk.take_deleted_hints() {
            let Some((owner, hinted)) = RecordKey::parse_hint_store_key(&stored) else {
                continue;
            };

            let number = self.layout.record_keys.iter().position(|key| *key == hinted);
            let Some(key) = number.and_then(|number| u32::try_from(number).ok()) else {
                continue;
            };
            let Ok(record) = format::decode(&hinted, &value) else {
                continue;
            };

            let vector = record.version_set.version_vector();
            let covers = |other: usize| {
                (other != node
                    && self.record(other, key).is_some_and(|record| {
                        record.version_set.version_vector().dominates(vector)
                    }))
                    || self.exempts_copy(
                        hints::GUARANTEE,
                        other,
                        key,
                        self.latest_write_in(key, vector),
                    )
            };
            let meant = self.processes.iter().position(|p| p.id == owner);
            let mut is_delivered = meant.is_some_and(covers);
            if self.rings.newest().removed.contains(&owner) {
                // A hint for a member that was removed as dead must reach all current owners.
                let ring = &self.rings.newest().ring;
                let owners =
                    ring.owners(quorate_ring::Token::new(hinted.token), self.layout.placement);
                let mut successors = owners.iter().filter_map(|id| self.node_index(*id));
                is_delivered |= successors.all(|other| other == node || covers(other));
            }
            let ever_owners = &self.layout.owner_names[index_of(key)];
            let has_moved = self.layout.owners[index_of(key)].len() < ever_owners.len()
                || self.site_oracle.placement_changed
                || self.rings.min_size_since(0) < self.options.replicas;
            if !is_delivered && has_moved {
                let reason = "the ring changes, and a different owner has the hint's writes";
                is_delivered = exempt_if(
                    (0..self.processes.len()).any(|other| {
                        ever_owners.contains(&self.layout.names[other]) && covers(other)
                    }),
                    hints::GUARANTEE,
                    reason,
                );
            }
            let owner = meant.map_or("nobody", |owner| &self.processes[owner].name);
            let result = hints::check_delivered(&hints::DeletedHint {
                holder: &self.processes[node].name,
                owner,
                key,
                at: self.now,
                is_delivered,
            });
            self.record_check(result);
        }
    }

    /// Returns whether a hint on a node's synced disk covers an operation.
    pub(crate) fn is_in_hint(&self, node: usize, index: OpIndex) -> bool {
        let op = self.history.op(index);
        let key = &self.layout.record_keys[index_of(op.key)];
        self.hints_of(node, op.key).any(|bytes| {
            let record = format::decode(key, &bytes).ok();
            record.is_some_and(|record| {
                self.history.is_covered_by(index, record.version_set.version_vector())
            })
        })
    }

    /// Returns the hints of a key on a node's synced disk.
    pub fn hints_of(&self, node: usize, key: u32) -> impl Iterator<Item = Bytes> + '_ {
        let key = &self.layout.record_keys[index_of(key)];
        let disk = &self.processes[node].disk;
        self.processes
            .iter()
            .filter_map(move |owner| disk.synced(Table::Hints, &key.hint_store_key(owner.id)))
    }

    /// Reports the first node that still keeps hints, or does not know whether it has any.
    pub(crate) fn leftover_hints(&self) -> Option<Violation> {
        self.survivors().find_map(|process| {
            let count = process.disk.hints().len();
            let machine = process.machine.as_ref();
            let reported = machine.and_then(|node| node.state_view().stored_hint_totals());
            let none = count == 0 && reported == Some((0, 0));
            (!none).then(|| hints::undelivered(&process.name, count, self.now))
        })
    }
}

//! Turns the node's events into log lines and counters.
//!
//! Keys are never logged, only their length and hash. Values are not logged at all.

use bytes::Bytes;
use quorate_gossip::{Event as Membership, MemberState};
use quorate_ring::MemberId;
use quorate_runtime::effect::observability_event::Event;
use xxhash_rust::xxh3::xxh3_64;

use super::metrics::Metrics;

/// Logs one event of the node, and counts it in the metrics. `name` turns a node's id into its name.
#[expect(clippy::too_many_lines, reason = "one arm for each event")]
pub(crate) fn report_event(
    event: &Event,
    name: &dyn Fn(MemberId) -> String,
    is_former_member: &dyn Fn(MemberId) -> bool,
    metrics: &Metrics,
) {
    match event {
        Event::DotAllocated { .. } => _ = metrics.dots_allocated.inc(),
        Event::CorruptRecord { key } => {
            metrics.corrupt_records.inc();
            let bucket = key.bucket.0;
            let key = key_fingerprint(&key.key);
            tracing::error!(bucket, key, "a stored record is corrupt; it will be repaired");
        }
        Event::EqualDotsDiffer { key } => {
            let bucket = key.bucket.0;
            let key = key_fingerprint(&key.key);
            tracing::error!(
                bucket,
                key,
                "different writes had the same version id (dot), and now count as concurrent; was a node \
                 restored from a snapshot?"
            );
        }
        Event::CorruptMessage { from } => {
            metrics.corrupt_messages.inc();
            tracing::warn!(from = name(*from), "received a corrupt record");
        }
        Event::ReadRepair { replica, blocking } => {
            metrics.count_read_repair(*blocking);
            tracing::debug!(replica = name(*replica), blocking, "read repair");
        }
        Event::ManySiblings { key, count } => {
            let bucket = key.bucket.0;
            let key = key_fingerprint(&key.key);
            tracing::warn!(bucket, key, count, "many siblings");
        }
        Event::Rejected { limit } => {
            metrics.count_limit_reached(*limit);
            tracing::debug!(%limit, "rejected");
        }
        Event::ClocksCorrected { ahead_ms } => {
            metrics.clocks_corrected.inc();
            tracing::warn!(
                ahead_ms,
                "this node's estimate of cluster time was in the future: its own clock is ahead, \
                 or most other clocks were. In lww buckets, keys written meanwhile have \
                 timestamps in the future; the next write to each key gets a higher timestamp"
            );
        }
        Event::TimestampAhead { key, timestamp } => {
            metrics.timestamps_ahead.inc();
            let bucket = key.bucket.0;
            let key = key_fingerprint(&key.key);
            tracing::debug!(bucket, key, %timestamp, "a record has a timestamp in the future");
        }
        Event::ReadSkipped { .. } => {
            metrics.reads.store_reads_skipped.inc();
        }
        Event::Queried { examined, point_reads, returned } => {
            metrics.reads.count_query_records([*examined, *point_reads, *returned]);
        }
        Event::Paxos { step } => metrics.count_paxos_step(step.as_str()),
        Event::FallbackUsed { .. } | Event::HintDelivered { .. } | Event::HintLost { .. } => {
            report_hint_event(event, name, metrics);
        }
        Event::DirectoryFenced { .. }
        | Event::Quarantined { .. }
        | Event::Rebuilding { .. }
        | Event::Rebuilt => report_rebuild_event(event, metrics),
        Event::Membership(Membership::Changed(update)) => {
            let node = name(update.node);
            match update.state {
                MemberState::Up => tracing::info!(node, "up"),
                MemberState::Suspect => tracing::info!(node, "suspect"),
                MemberState::Down if is_former_member(update.node) => tracing::info!(node, "down"),
                MemberState::Down => tracing::warn!(node, "down"),
            }
        }
        Event::PeerUnreachable { node } if is_former_member(*node) => {}
        Event::PeerUnreachable { node } => tracing::warn!(node = name(*node), "unreachable"),
        Event::PeerReachable { node } => tracing::info!(node = name(*node), "reachable"),
        Event::ReplicasCompared { .. }
        | Event::TreeCorrected { .. }
        | Event::Scrubbed { .. }
        | Event::ManyItems { .. }
        | Event::IndexBuilt { .. }
        | Event::GarbageCollected { .. }
        | Event::DroppedBucketsPurged { .. }
        | Event::GcBlocked { .. } => report_background_event(event, name, metrics),
        Event::MemberMoved { name, address } => {
            tracing::info!(node = name, address, "moved to another address");
        }
        Event::GapRefillBlocked { node } => tracing::error!(
            node = name(*node),
            "the records of a corrupt block cannot be rebuilt while this replica is down: start \
             it, or remove it with quorate ring stage remove {} --dead",
            quorate_wire::by_node::node_of(&name(*node))
        ),
        Event::GapRefilled => tracing::warn!(
            "closed the gap of a corrupt block; its records are restored if any other replica had them"
        ),
        Event::MemberForgotten { name } => tracing::info!(node = name, "forgotten"),
        Event::RingChanged { epoch, phase, .. } => {
            tracing::info!(%epoch, step = phase.as_str(), "the ring has changed");
        }
        Event::RingFork { epoch } => {
            tracing::error!(%epoch, "ignoring a ring that continues another history");
        }
        Event::RingForced { note } => {
            tracing::error!(note, "the ring was changed without a majority");
        }
        Event::UnreadableConfig { reason } => tracing::debug!(reason, "unreadable configuration"),
        Event::UnreadableMetadata(state) => {
            tracing::warn!(state, "discarded state that cannot be decoded");
        }
        Event::StoreFailed { reason } => tracing::debug!(reason, "the store has failed"),
        Event::Ready => tracing::info!("ready"),
        Event::BucketDropped { .. } | Event::Covered(_) => {}
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the caller reports the other events")]
fn report_background_event(event: &Event, name: &dyn Fn(MemberId) -> String, metrics: &Metrics) {
    match event {
        Event::ReplicasCompared { peer, agreed, moved_keys, moved_bytes } => {
            metrics.background.count_tree_comparison(*agreed, *moved_keys, *moved_bytes);
            let peer = name(*peer);
            tracing::debug!(
                peer,
                agreed,
                moved_keys,
                moved_bytes,
                "anti-entropy exchange completed"
            );
        }
        Event::GarbageCollected { .. }
        | Event::DroppedBucketsPurged { .. }
        | Event::GcBlocked { .. } => {
            report_gc_event(event, name, metrics);
        }
        Event::IndexBuilt { bucket, index } => {
            metrics.background.indexes_built.inc();
            tracing::info!(bucket, index, "finished building an index");
        }
        Event::ManyItems { key } => {
            let bucket = key.bucket.0;
            let key = key_fingerprint(&key.key_and_sort_key().0);
            tracing::warn!(
                bucket,
                key,
                "a collection has a million items; collections are never split across nodes"
            );
        }
        Event::TreeCorrected { leaves } => {
            let before = metrics.background.count_corrected_merkle_leaves(*leaves);
            let total = before + leaves;
            // A lost file can affect thousands of leaves, so log only when the total has doubled.
            if before.checked_ilog2() < total.checked_ilog2() {
                tracing::warn!(
                    leaves = total,
                    "the Merkle tree did not match the stored records and was corrected"
                );
            }
        }
        Event::Scrubbed { records, bytes, corrupt } => {
            metrics.background.count_scrub_pass(*records, *bytes);
            if *corrupt > 0 {
                tracing::warn!(records, bytes, corrupt, "the scrub found corrupt data");
            } else {
                tracing::debug!(records, bytes, "scrubbed");
            }
        }
        _ => {}
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the caller reports the other events")]
fn report_hint_event(event: &Event, name: &dyn Fn(MemberId) -> String, metrics: &Metrics) {
    match event {
        Event::FallbackUsed { owner, fallback: holder } => {
            metrics.hints.count_stored();
            let owner = name(*owner);
            let holder = name(*holder);
            tracing::debug!(owner, holder, "using a fallback node to store a hint");
        }
        Event::HintDelivered { owner } => {
            metrics.hints.count_replayed(true);
            tracing::debug!(owner = name(*owner), "a hint was delivered");
        }
        Event::HintLost { owner } => {
            metrics.hints.count_replayed(false);
            tracing::warn!(owner = name(*owner), "a hint could not be read");
        }
        _ => {}
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the caller reports the other events")]
fn report_rebuild_event(event: &Event, metrics: &Metrics) {
    match event {
        Event::DirectoryFenced { uuid, reason } => {
            metrics.identity_fenced.inc();
            tracing::error!(
                %uuid,
                reason,
                "this data directory was restored, rolled back or copied: it gets a new id, and \
                 does not count towards read quorums until it has been rebuilt"
            );
        }
        Event::Quarantined { records, why } if *records != 0 => {
            tracing::warn!(
                records,
                why = why.as_str(),
                "the records of this data directory are in quarantine: quorate salvage shows them"
            );
        }
        Event::Rebuilding { transfers } => {
            tracing::warn!(transfers, "rebuilding: receiving the records of the other replicas");
        }
        Event::Rebuilt => tracing::info!("rebuilt: this node counts towards read quorums again"),
        _ => {}
    }
}

/// Logs and counts garbage collection events, including the reasons why tombstones cannot be purged yet.
#[expect(clippy::wildcard_enum_match_arm, reason = "the caller reports the rest")]
fn report_gc_event(event: &Event, name: &dyn Fn(MemberId) -> String, metrics: &Metrics) {
    match event {
        Event::GarbageCollected { is_purged: gone, key, .. } => {
            metrics.background.count_gc_result(*gone);
            tracing::debug!(
                key = key_fingerprint(&key.key),
                gone,
                "a tombstone was removed: all owners agreed"
            );
        }
        Event::DroppedBucketsPurged { records } => {
            metrics.background.count_dropped_bucket_records(*records);
            tracing::info!(records, "removed records of dropped buckets");
        }
        Event::GcBlocked { node, why } => {
            tracing::info!(node = name(*node), why, "tombstone garbage collection is blocked");
        }
        _ => {}
    }
}

/// Returns a key's length and hash, which may be logged in its place.
pub(crate) fn key_fingerprint(key: &Bytes) -> String {
    format!("{} bytes #{:08x}", key.len(), xxh3_64(key) >> 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_fingerprint_does_not_reveal_key() {
        let key_fingerprint = key_fingerprint(&Bytes::from_static(b"secret"));
        assert!(key_fingerprint.starts_with("6 bytes #") && !key_fingerprint.contains("secret"));
    }
}

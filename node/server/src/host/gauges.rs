//! Samples the node's state for the gauges at each metrics scrape.

use std::collections::{BTreeMap, BTreeSet};

use quorate_gossip::{Instant, MemberState};
use quorate_ring::{MemberId, Shard};
use quorate_view::cluster_health::ClusterHealth;
use quorate_wire::{NodeState, by_node::ClusterReport};

use super::{Host, Process};
use crate::{
    observe::metrics::{
        ClusterGaugeSnapshot, GaugeSnapshot, health::health_metrics_text,
        text_format::merge_shard_texts,
    },
    os::process_stats,
};

impl Process {
    /// Returns the metrics of the process and its shards. A shard that waits to be staged has none.
    pub(crate) fn metrics_text(&self) -> String {
        let mut hosts = self.hosts();
        let active =
            hosts.next().into_iter().chain(hosts.filter(|it| !it.is_unstaged_or_removed()));
        let texts = active.map(|host| (host.shard_index(), host.own_metrics_text()));
        let text = match self.shard_count() {
            1 => texts.map(|(_, text)| text).collect(),
            _ => merge_shard_texts(&texts.collect::<Vec<_>>()),
        };
        // The final comment lets a script tell that the response is complete.
        process_stats::metrics_text() + &text + "# EOF\n"
    }
}

impl Host {
    /// Updates the gauges that are too expensive to update with every request.
    fn update_cluster_gauges(&self) {
        let inner = self.lock_state();
        let node = &inner.node;
        let config = node.state_view().config().clone();
        let pairs = node.state_view().peer_sync_reports();
        let placements = node.state_view().bucket_placements();
        let progress = node.state_view().ring_change_progress();
        let rebuilding =
            (node.state_view().is_rebuilding(), node.state_view().rebuild_transfers_left());
        let quarantine = node.state_view().quarantine_totals();
        let received_bytes = node.state_view().transfer_bytes_received();
        let site_lags = node.state_view().replication_lag_by_site();
        let watermark = node.state_view().retry_watermark();
        let gc_blocker = node.state_view().gc_blocker();
        let mut peers =
            config.ring.members().iter().filter_map(|member| inner.links.get(&member.id));
        let are_peers_upgraded = peers.all(|link| link.is_peer_upgraded());
        let links = inner.links.values();
        let rtt = links.filter_map(|link| link.round_trip_time());
        let rtt = rtt.map(|(name, rtt)| (name, rtt.as_secs_f64())).collect();
        let (hints, hint_bytes_max) = node.state_view().hints_by_owner();
        let name = |id| node.state_view().member_name(id);
        self.metrics.hints.update_gauges(&hints, hint_bytes_max, &name);
        let findings = i64::try_from(inner.disk.evidence.findings);
        self.metrics.corruption_findings.set(findings.unwrap_or(i64::MAX));
        drop(inner);
        self.metrics.cluster.update_gauges(&ClusterGaugeSnapshot {
            config: &config,
            are_peers_upgraded,
            me: MemberId::from_name(&self.name),
            placements: &placements,
            site_lags: &site_lags,
            gc_blocker,
            watermark,
            uptime: self.clock.monotonic_now().since(Instant::START),
            progress,
            received_bytes,
            rebuilding,
            quarantine,
            replica_pairs: &pairs,
            wall_ms: self.clock.now().wall_ms,
            rtt,
            certificate_expiry: self.credentials().expiry(),
        });
    }

    /// Applies the health model to what this node knows.
    fn health_metrics(&self, is_outsider: bool) -> String {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let mut status = view.locally_known_cluster_status();
        let change = view.locally_known_ring_status();
        let config = view.config().clone();
        let buckets = view.buckets();
        drop(inner);
        if is_outsider {
            for rows in [&mut status.nodes, &mut status.departed] {
                rows.retain(|row| row.name == self.name);
                for row in rows {
                    row.state = NodeState::Up;
                    row.unreachable.clear();
                }
            }
        }
        let change = (!is_outsider).then_some(&change);
        let ring = config.ring_for_reads();
        let report = ClusterReport::new(status, Some(&ring));
        let health = ClusterHealth::assess(&report, Some((&ring, buckets.as_slice())), change);
        health_metrics_text(self.node_name(), &report, &health)
    }

    fn own_metrics_text(&self) -> String {
        // The members ignore such a node, so it cannot tell how they are.
        let is_outsider = self.is_unstaged_or_removed();
        let snapshot = {
            let inner = self.lock_state();
            let view = inner.node.state_view();
            let mut worst_states = BTreeMap::new();
            for member in view.members() {
                let is_idle =
                    member.shard != Shard::FIRST && view.config().ring.member(member.id).is_none();
                if is_idle || view.awaits_join_approval(member.id) {
                    continue;
                }
                let state = view.member_state(member.id).unwrap_or(MemberState::Up);
                let worst = worst_states.entry(member.id.node()).or_insert(0);
                *worst = (state as usize - MemberState::Up as usize).max(*worst);
            }
            let members =
                [0, 1, 2].map(|state| worst_states.values().filter(|it| **it == state).count());
            let unreachable = view.unreachable_members().into_iter().map(MemberId::node);
            GaugeSnapshot {
                in_flight: inner.node.state_view().requests_in_flight(),
                epoch: inner.node.state_view().config().epoch.get(),
                members: (!is_outsider).then_some(members),
                unreachable: unreachable.collect::<BTreeSet<_>>().len(),
                uptime: self.clock.monotonic_now().since(Instant::START),
                busy_time: inner.busy_time,
                reads_in_flight: inner.reads_in_flight,
                disk_bytes: inner.disk.used_bytes,
                disk_free: inner.disk.free_bytes,
                disk_free_min: self.disk.free_min,
                background_share: inner.node.state_view().background_time_share(),
                repaired_records: inner.node.state_view().repaired_corrupt_count(),
                job_times: inner.node.state_view().background_time_by_job(),
                feed_logs: inner.node.state_view().feed_log_stats(),
                waiters: inner.node.state_view().long_poll_count(),
                tombstones: inner.node.state_view().tombstone_and_gc_queue_counts(),
                hedging: inner.node.state_view().hedged_read_stats(),
            }
        };
        self.update_cluster_gauges();
        self.metrics.set_connection_gauges(&self.connections);
        self.health_metrics(is_outsider) + &self.metrics.encode(&snapshot)
    }
}

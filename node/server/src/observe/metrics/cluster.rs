//! Metrics of the node's role in the cluster: partitions, transfers, synchronised replicas, links.
//!
//! The gauges are updated when the metrics are requested. Counting the partitions of a large ring
//! is slow, so this happens only once for each ring.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Metric, Registry, Unit},
};
use quorate_client::tls::CertificateExpiry;
use quorate_dynamo::retry_watermark::WatermarkStatus;
use quorate_ring::{ClusterConfig, ClusterVersion, MemberId, Phase, Placement, Ring};
use quorate_runtime::message::{anti_entropy::PeerSyncReport, ring_change::RingChangeProgress};
use quorate_wire::{GcBlocker, SiteLag};

use super::register::{Label, register_family, register_unlabelled};

/// One label whose values are names of nodes or sites.
type NodeOrSiteLabel = [(&'static str, String); 1];

/// The metrics of the node's role in its cluster.
#[derive(Debug)]
pub(crate) struct ClusterMetrics {
    version: Gauge,
    upgrade_ready: Gauge,
    owned_partitions: Family<Label, Gauge>,
    transfers: Gauge,
    transfer_bytes: Counter,
    replica_pairs: Family<Label, Gauge>,
    behind_keys: Gauge,
    rebuilding: Gauge,
    rebuild_transfers_left: Gauge,
    quarantine: [Gauge; 2],
    last_sync_time: Gauge<f64, AtomicU64>,
    rtt: Family<NodeOrSiteLabel, Gauge<f64, AtomicU64>>,
    certificate_expiry: Family<Label, Gauge>,
    site_lag: Family<NodeOrSiteLabel, Gauge>,
    site_keys_behind: Family<NodeOrSiteLabel, Gauge>,
    gc_blocked: Family<NodeOrSiteLabel, Gauge>,
    watermark: WatermarkMetrics,
    last_counted_ring: Mutex<(u64, Vec<Placement>)>,
}

/// A snapshot of the node's role in its cluster, from which the gauges are updated.
pub(crate) struct ClusterGaugeSnapshot<'a> {
    pub(crate) config: &'a ClusterConfig,
    pub(crate) me: MemberId,
    /// True if all other members are reachable, and support the cluster version of this release.
    pub(crate) are_peers_upgraded: bool,
    /// The placements that buckets use.
    pub(crate) placements: &'a [Placement],
    pub(crate) site_lags: &'a [SiteLag],
    pub(crate) gc_blocker: Option<GcBlocker>,
    pub(crate) watermark: WatermarkStatus,
    pub(crate) uptime: Duration,
    pub(crate) progress: RingChangeProgress,
    /// The bytes that this node has received in partition transfers since it started.
    pub(crate) received_bytes: u64,
    /// Whether this node is being refilled after losing its data, and how many transfers are left.
    pub(crate) rebuilding: (bool, usize),
    /// The number and total bytes of quarantined records, which are set aside as possibly outdated.
    pub(crate) quarantine: (u64, u64),
    pub(crate) replica_pairs: &'a [PeerSyncReport],
    pub(crate) wall_ms: u64,
    /// The round-trip time in seconds, by the name of the peer.
    pub(crate) rtt: Vec<(String, f64)>,
    pub(crate) certificate_expiry: CertificateExpiry,
}

/// Registers a metric that is measured in seconds.
fn register_seconds_metric<M: Default + Clone + Metric>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> M {
    let metric = M::default();
    registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
    metric
}

#[derive(Debug)]
struct WatermarkMetrics {
    lag: Gauge<f64, AtomicU64>,
    early_evictions: Counter,
}

impl WatermarkMetrics {
    fn new(registry: &mut Registry) -> Self {
        Self {
            lag: register_seconds_metric(
                registry,
                "retry_watermark_lag",
                "For how long keys have kept operation ids because a retry may be stranded",
            ),
            early_evictions: register_unlabelled(
                registry,
                "retry_ids_evicted_early",
                "Writes that had to drop operation ids which a stranded retry might still need",
            ),
        }
    }

    fn update(&self, status: WatermarkStatus) {
        self.lag.set(status.lag.as_secs_f64());
        self.early_evictions.inner().fetch_max(status.early_evictions, Ordering::Relaxed);
    }
}

impl ClusterMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let transfers =
            register_family::<Gauge>(registry, "transfers_active", "Transfers not completed yet");
        let moved = register_family::<Counter>(
            registry,
            "transfer_bytes",
            "Bytes received for ring changes",
        );
        let rtt = register_seconds_metric(registry, "quic_rtt", "Round-trip time to each peer");
        let expiry = register_seconds_metric(
            registry,
            "certificate_expiry_timestamp",
            "Expiry time of the node and CA certificates",
        );
        let last_sync_time = register_seconds_metric(
            registry,
            "antientropy_last_success_timestamp",
            "Time of the last successful anti-entropy exchange with the least recently \
             synchronized peer; absent if a peer has had none",
        );
        let site_keys_behind = Family::default();
        let site_lag = register_seconds_metric(
            registry,
            "site_lag",
            "Time since the least recently synchronized peer in each other site was in sync; at \
             least the uptime if it never was",
        );
        registry.register(
            "site_keys_behind",
            "Keys known to differ from each other site",
            site_keys_behind.clone(),
        );
        let gc_blocked = register_seconds_metric(
            registry,
            "gc_blocked",
            "How long a member has blocked tombstone garbage collection on this node",
        );
        Self {
            version: register_unlabelled(
                registry,
                "cluster_version",
                "The cluster version in force",
            ),
            upgrade_ready: register_unlabelled(
                registry,
                "upgrade_ready",
                "1 while an upgrade can be finalized",
            ),
            gc_blocked,
            watermark: WatermarkMetrics::new(registry),
            owned_partitions: register_family(
                registry,
                "ring_partitions_owned",
                "Partitions owned by this node",
            ),
            transfers: transfers.get_or_create(&[("direction", "in")]).clone(),
            transfer_bytes: moved.get_or_create(&[("direction", "in")]).clone(),
            replica_pairs: register_family(
                registry,
                "antientropy_pairs",
                "Peers, by the result of the last anti-entropy exchange",
            ),
            behind_keys: register_unlabelled(
                registry,
                "antientropy_keys_behind",
                "Keys known to differ from a peer's",
            ),
            rebuilding: register_unlabelled(
                registry,
                "rebuilding",
                "1 while this node does not count towards read quorums",
            ),
            rebuild_transfers_left: register_unlabelled(
                registry,
                "rebuild_transfers_left",
                "Transfers left until this node is rebuilt",
            ),
            quarantine: [
                register_unlabelled(
                    registry,
                    "quarantined_records",
                    "Records in quarantine; see quorate salvage",
                ),
                register_unlabelled(
                    registry,
                    "quarantined_bytes",
                    "Size of the records in quarantine",
                ),
            ],
            last_sync_time,
            rtt,
            certificate_expiry: expiry,
            site_lag,
            site_keys_behind,
            last_counted_ring: Mutex::default(),
        }
    }

    pub(crate) fn update_gauges(&self, now: &ClusterGaugeSnapshot<'_>) {
        let ring = (now.config.epoch.get(), now.placements.to_vec());
        let mut counted = self.last_counted_ring.lock().expect("a panic ends the process");
        if *counted != ring {
            *counted = ring;
            let owned = count_partitions(now.config, now.me, now.placements);
            for (state, count) in ["stable", "incoming", "outgoing"].into_iter().zip(owned) {
                self.owned_partitions.get_or_create(&[("state", state)]).set(count);
            }
        }
        drop(counted);
        self.version.set(now.config.version.get().into());
        let is_ready = now.are_peers_upgraded && now.config.version < ClusterVersion::NEWEST;
        self.upgrade_ready.set(is_ready.into());
        let (rebuilding, left) = now.rebuilding;
        self.rebuilding.set(i64::from(rebuilding));
        self.rebuild_transfers_left.set(i64::try_from(left).unwrap_or(i64::MAX));
        let (records, bytes) = now.quarantine;
        for (gauge, value) in self.quarantine.iter().zip([records, bytes]) {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        let RingChangeProgress { done, total, .. } = now.progress;
        self.transfers.set(i64::from(total.saturating_sub(done)));
        let total_bytes = self.transfer_bytes.inner();
        total_bytes.fetch_max(now.received_bytes, Ordering::Relaxed);
        self.set_replica_sync_gauges(now);
        self.set_site_gauges(now);
        self.watermark.update(now.watermark);
        self.gc_blocked.clear();
        if let Some(GcBlocker { node, seconds, .. }) = &now.gc_blocker {
            let series = self.gc_blocked.get_or_create(&[("blocker", node.clone())]);
            series.set(i64::try_from(*seconds).unwrap_or(i64::MAX));
        }
        let CertificateExpiry { own, ca } = now.certificate_expiry;
        for (certificate, end) in [("node", own), ("ca", ca)] {
            let end = i64::try_from(end).unwrap_or(i64::MAX);
            self.certificate_expiry.get_or_create(&[("certificate", certificate)]).set(end);
        }
        self.rtt.clear();
        for (peer, seconds) in &now.rtt {
            self.rtt.get_or_create(&[("peer", peer.clone())]).set(*seconds);
        }
    }

    pub(super) fn knows_last_replica_sync_time(&self) -> bool {
        self.last_sync_time.get() > 0.0
    }

    fn set_site_gauges(&self, now: &ClusterGaugeSnapshot<'_>) {
        self.site_lag.clear();
        self.site_keys_behind.clear();
        for lag in now.site_lags {
            let seconds = lag.agreed_seconds_ago.unwrap_or(now.uptime.as_secs());
            for (family, value) in
                [(&self.site_lag, seconds), (&self.site_keys_behind, lag.behind_keys)]
            {
                let series = family.get_or_create(&[("site", lag.site.clone())]);
                series.set(i64::try_from(value).unwrap_or(i64::MAX));
            }
        }
    }

    fn set_replica_sync_gauges(&self, now: &ClusterGaugeSnapshot<'_>) {
        let gauge = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let count = |state, is: fn(&PeerSyncReport) -> bool| {
            let pairs = now.replica_pairs.iter().filter(|pair| is(pair)).count();
            let series = self.replica_pairs.get_or_create(&[("state", state)]);
            series.set(gauge(pairs as u64));
        };
        count("agreed", |pair| pair.behind_keys == 0 && pair.last_error.is_empty());
        count("behind", |pair| pair.behind_keys != 0);
        count("failed", |pair| pair.behind_keys == 0 && !pair.last_error.is_empty());
        let behind = now.replica_pairs.iter().map(|pair| pair.behind_keys).sum();
        self.behind_keys.set(gauge(behind));
        let agreed = |pair: &PeerSyncReport| {
            pair.agreed_ms_ago.map_or(0, |ago| now.wall_ms.saturating_sub(ago))
        };
        let oldest = now.replica_pairs.iter().map(agreed).min().unwrap_or(0);
        #[expect(clippy::cast_precision_loss, reason = "Unix milliseconds fit in f64")]
        self.last_sync_time.set(oldest as f64 / 1e3);
    }
}

/// Counts a node's stable, incoming and outgoing partitions. During a resize, counts in the ring that has
/// more partitions.
fn count_partitions(config: &ClusterConfig, me: MemberId, placements: &[Placement]) -> [i64; 3] {
    let reading = config.ring_for_reads();
    let other = config.write_only_ring().unwrap_or_else(|| reading.clone());
    let (before, after) = match config.phase {
        Phase::Switched => (&other, &reading),
        Phase::Stable | Phase::Moving => (&reading, &other),
    };
    let finer =
        if before.partitions().count() < after.partitions().count() { after } else { before };
    let mut counts = [0; 3];
    for partition in 0..finer.partitions().count() {
        let first = *finer.partitions().token_range(quorate_ring::Partition(partition)).start();
        let owns = |ring: &Ring| {
            let token = quorate_ring::Token::new(first);
            placements.iter().any(|placement| ring.owners(token, *placement).contains(&me))
        };
        match (owns(before), owns(after)) {
            (true, true) => counts[0] += 1,
            (false, true) => counts[1] += 1,
            (true, false) => counts[2] += 1,
            (false, false) => {}
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text;
    use quorate_ring::{Member, NodeUuid, PartitionCount};

    use super::*;

    fn ring(names: &[&str], partitions: u32) -> Ring {
        let members = names.iter().map(|name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap());
        let partitions = PartitionCount::new(partitions).unwrap();
        Ring::initial(members.collect(), partitions, 1, 1).unwrap()
    }

    #[test]
    fn partitions_count_as_stable_incoming_or_outgoing() {
        let old = MemberId::from_name("n1");
        let new = MemberId::from_name("n2");
        let uuid = |_| NodeUuid::new(1);
        let stable = ClusterConfig::initial(ring(&["n1"], 64));
        assert_eq!(count_partitions(&stable, old, &[Placement::new(1)]), [64, 0, 0]);
        let moving = stable.begin_ring_change(ring(&["n2"], 128), Vec::new(), String::new(), uuid);
        for config in [&moving, &moving.switch_reads_to_new_ring(uuid)] {
            assert_eq!(count_partitions(config, old, &[Placement::new(1)]), [0, 0, 128]);
            assert_eq!(count_partitions(config, new, &[Placement::new(1)]), [0, 128, 0]);
        }
    }

    #[test]
    fn transfer_bytes_increase_and_departed_peers_lose_series() {
        let mut registry = Registry::with_prefix("quorate");
        let cluster = ClusterMetrics::new(&mut registry);
        let config = ClusterConfig::initial(ring(&["n1"], 64));
        let mut now = ClusterGaugeSnapshot {
            are_peers_upgraded: true,
            config: &config,
            me: MemberId::from_name("n1"),
            placements: &[Placement::new(3)],
            site_lags: &[],
            gc_blocker: None,
            watermark: WatermarkStatus::default(),
            uptime: Duration::ZERO,
            rebuilding: (false, 0),
            quarantine: (0, 0),
            progress: RingChangeProgress::default(),
            received_bytes: 0,
            replica_pairs: &[],
            wall_ms: 0,
            rtt: vec![("n2".to_owned(), 0.5)],
            certificate_expiry: CertificateExpiry { own: 1, ca: 2 },
        };
        for bytes in [100, 170] {
            now.received_bytes = bytes;
            cluster.update_gauges(&now);
        }
        now.rtt = vec![("n3".to_owned(), 0.25)];
        cluster.update_gauges(&now);
        let mut out = String::new();
        text::encode(&mut out, &registry).unwrap();
        for line in [
            "quorate_transfer_bytes_total{direction=\"in\"} 170",
            "quorate_ring_partitions_owned{state=\"stable\"} 64",
            "quorate_quic_rtt_seconds{peer=\"n3\"} 0.25",
        ] {
            assert!(out.contains(line), "{line} is missing in\n{out}");
        }
        assert!(!out.contains("n2") && !out.contains("site"), "{out}");
    }
}

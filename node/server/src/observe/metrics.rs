//! The metrics of one node: counters and histograms with few, fixed labels.
//!
//! Labels never contain a key, an address or a partition. Series that change with every request are
//! found by index, not by name.

mod background;
pub(crate) mod buckets;
mod cluster;
mod engine;
mod gossip;
pub(crate) mod health;
mod hints;
pub(crate) mod load_history;
mod op_label;
mod reads;
mod register;
mod responses;
pub(crate) mod text_format;

use std::{
    array,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
        info::Info,
    },
    registry::{Registry, Unit},
};
use quorate_runtime::cluster::hedged_read_budget::HedgeBudget;
use quorate_wire::{ErrorCode, Limit, Response};

use self::{
    background::BackgroundMetrics,
    buckets::BucketMetricFamilies,
    cluster::ClusterMetrics,
    engine::EngineMetrics,
    gossip::GossipMetrics,
    hints::HintMetrics,
    load_history::LoadHistory,
    op_label::OP_LABELS,
    reads::ReadMetrics,
    register::{Label, register_family, register_unlabelled},
    responses::ResponseMetrics,
};
pub(crate) use self::{cluster::ClusterGaugeSnapshot, op_label::Op};
use crate::access::{ConnectionRegistry, PortKind};

/// Every outcome of a request: success, nothing found, the code of an error, or cancelled by its
/// client.
const OUTCOMES: [&str; 19] = [
    "ok",
    "not_found",
    "invalid_argument",
    "unknown_bucket",
    "unknown_index",
    "index_building",
    "bad_context",
    "unknown_outcome",
    "unavailable",
    "stale",
    "overloaded",
    "conflict",
    "too_many_siblings",
    "counter_full",
    "resync",
    "op_id_reused",
    "denied",
    "internal",
    "cancelled",
];
const CANCELLED_OUTCOME_INDEX: usize = OUTCOMES.len() - 1;

fn outcome_label_index(response: &Response) -> usize {
    let label = match response {
        Response::Got(reply) if reply.siblings.is_empty() => "not_found",
        Response::Got(_)
        | Response::Written(_)
        | Response::Keys(_)
        | Response::Query(_)
        | Response::Unchanged
        | Response::WriteBatch(_)
        | Response::Feed(_)
        | Response::Explained(_)
        | Response::Bucket(_)
        | Response::Buckets(_)
        | Response::Plan(_)
        | Response::Access(_)
        | Response::Ring(_)
        | Response::Status(_)
        | Response::Maintenance(_)
        | Response::RingChange(_) => return 0,
        Response::Error(error) => error.code.as_str(),
    };
    let found = OUTCOMES.iter().position(|outcome| *outcome == label);
    found.unwrap_or_else(|| {
        let internal = ErrorCode::Internal.as_str();
        OUTCOMES.iter().position(|outcome| *outcome == internal).unwrap_or(0)
    })
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    op: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug)]
struct RequestSeries {
    total: Counter,
    /// Registered on first use: a histogram has 21 series, and most outcomes never occur.
    duration: OnceLock<Histogram>,
}

/// All Prometheus time series of one node.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    requests: [[RequestSeries; OUTCOMES.len()]; OP_LABELS.len()],
    request_durations: Family<RequestLabels, Histogram>,
    pub(crate) load: LoadHistory,
    pub(crate) sync_latency: Histogram,
    pub(crate) engine: EngineMetrics,
    pub(crate) corrupt_records: Counter,
    pub(crate) corruption_findings: Gauge,
    pub(crate) identity_fenced: Counter,
    pub(crate) dots_allocated: Counter,
    pub(crate) corrupt_messages: Counter,
    pub(crate) clocks_corrected: Counter,
    pub(crate) timestamps_ahead: Counter,
    /// The messages of peers that could not be decoded.
    pub undecodable_messages: Counter,
    pub(crate) cancels: Counter,
    pub(crate) messages_sent: Counter,
    pub(crate) forwarded: Counter,
    pub(crate) background: BackgroundMetrics,
    pub(crate) hints: HintMetrics,
    pub(crate) buckets: BucketMetricFamilies,
    responses: ResponseMetrics,
    pub(crate) reads: ReadMetrics,
    pub(crate) gossip: GossipMetrics,
    pub(crate) cluster: ClusterMetrics,
    read_repairs: [Counter; 2],
    rejections: Family<Label, Counter>,
    messages_dropped: Family<Label, Counter>,
    paxos_steps: Family<Label, Counter>,
    http_responses: Family<Label, Counter>,
    connections: Family<Label, Gauge>,
    connections_max: Family<Label, Gauge>,
    in_flight: Gauge,
    epoch: Gauge,
    members: Family<Label, Gauge>,
    unreachable: Gauge,
    uptime: Gauge<f64, AtomicU64>,
    busy_time: Counter<f64, AtomicU64>,
    reads_in_flight: Gauge,
    disk_bytes: Gauge,
    disk_free: Gauge,
    disk_free_min: Gauge,
}

/// Values that are read only when the metrics are requested.
#[derive(Debug)]
pub(crate) struct GaugeSnapshot {
    pub(crate) in_flight: usize,
    pub(crate) epoch: u64,
    /// The numbers of members that are up, suspect and down, in this order. `None` on a node that the members
    /// ignore.
    pub(crate) members: Option<[usize; 3]>,
    /// The number of members that have stopped responding to this node.
    pub(crate) unreachable: usize,
    pub(crate) uptime: Duration,
    /// The total time that the node's state machine has spent processing inputs.
    pub(crate) busy_time: Duration,
    /// The number of reads and scans of the store that have not completed.
    pub(crate) reads_in_flight: usize,
    pub(crate) disk_bytes: u64,
    pub(crate) disk_free: Option<u64>,
    pub(crate) disk_free_min: u64,
    /// The share of the node's time that background work may use, in thousandths.
    pub(crate) background_share: u32,
    /// The number of corrupt records that have been repaired.
    pub(crate) repaired_records: u64,
    /// The time that each background job has used.
    pub(crate) job_times: Vec<(&'static str, Duration)>,
    /// Two counts of tombstones: those that the last scan found, and those waiting for garbage collection.
    pub(crate) tombstones: (u64, usize),
    /// The bytes of the logs of all feeds, and the time of their oldest entry in unix milliseconds.
    pub(crate) feed_logs: (usize, Option<u64>),
    pub(crate) waiters: usize,
    pub(crate) hedging: HedgeBudget,
}

fn latency_histogram() -> Histogram {
    // Histogram buckets from 100 us to 13 s, doubling.
    Histogram::new(exponential_buckets(0.000_1, 2.0, 18))
}

fn register_constant_gauges(registry: &mut Registry, name: &str, memory: usize) {
    let budget: Gauge =
        register_unlabelled(registry, "memory_budget_bytes", "The setting `memory`");
    budget.set(i64::try_from(memory).unwrap_or(i64::MAX));
    let info = vec![("version", env!("CARGO_PKG_VERSION").to_owned()), ("node", name.to_owned())];
    registry.register("build", "The release and the node's name", Info::new(info));
}

impl Metrics {
    #[expect(clippy::too_many_lines, reason = "a list of series")]
    pub(crate) fn new(name: &str, memory: usize) -> Self {
        let mut registry = Registry::with_prefix("quorate");
        register_constant_gauges(&mut registry, name, memory);
        let requests = register_request_series(&mut registry);
        let request_durations =
            Family::<RequestLabels, Histogram>::new_with_constructor(latency_histogram);
        registry.register_with_unit(
            "request_duration",
            "Request latency",
            Unit::Seconds,
            request_durations.clone(),
        );
        let sync_latency = latency_histogram();
        registry.register_with_unit(
            "storage_fsync_duration",
            "Duration of synced commits",
            Unit::Seconds,
            sync_latency.clone(),
        );
        let help = "Replicas updated by read repair";
        let repairs = register_family::<Counter>(&mut registry, "read_repairs", help);
        let kind = |kind| repairs.get_or_create(&[("kind", kind)]).clone();
        let repair_counters = [kind("async"), kind("sync")];
        let responses = ResponseMetrics::new(&mut registry);
        let reads = ReadMetrics::new(&mut registry);
        let gossip = GossipMetrics::new(&mut registry);
        let cluster = ClusterMetrics::new(&mut registry);
        let engine = EngineMetrics::new(&mut registry);
        let mut counter = |name, help| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        Self {
            requests,
            request_durations,
            load: LoadHistory::new(),
            sync_latency,
            engine,
            responses,
            reads,
            gossip,
            cluster,
            read_repairs: repair_counters,
            corrupt_records: counter(
                "storage_corrupt_records",
                "Records that failed their checksum",
            ),
            identity_fenced: counter(
                "identity_fenced",
                "Times that this data directory was found restored, rolled back or copied",
            ),
            dots_allocated: counter("dots_minted", "Versions created by this node"),
            corrupt_messages: counter(
                "peer_messages_damaged",
                "Corrupt records received from peers",
            ),
            clocks_corrected: counter(
                "clock_corrections",
                "Times that cluster time was corrected after running ahead",
            ),
            timestamps_ahead: counter(
                "stamps_ahead",
                "Records merged with a timestamp in the future",
            ),
            cancels: counter("requests_cancelled", "Requests cancelled by clients"),
            messages_sent: counter("peer_messages_sent", "Frames sent to peers, excluding gossip"),
            forwarded: counter("requests_forwarded", "Requests passed on to another coordinator"),
            undecodable_messages: counter(
                "peer_messages_unknown",
                "Messages that could not be decoded",
            ),
            rejections: register_family(&mut registry, "refusals", "Requests rejected, by limit"),
            messages_dropped: register_family(
                &mut registry,
                "peer_messages_dropped",
                "Messages to peers not sent, by class",
            ),
            paxos_steps: register_family(
                &mut registry,
                "strong_rounds",
                "Paxos steps for strong keys",
            ),
            http_responses: register_family(
                &mut registry,
                "http_responses",
                "HTTP responses, by status class",
            ),
            connections: register_family(
                &mut registry,
                "connections",
                "Open connections to this node",
            ),
            connections_max: register_family(
                &mut registry,
                "connections_max",
                "Maximum number of open connections",
            ),
            epoch: register_unlabelled(&mut registry, "ring_version", "Epoch of the current ring"),
            in_flight: register_unlabelled(
                &mut registry,
                "requests_inflight",
                "Requests in progress",
            ),
            members: register_family(&mut registry, "members", "Members by state, as seen here"),
            unreachable: register_unlabelled(
                &mut registry,
                "members_unreachable",
                "Members that this node cannot reach",
            ),
            uptime: register_unlabelled(
                &mut registry,
                "uptime_seconds",
                "Time since the node started",
            ),
            background: BackgroundMetrics::new(&mut registry),
            hints: HintMetrics::new(&mut registry),
            buckets: BucketMetricFamilies::new(&mut registry),
            busy_time: register_unlabelled(
                &mut registry,
                "serial_seconds",
                "Time spent in the node's serial section",
            ),
            reads_in_flight: register_unlabelled(
                &mut registry,
                "storage_reads_inflight",
                "Reads waiting for the disk",
            ),
            corruption_findings: register_unlabelled(
                &mut registry,
                "storage_corruption_findings",
                "Corrupt records, files and stores of which evidence is kept",
            ),
            disk_bytes: register_unlabelled(&mut registry, "storage_bytes", "On disk"),
            disk_free: register_unlabelled(&mut registry, "storage_free_bytes", "Free disk space"),
            disk_free_min: register_unlabelled(
                &mut registry,
                "storage_free_min_bytes",
                "The setting `disk_free_min`",
            ),
            registry,
        }
    }

    pub(crate) fn count_served_request(&self, op: Op, response: &Response, took: Duration) {
        self.count_request(op, outcome_label_index(response), took);
        if op != Op::Admin {
            self.responses.observe(response);
        }
        self.load.count_request(op, response, took);
    }

    /// Counts a request that its client cancelled, whatever its outcome.
    pub(crate) fn count_cancelled(&self, op: Op, took: Duration) {
        self.count_request(op, CANCELLED_OUTCOME_INDEX, took);
    }

    fn count_request(&self, op: Op, outcome: usize, took: Duration) {
        let series = &self.requests[op as usize][outcome];
        series.total.inc();
        let duration = series.duration.get_or_init(|| {
            let labels = RequestLabels { op: OP_LABELS[op as usize].1, outcome: OUTCOMES[outcome] };
            self.request_durations.get_or_create(&labels).clone()
        });
        duration.observe(took.as_secs_f64());
    }

    pub(crate) fn count_read_repair(&self, blocking: bool) {
        self.read_repairs[usize::from(blocking)].inc();
    }

    /// Counts a request rejected before it reached the node, both by limit and in the dashboard's errors.
    pub fn count_rejected(&self, limit: Limit) {
        self.count_limit_reached(limit);
        self.load.count_error(ErrorCode::Overloaded);
    }

    /// Counts that a limit was reached. [`count_served_request`](Self::count_served_request) counts any
    /// resulting error.
    pub(crate) fn count_limit_reached(&self, limit: Limit) {
        self.rejections.get_or_create(&[("limit", limit.as_str())]).inc();
    }

    /// Counts a message between nodes that was dropped.
    pub fn count_dropped_message(&self, class: &'static str) {
        self.messages_dropped.get_or_create(&[("class", class)]).inc();
    }

    pub(crate) fn count_paxos_step(&self, step: &'static str) {
        self.paxos_steps.get_or_create(&[("step", step)]).inc();
    }

    pub(crate) fn count_http_response(&self, status: u16) {
        let class = match status {
            ..300 => "2xx",
            300..400 => "3xx",
            400..500 => "4xx",
            500.. => "5xx",
        };
        self.http_responses.get_or_create(&[("class", class)]).inc();
    }

    pub(crate) fn set_connection_gauges(&self, connections: &ConnectionRegistry) {
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        for (port, name) in
            [(PortKind::Http, "http"), (PortKind::Redis, "redis"), (PortKind::Quic, "quic")]
        {
            let label = [("port", name)];
            self.connections
                .get_or_create(&label)
                .set(gauge(connections.authenticated_count(port)));
            self.connections_max
                .get_or_create(&label)
                .set(gauge(connections.limits.max_for_port(port)));
        }
    }

    /// Returns all metrics in the text format of Prometheus.
    pub(crate) fn encode(&self, now: &GaugeSnapshot) -> String {
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.in_flight.set(gauge(now.in_flight));
        self.epoch.set(i64::try_from(now.epoch).unwrap_or(i64::MAX));
        for (state, count) in
            ["up", "suspect", "down"].into_iter().zip(now.members.unwrap_or_default())
        {
            self.members.get_or_create(&[("state", state)]).set(gauge(count));
        }
        self.unreachable.set(gauge(now.unreachable));
        self.background.set_time_share_gauge(now.background_share);
        self.background.set_repaired_records_gauge(now.repaired_records);
        self.background.update_job_times(&now.job_times);
        self.background.set_tombstone_gauges(now.tombstones.0, now.tombstones.1);
        let (log_bytes, oldest_ms) = now.feed_logs;
        self.background.set_feed_gauges(log_bytes, oldest_ms, now.waiters);
        self.reads.update_hedge_counters(&now.hedging);
        self.busy_time.inner().store(now.busy_time.as_secs_f64().to_bits(), Ordering::Relaxed);
        self.reads_in_flight.set(gauge(now.reads_in_flight));
        self.uptime.set(now.uptime.as_secs_f64());
        self.disk_bytes.set(i64::try_from(now.disk_bytes).unwrap_or(i64::MAX));
        self.disk_free.set(i64::try_from(now.disk_free.unwrap_or(0)).unwrap_or(i64::MAX));
        self.disk_free_min.set(i64::try_from(now.disk_free_min).unwrap_or(i64::MAX));
        let mut unknown = Vec::new();
        if now.members.is_none() {
            unknown.extend(["quorate_members", "quorate_members_unreachable"]);
        }
        if now.disk_free.is_none() {
            unknown.push("quorate_storage_free_bytes");
        }
        if !self.cluster.knows_last_replica_sync_time() {
            unknown.push("quorate_antientropy_last_success_timestamp_seconds");
        }
        text_format::encode_registry(&self.registry, &unknown)
    }
}

/// Registers a counter for each pair of operation and outcome, so that `rate` sees the first request too.
fn register_request_series(
    registry: &mut Registry,
) -> [[RequestSeries; OUTCOMES.len()]; OP_LABELS.len()] {
    let totals = Family::<RequestLabels, Counter>::default();
    let series = array::from_fn(|op| {
        array::from_fn(|outcome| {
            let labels = RequestLabels { op: OP_LABELS[op].1, outcome: OUTCOMES[outcome] };
            RequestSeries {
                total: totals.get_or_create(&labels).clone(),
                duration: OnceLock::new(),
            }
        })
    });
    registry.register("requests", "Completed client requests", totals);
    series
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_wire::{ErrorBody, GetReply};

    #[test]
    fn requests_are_counted_by_op_and_outcome() {
        let metrics = Metrics::new("n1", 1 << 30);
        let took = Duration::from_millis(1);
        metrics.count_served_request(Op::Get, &Response::Got(GetReply::default()), took);
        let error = ErrorBody::overloaded(Limit::RequestsInFlight, "no");
        metrics.count_served_request(Op::Put, &Response::Error(error), took);
        metrics.count_cancelled(Op::Get, took);
        metrics.count_rejected(Limit::RequestsInFlight);
        let text = metrics.encode(&GaugeSnapshot {
            in_flight: 3,
            epoch: 4,
            members: Some([2, 0, 1]),
            unreachable: 1,
            uptime: Duration::from_secs(7),
            busy_time: Duration::from_secs(1),
            reads_in_flight: 0,
            disk_bytes: 1,
            disk_free: None,
            disk_free_min: 1,
            background_share: 500,
            repaired_records: 2,
            job_times: vec![("scrub", Duration::from_secs(3))],
            tombstones: (5, 0),
            feed_logs: (0, None),
            waiters: 0,
            hedging: HedgeBudget::default(),
        });
        for line in [
            "quorate_requests_total{op=\"get\",outcome=\"not_found\"} 1",
            "quorate_requests_total{op=\"put\",outcome=\"overloaded\"} 1",
            "quorate_requests_total{op=\"get\",outcome=\"cancelled\"} 1",
            "quorate_request_duration_seconds_count{op=\"get\",outcome=\"not_found\"} 1",
            "quorate_refusals_total{limit=\"requests_in_flight\"} 1",
            "quorate_tombstones{state=\"live\"} 5",
            "quorate_members{state=\"down\"} 1",
            "quorate_requests_inflight 3",
            "# TYPE quorate_requests_total counter",
            "quorate_uptime_seconds 7.0",
            "quorate_background_seconds_total{task=\"scrub\"} 3.0",
        ] {
            assert!(text.contains(line), "{line} is missing in\n{text}");
        }
        assert!(!text.contains("\nquorate_storage_free_bytes"), "{text}");
        assert_eq!(text.matches("quorate_request_duration_seconds_count").count(), 3);
    }

    #[test]
    fn error_codes_map_to_outcome_labels() {
        for code in
            [ErrorCode::InvalidArgument, ErrorCode::Stale, ErrorCode::OpIdReused, ErrorCode::Denied]
        {
            let response = Response::Error(ErrorBody::new(code, ""));
            assert_eq!(OUTCOMES[outcome_label_index(&response)], code.as_str());
        }
    }
}

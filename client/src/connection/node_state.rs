//! The client's state for one node: its address, its connection if there is one, and its latency.
//! This state is called a link.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use tokio::time::Instant;

use crate::{
    connection::node_connection::NodeConnection,
    error::ConnectError,
    policy::{
        latency::LatencyEstimator,
        node_selection::{Candidate, LinkHealth},
        retry::Backoff,
    },
    transport::ConnectFailure,
};

/// Requests fail over to other nodes once a connection attempt has taken this long. The attempt continues.
pub(crate) const SLOW_DIAL_FAILOVER_AFTER: Duration = Duration::from_secs(1);
/// How long a request waits for a connection attempt that is already overdue.
const OVERDUE_DIAL_WAIT: Duration = Duration::from_millis(100);

/// How long the client avoids a draining node after that node has rejected a request.
const AVOID_DRAINING_FOR: Duration = Duration::from_secs(2);

/// A node has stalled if it is still unresponsive this long after the client noticed. The second check gives
/// a client that was itself blocked the time to read its responses.
const STALL_CONFIRMED_AFTER: Duration = Duration::from_millis(100);
/// How long the client avoids a node after a stall, because stalls tend to repeat.
const AVOID_STALLED_FOR: Duration = Duration::from_secs(3);
/// The extra response time allowed for each whole 256 KiB of a value.
const TRANSFER_TIME_PER_256_KIB: Duration = Duration::from_millis(25);

/// How often the client reads a connection's round-trip time. Reading it takes the connection's lock.
const RTT_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Why the client could not connect to a node.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct DialError {
    pub(crate) message: String,
    pub(crate) cause: DialErrorKind,
}

/// The kinds of [`DialError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DialErrorKind {
    /// Another attempt may succeed.
    Transient,
    /// The node or DNS has not responded yet, and may only be slow.
    TimedOut,
    /// The node has rejected the client's certificate: it is revoked, has expired, or is not trusted.
    CertificateRejected,
    /// Another permanent failure, such as a wrong role or cluster id.
    Denied,
    /// The node is not in the client's site.
    OtherSite,
}

impl DialError {
    pub(crate) fn timed_out(link: &NodeLink) -> Self {
        Self {
            message: ConnectFailure::timed_out(&link.address).to_string(),
            cause: DialErrorKind::TimedOut,
        }
    }

    /// Converts a permanent failure to a [`ConnectError`]. Returns `None` if another attempt may succeed.
    pub(crate) fn connect_error_if_permanent(&self, node: &str) -> Option<ConnectError> {
        let message = format!("{node}: {self}");
        match self.cause {
            DialErrorKind::Transient | DialErrorKind::TimedOut => None,
            DialErrorKind::CertificateRejected | DialErrorKind::Denied => {
                Some(ConnectError::Denied(message))
            }
            DialErrorKind::OtherSite => Some(ConnectError::Site(message)),
        }
    }
}

#[derive(Debug)]
struct DialState {
    /// Why the last connection attempt failed, and when the next attempt is allowed.
    last_failure: Option<(DialError, Instant)>,
    backoff: Option<Backoff>,
    /// When the latest attempt began.
    began: Option<Instant>,
}

/// Latency and outstanding requests of a node.
#[derive(Debug, Default)]
struct NodeStats {
    latency: LatencyEstimator,
    /// The shortest round-trip time of the connection; `rtt_measured_at` is when it was last read.
    min_rtt: Duration,
    rtt_measured_at: Option<Instant>,
    in_flight: usize,
    /// The time of the node's last response, or of the first request after an idle period, whichever is
    /// later.
    waiting_since: Option<Instant>,
    /// Until this time the client avoids the node, because the node is draining.
    draining_until: Option<Instant>,
    /// When the client noticed that the node is unresponsive, if it has not responded since.
    suspected_at: Option<Instant>,
    /// When the node's last stall was confirmed.
    stalled_at: Option<Instant>,
    /// Until this time, a large value that was sent to the node explains its silence.
    uploading_until: Option<Instant>,
}

/// Returns the extra response time that a value of this size explains, or `None` for a small value.
fn extra_latency_for_size(bytes: usize) -> Option<Duration> {
    let units = u32::try_from(bytes >> 18).ok()?;
    (units > 0).then(|| TRANSFER_TIME_PER_256_KIB * units)
}

impl NodeStats {
    /// Checks for a stall. True if the node is unresponsive, or has stalled recently.
    fn should_avoid(&mut self, now: Instant) -> bool {
        if self.stalled_at.is_some_and(|at| now < at + AVOID_STALLED_FOR) {
            return true;
        }
        if !self.is_unresponsive(now) {
            self.suspected_at = None;
            return false;
        }
        if *self.suspected_at.get_or_insert(now) + STALL_CONFIRMED_AFTER <= now {
            self.stalled_at = Some(now);
        }
        true
    }

    /// True if the node has outstanding requests, and has not responded for much longer than usual.
    fn is_unresponsive(&self, now: Instant) -> bool {
        let waited = self
            .waiting_since
            .max(self.uploading_until)
            .map(|waiting_since| now.saturating_duration_since(waiting_since));
        self.in_flight > 0
            && waited.is_some_and(|waited| self.latency.unresponsive_threshold() < waited)
    }
}

/// The client's state for one node: its address, connection and latency statistics.
#[derive(Debug)]
pub(crate) struct NodeLink {
    /// The name that the node's certificate must have, if known from the ring.
    pub(crate) name: Option<String>,
    pub(crate) address: String,
    /// Held while connecting, so that only one task connects.
    pub(crate) dial_lock: Arc<tokio::sync::Mutex<()>>,
    connection: ArcSwapOption<NodeConnection>,
    dial_state: Mutex<DialState>,
    is_dial_requested: AtomicBool,
    stats: Mutex<NodeStats>,
}

impl NodeLink {
    pub(crate) fn new(name: Option<String>, address: String) -> Self {
        Self {
            name,
            address,
            dial_lock: Arc::default(),
            connection: ArcSwapOption::empty(),
            dial_state: Mutex::new(DialState { last_failure: None, backoff: None, began: None }),
            is_dial_requested: AtomicBool::new(false),
            stats: Mutex::default(),
        }
    }

    /// Returns the text by which error messages and logs name this node.
    pub(crate) fn display_name(&self) -> String {
        match &self.name {
            Some(name) => format!("{name} ({})", self.address),
            None => self.address.clone(),
        }
    }

    /// The connection, if it is open.
    pub(crate) fn connection(&self) -> Option<Arc<NodeConnection>> {
        self.connection.load_full().filter(|connection| !connection.is_closed())
    }

    pub(crate) fn on_dial_started(&self, now: Instant) {
        self.lock_dial_state().began = Some(now);
    }

    /// Returns the time at which a request stops waiting for this connection and tries another node.
    pub(crate) fn dial_failover_deadline(&self, now: Instant) -> Instant {
        let is_dialling = self.dial_lock.try_lock().is_err();
        let began = self.lock_dial_state().began.filter(|_| is_dialling).unwrap_or(now);
        (began + SLOW_DIAL_FAILOVER_AFTER).max(now + OVERDUE_DIAL_WAIT)
    }

    pub(crate) fn on_connected(&self, connection: Arc<NodeConnection>) {
        let mut dial_state = self.lock_dial_state();
        dial_state.last_failure = None;
        dial_state.backoff = None;
        self.connection.store(Some(connection));
    }

    pub(crate) fn on_dial_failed(&self, error: DialError, now: Instant, seed: u64) {
        let mut dial_state = self.lock_dial_state();
        let backoff = dial_state.backoff.get_or_insert_with(|| Backoff::new(seed));
        let pause = backoff.next_delay();
        dial_state.last_failure = Some((error, now + pause));
    }

    /// Allows the next connection attempt immediately.
    pub(crate) fn end_dial_backoff(&self, now: Instant) {
        if let Some((_, until)) = &mut self.lock_dial_state().last_failure {
            *until = now;
        }
    }

    /// Returns the error of the last connection attempt during the backoff after it; otherwise `None`.
    pub(crate) fn dial_error_during_backoff(&self, now: Instant) -> Option<DialError> {
        let dial_state = self.lock_dial_state();
        let (error, until) = dial_state.last_failure.as_ref()?;
        (now < *until).then(|| error.clone())
    }

    /// The error of the last connection attempt, if it failed.
    pub(crate) fn last_dial_error(&self) -> Option<DialError> {
        self.lock_dial_state().last_failure.as_ref().map(|(error, _)| error.clone())
    }

    /// Returns the node's health, load and latency, for routing. If the node is not connected, also
    /// asks the background maintenance task to connect.
    pub(crate) fn routing_candidate(&self, is_replica: bool, now: Instant) -> Candidate {
        let unsent = self
            .connection
            .load()
            .as_ref()
            .and_then(|connection| connection.unsent_request_count());
        let mut stats = self.lock_stats();
        if stats.rtt_measured_at.is_none_or(|at| now >= at + RTT_SAMPLE_INTERVAL)
            && let Some(connection) = self.connection.load().as_ref()
        {
            stats.min_rtt = connection.min_rtt();
            stats.rtt_measured_at = Some(now);
        }
        // The latency estimate of an unused node decays towards zero, so use the network's round-trip
        // time as its lower bound.
        let latency = stats.latency.expected_latency(now);
        let least = if latency.is_zero() { latency } else { stats.min_rtt };
        let health = if stats.draining_until.is_some_and(|until| now < until) {
            LinkHealth::Down
        } else if unsent.is_some() {
            LinkHealth::Up
        } else {
            self.request_background_dial()
        };
        Candidate {
            health,
            is_replica,
            in_flight: stats.in_flight,
            unsent: unsent.unwrap_or(0),
            latency: latency.max(least),
            min_rtt: stats.min_rtt,
            unresponsive: stats.should_avoid(now),
        }
    }

    /// Why the node is not connected; `None` if it is, or if no attempt has ended yet.
    pub(crate) fn down_reason(&self) -> Option<String> {
        let lost = match self.connection.load().as_ref() {
            Some(connection) => Some(connection.close_reason()?.to_owned()),
            None => None,
        };
        self.last_dial_error().map(|error| error.message).or(lost)
    }

    /// Returns the number of outstanding requests, and the expected latency.
    pub(crate) fn load_and_latency(&self, now: Instant) -> (usize, Duration) {
        let stats = self.lock_stats();
        (stats.in_flight, stats.latency.expected_latency(now))
    }

    /// Asks the maintenance task to connect, and returns the health of this unconnected node.
    pub(crate) fn request_background_dial(&self) -> LinkHealth {
        self.is_dial_requested.store(true, Ordering::Relaxed);
        // A lost connection means that the node is down, until a new attempt succeeds.
        if self.connection.load().is_some() || self.lock_dial_state().last_failure.is_some() {
            LinkHealth::Down
        } else {
            LinkHealth::Untried
        }
    }

    /// Records that the node has rejected a request because it is draining, so that routing avoids it.
    pub(crate) fn mark_draining(&self, now: Instant) {
        self.lock_stats().draining_until = Some(now + AVOID_DRAINING_FOR);
    }

    /// Judges a stalled node by its first response after it was avoided. If that is `unavailable`, the node
    /// is probably isolated from its peers, and its quick rejections would attract requests.
    pub(crate) fn avoid_again_if_unavailable(&self, is_unavailable: bool, now: Instant) {
        let mut stats = self.lock_stats();
        if let Some(at) = stats.stalled_at.filter(|at| *at + AVOID_STALLED_FOR <= now) {
            stats.stalled_at = (is_unavailable && now < at + 2 * AVOID_STALLED_FOR).then_some(now);
        }
    }

    /// Gives the node time to receive and replicate a large value.
    pub(crate) fn delay_stall_check_for_upload(&self, bytes: usize, now: Instant) {
        if let Some(time) = extra_latency_for_size(bytes) {
            let mut stats = self.lock_stats();
            // Count from the start of the silence, or further uploads would hide a stall for ever.
            let since = stats.waiting_since.filter(|_| stats.in_flight > 0);
            stats.uploading_until = stats.uploading_until.max(Some(since.unwrap_or(now) + time));
        }
    }

    /// Forgets a stall that the size of a response explains.
    pub(crate) fn clear_stall_if_large_response(&self, bytes: usize, took: Duration, now: Instant) {
        if extra_latency_for_size(bytes).is_some_and(|time| took <= time) {
            self.lock_stats().stalled_at.take_if(|at| now < *at + took);
        }
    }

    /// Whether the maintenance task should connect to the node.
    pub(crate) fn needs_dial(&self, now: Instant) -> bool {
        self.is_dial_requested.load(Ordering::Relaxed)
            && self.dial_error_during_backoff(now).is_none()
            && self.connection().is_none()
            && self.dial_lock.try_lock().is_ok()
    }

    /// Counts a new request to the node as outstanding, until the returned guard is dropped.
    pub(crate) fn track_in_flight_request(self: &Arc<Self>, now: Instant) -> InFlightGuard {
        let mut stats = self.lock_stats();
        if stats.in_flight == 0 {
            stats.waiting_since = Some(now);
        }
        stats.in_flight += 1;
        InFlightGuard(self.clone())
    }

    /// Records the latency of a response from the node.
    pub(crate) fn record_response_latency(&self, took: Duration, now: Instant) {
        let mut stats = self.lock_stats();
        // A stall must not raise the estimate, or the next stall would be detected and hedged too late.
        if stats.stalled_at.is_none_or(|at| at + took <= now) {
            stats.latency.record(took, now);
        }
        stats.suspected_at = None;
        stats.waiting_since = Some(now);
    }

    /// How long a response may take before the node counts as slow.
    pub(crate) fn slow_response_threshold(&self) -> Duration {
        self.lock_stats().latency.slow_response_threshold()
    }

    fn lock_stats(&self) -> MutexGuard<'_, NodeStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_dial_state(&self) -> MutexGuard<'_, DialState> {
        self.dial_state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A guard that counts one request to a node as outstanding, until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard(Arc<NodeLink>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.lock_stats().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_deadline_counts_from_start_of_shared_connection_attempt() {
        let link = NodeLink::new(None, "a:1".to_owned());
        let start = Instant::now();
        let late = start + 3 * SLOW_DIAL_FAILOVER_AFTER;
        let guard = link.dial_lock.try_lock().unwrap();
        link.on_dial_started(start);
        assert_eq!(
            link.dial_failover_deadline(start + SLOW_DIAL_FAILOVER_AFTER / 2),
            start + SLOW_DIAL_FAILOVER_AFTER
        );
        assert_eq!(link.dial_failover_deadline(late), late + OVERDUE_DIAL_WAIT);
        drop(guard);
        assert_eq!(link.dial_failover_deadline(late), late + SLOW_DIAL_FAILOVER_AFTER);
    }

    #[test]
    fn stalled_node_stays_avoided_and_keeps_its_hedge_delay() {
        let link = Arc::new(NodeLink::new(None, "a:1".to_owned()));
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let is_avoided = |at| link.routing_candidate(true, start + ms(at)).unresponsive;
        link.record_response_latency(ms(1), start);
        let threshold = link.slow_response_threshold();
        let request = link.track_in_flight_request(start);
        assert!(is_avoided(70) && is_avoided(200));
        link.record_response_latency(ms(300), start + ms(300));
        drop(request);
        assert!(is_avoided(3_000) && !is_avoided(3_300));
        assert_eq!(link.slow_response_threshold(), threshold);
        link.avoid_again_if_unavailable(true, start + ms(3_300));
        link.avoid_again_if_unavailable(true, start + ms(5_000));
        assert!(is_avoided(6_000) && !is_avoided(6_400));
        link.avoid_again_if_unavailable(false, start + ms(6_400));
        link.avoid_again_if_unavailable(true, start + ms(6_500));
        assert!(!is_avoided(6_600));
    }

    #[test]
    fn transfer_of_large_value_is_not_a_stall() {
        let link = Arc::new(NodeLink::new(None, "a:1".to_owned()));
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let is_avoided = |at| link.routing_candidate(true, start + ms(at)).unresponsive;
        link.record_response_latency(ms(1), start);
        link.delay_stall_check_for_upload(4 << 20, start);
        let put = link.track_in_flight_request(start);
        assert!(!is_avoided(400) && is_avoided(500));
        drop(put);
        let get = link.track_in_flight_request(start + ms(1_000));
        assert!(is_avoided(1_100) && is_avoided(1_250));
        link.clear_stall_if_large_response(4 << 20, ms(300), start + ms(1_300));
        drop(get);
        assert!(!is_avoided(1_300));
    }

    #[test]
    fn node_with_overdue_responses_is_unresponsive() {
        let link = Arc::new(NodeLink::new(None, "a:1".to_owned()));
        let start = Instant::now();
        let unresponsive = |at| link.routing_candidate(true, at).unresponsive;
        for _ in 0..50 {
            let request = link.track_in_flight_request(start);
            link.record_response_latency(Duration::from_millis(1), start);
            drop(request);
        }
        let later = start + Duration::from_mins(1);
        assert!(!unresponsive(later), "no request is outstanding");
        let request = link.track_in_flight_request(later);
        assert!(!unresponsive(later + Duration::from_millis(50)));
        assert!(unresponsive(later + Duration::from_millis(100)));
        link.record_response_latency(Duration::from_millis(90), later + Duration::from_millis(90));
        assert!(!unresponsive(later + Duration::from_millis(100)));
        drop(request);
        assert_eq!(link.routing_candidate(true, later).in_flight, 0);
    }
}

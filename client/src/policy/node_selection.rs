//! Chooses the node for a request. The choice is a pure function of a random number and of the candidates'
//! states, given in preference-list order.
//!
//! Candidates are ranked by class: replicas, then nodes that would have to forward, then *degraded* nodes
//! (connected, but unresponsive or much slower than the others), then unreachable nodes.
//!
//! Within the best class, only the nodes with the lowest network round-trip time are considered. Request
//! latency alone would not reveal a distant coordinator, because the quorum may be far from every node.
//!
//! Among these, a read draws two random candidates. It takes the one with the lower
//! expected delay, from the latency and the number of outstanding requests. With this power of two
//! choices, clients do not all overload the fastest node.
//!
//! Handling a packet costs a node more than executing a get. A get therefore prefers a replica that already
//! has requests in the send buffer, up to a limit. Requests never wait for a batch to fill.
//!
//! A write goes to the first candidate, so that one node coordinates all writes of a key, unless
//! the second one would be much faster. That one would only forward a conditional write or a delete.

use std::time::Duration;

use smallvec::SmallVec;

/// The state of the connection to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkHealth {
    /// There is a connection.
    Up,
    /// The client has not tried to connect yet.
    Untried,
    /// The last connection attempt failed, or the connection was lost.
    Down,
}

/// A node that may get the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) health: LinkHealth,
    /// Whether the node is a replica of the key.
    pub(crate) is_replica: bool,
    /// The number of this client's outstanding requests to the node.
    pub(crate) in_flight: usize,
    /// Number of requests in the connection's outgoing buffer, which will leave as one batch.
    pub(crate) unsent: usize,
    /// The node's expected latency; zero if unknown.
    pub(crate) latency: Duration,
    /// The shortest round trip of the connection to the node; zero if unknown.
    pub(crate) min_rtt: Duration,
    /// True if the node has owed responses for unusually long, now or recently.
    pub(crate) unresponsive: bool,
}

/// How to choose the node for a request among equally healthy candidates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SelectionPolicy {
    /// The first candidate in the key's preference list, unless the second is much faster.
    First,
    /// The first candidate, however busy it is.
    FirstEvenIfBusy,
    /// The first healthy replica, even if it is distant or not connected yet.
    FirstReplica,
    /// Draw two random candidates, and take the one with the lower expected delay.
    LowestDelay,
    /// Prefer a fast node that already has unsent requests, so that this request shares their
    /// packets. If there is none, choose as `LowestDelay` does.
    Batched,
}

/// A node counts as degraded if it is slower than the fastest node by this factor.
const DEGRADED_LATENCY_FACTOR: u32 = 4;
/// To count as degraded, a node must also be slower than the fastest node by at least this time. Smaller
/// differences are noise.
const DEGRADED_LATENCY_MARGIN: Duration = Duration::from_millis(10);
/// Routing avoids a node whose round-trip time exceeds that of the nearest node by more than this.
pub(crate) const NEARBY_RTT_MARGIN: Duration = Duration::from_millis(5);
/// The first replica coordinates a write unless the second would be faster by more than this
/// factor.
const WRITE_REROUTE_LATENCY_FACTOR: u64 = 3;
/// A get prefers a node that already has unsent requests, to share their packets, up to this many
/// requests. Larger batches would leave other nodes idle.
const BATCHED_REQUESTS_MAX: usize = 48;
/// A get does not prefer a node for batching if that node is slower than the fastest by this factor.
const BATCHING_NODE_SLOWDOWN_MAX: u32 = 2;
/// A get does not prefer a node for batching if the node's latency exceeds this. Saving packets would
/// not speed up such a node.
const BATCHING_NODE_LATENCY_MAX: Duration = Duration::from_millis(20);

impl Candidate {
    /// Estimates the latency of one more request to this node, in microseconds.
    fn expected_delay_us(&self) -> u64 {
        let latency = u64::try_from(self.latency.as_micros()).unwrap_or(u64::MAX >> 20);
        latency.max(1).saturating_mul(u64::try_from(self.in_flight).unwrap_or(u64::MAX) + 1)
    }

    fn is_degraded(&self, fastest: Duration) -> bool {
        let slow = (fastest * DEGRADED_LATENCY_FACTOR).max(fastest + DEGRADED_LATENCY_MARGIN);
        self.unresponsive || slow < self.latency
    }

    fn can_join_send_batch(&self, fastest: Duration) -> bool {
        let latency_max = BATCHING_NODE_LATENCY_MAX.min(fastest * BATCHING_NODE_SLOWDOWN_MAX);
        (1..BATCHED_REQUESTS_MAX).contains(&self.unsent) && self.latency <= latency_max
    }

    /// Ranks a candidate by its health and by whether it is a replica; the lowest class is the best.
    fn routing_rank(&self, fastest: Duration) -> u8 {
        let rank = match self.health {
            LinkHealth::Up if self.is_degraded(fastest) => 4,
            LinkHealth::Up => 0,
            // A replica that is not connected yet ranks above a connected non-replica, which would
            // have to forward the request.
            LinkHealth::Untried => 1,
            LinkHealth::Down => 6,
        };
        match (self.is_replica, rank) {
            (true, rank) => rank,
            (false, 0 | 1) => rank + 2,
            (false, rank) => rank + 1,
        }
    }
}

fn lowest_latency(candidates: &[Candidate]) -> Duration {
    let measured = candidates
        .iter()
        .filter(|one| one.health == LinkHealth::Up && !one.unresponsive && !one.latency.is_zero());
    let fastest = measured.map(|one| one.latency).min();
    fastest.unwrap_or(Duration::MAX / (2 * DEGRADED_LATENCY_FACTOR))
}

/// True for a replica that is not down, unresponsive or slow: no other node can rank higher.
pub(crate) fn is_healthy_replica(candidates: &[Candidate], at: usize) -> bool {
    candidates[at].routing_rank(lowest_latency(candidates)) <= 1
}

/// Returns the index of the best candidate, or `None` if there is none. `random` supplies 64 random bits.
pub(crate) fn pick_best_node(
    candidates: &[Candidate],
    preference: SelectionPolicy,
    random: u64,
) -> Option<usize> {
    let fastest = lowest_latency(candidates);
    let rank = |one: &Candidate| one.routing_rank(fastest);
    if preference == SelectionPolicy::FirstReplica
        && let Some(first) = candidates.iter().position(|one| rank(one) <= 1)
    {
        return Some(first);
    }
    let best = candidates.iter().map(rank).min()?;
    let mut tied: SmallVec<usize, 4> =
        (0..candidates.len()).filter(|at| rank(&candidates[*at]) == best).collect();
    let nearest = tied.iter().map(|at| candidates[*at].min_rtt).min()?;
    tied.retain(|at| candidates[*at].min_rtt <= nearest + NEARBY_RTT_MARGIN);
    let cost = |at: &usize| candidates[*at].expected_delay_us();
    match preference {
        SelectionPolicy::First => match tied[..] {
            [first, second, ..] if WRITE_REROUTE_LATENCY_FACTOR * cost(&second) < cost(&first) => {
                Some(second)
            }
            _ => tied.first().copied(),
        },
        SelectionPolicy::FirstEvenIfBusy | SelectionPolicy::FirstReplica => tied.first().copied(),
        SelectionPolicy::LowestDelay | SelectionPolicy::Batched => {
            let can_batch = |at: &usize| candidates[*at].can_join_send_batch(fastest);
            if preference == SelectionPolicy::Batched
                && let Some(open) = tied.iter().copied().find(can_batch)
            {
                return Some(open);
            }
            let one = random_below(random, tied.len());
            if tied.len() == 1 {
                return Some(tied[one]);
            }
            let other = (one + 1 + random_below(random >> 32, tied.len() - 1)) % tied.len();
            let one = tied[one];
            let other = tied[other];
            Some(if cost(&other) < cost(&one) { other } else { one })
        }
    }
}

/// Maps 32 random bits of `random` to a number below `bound`, which must be small.
fn random_below(random: u64, bound: usize) -> usize {
    let bound = u64::try_from(bound).expect("few nodes");
    usize::try_from(((random & 0xffff_ffff) * bound) >> 32).expect("below a small number")
}

/// Turns a counter into a random-looking number: the finaliser of splitmix64.
pub(crate) const fn splitmix64(count: u64) -> u64 {
    let random = count.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let random = (random ^ (random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let random = (random ^ (random >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    random ^ (random >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn replica() -> Candidate {
        Candidate {
            health: LinkHealth::Up,
            is_replica: true,
            in_flight: 0,
            unsent: 0,
            latency: MS,
            min_rtt: MS / 10,
            unresponsive: false,
        }
    }

    fn non_replica() -> Candidate {
        let mut other = replica();
        other.is_replica = false;
        other
    }

    fn with_health(candidate: Candidate, health: LinkHealth) -> Candidate {
        Candidate { health, ..candidate }
    }

    /// Counts how often routing chooses each candidate in many random draws.
    fn pick_counts(candidates: &[Candidate], preference: SelectionPolicy) -> Vec<usize> {
        let mut counts = vec![0; candidates.len()];
        for count in 0..3000 {
            counts[pick_best_node(candidates, preference, splitmix64(count)).unwrap()] += 1;
        }
        counts
    }

    #[test]
    fn write_goes_to_first_live_replica() {
        let busy = Candidate { in_flight: 1, ..replica() };
        let nodes = [with_health(replica(), LinkHealth::Down), busy, replica()];
        assert_eq!(pick_counts(&nodes, SelectionPolicy::First), [0, 3000, 0]);
    }

    #[test]
    fn write_goes_to_second_replica_if_much_faster() {
        let busy = Candidate { in_flight: 9, ..replica() };
        assert_eq!(pick_counts(&[busy, replica()], SelectionPolicy::First), [0, 3000]);
    }

    #[test]
    fn write_that_only_the_first_replica_coordinates_goes_to_it() {
        let busy = Candidate { in_flight: 9, ..replica() };
        assert_eq!(pick_counts(&[busy, replica()], SelectionPolicy::FirstEvenIfBusy), [3000, 0]);
        let [down, untried] =
            [LinkHealth::Down, LinkHealth::Untried].map(|it| with_health(busy, it));
        assert_eq!(
            pick_counts(&[down, untried, replica()], SelectionPolicy::FirstReplica),
            [0, 3000, 0]
        );
    }

    #[test]
    fn reads_avoid_busiest_replica_and_spread_over_others() {
        let busy = |in_flight| Candidate { in_flight, ..replica() };
        let counts = pick_counts(&[busy(3), busy(0), busy(9)], SelectionPolicy::LowestDelay);
        assert_eq!(counts[2], 0);
        assert!(counts[0] > 800 && counts[1] > 1800, "{counts:?}");
    }

    #[test]
    fn reads_spread_evenly_over_equal_replicas() {
        for preference in [SelectionPolicy::LowestDelay, SelectionPolicy::Batched] {
            let counts = pick_counts(&[replica(); 3], preference);
            assert!(counts.iter().all(|count| (900..1100).contains(count)));
        }
    }

    #[test]
    fn get_joins_unsent_batch_unless_full_or_node_is_slow() {
        let batch = |unsent| Candidate { in_flight: unsent, unsent, ..replica() };
        let joins = |one| pick_counts(&[replica(), one], SelectionPolicy::Batched) == [0, 3000];
        assert!(joins(batch(1)) && joins(batch(BATCHED_REQUESTS_MAX - 1)));
        assert!(!joins(batch(BATCHED_REQUESTS_MAX)));
        let mut far = batch(1);
        far.latency = 3 * MS;
        let mut unresponsive = batch(1);
        unresponsive.unresponsive = true;
        let mut no_replica = batch(1);
        no_replica.is_replica = false;
        assert!(!joins(far) && !joins(unresponsive) && !joins(no_replica));
        // All nodes are equally slow.
        let mut slow = [replica(), batch(1)];
        for one in &mut slow {
            one.latency = BATCHING_NODE_LATENCY_MAX + MS;
        }
        assert_eq!(pick_counts(&slow, SelectionPolicy::Batched), [3000, 0]);
    }

    #[test]
    fn expected_delay_combines_latency_and_in_flight_requests() {
        let near = Candidate { in_flight: 3, ..replica() };
        let far = Candidate { latency: 3 * MS, ..replica() };
        // Because of its queue, the near node is expected to take four milliseconds; the far node
        // takes three.
        assert_eq!(pick_counts(&[near, far], SelectionPolicy::LowestDelay), [0, 3000]);
    }

    #[test]
    fn nearest_replica_coordinates_unless_it_responds_much_slower() {
        // Each node's latency includes its wait for a replica in another zone.
        let at = |min_rtt: u32, latency: u32| Candidate {
            min_rtt: min_rtt * MS,
            latency: latency * MS,
            ..replica()
        };
        for preference in
            [SelectionPolicy::First, SelectionPolicy::LowestDelay, SelectionPolicy::Batched]
        {
            let nodes = [at(40, 82), at(40, 0), at(1, 43)];
            assert_eq!(pick_counts(&nodes, preference), [0, 0, 3000]);
            assert_eq!(pick_counts(&[at(1, 900), at(40, 82)], preference), [0, 3000]);
        }
        assert_eq!(pick_counts(&[at(3, 5), at(1, 5)], SelectionPolicy::First), [3000, 0]);
    }

    #[test]
    fn degraded_replica_ranks_below_all_healthy_nodes() {
        let slow = Candidate { latency: 50 * MS, ..replica() };
        let unresponsive = Candidate { unresponsive: true, ..replica() };
        for preference in
            [SelectionPolicy::First, SelectionPolicy::LowestDelay, SelectionPolicy::Batched]
        {
            for degraded in [slow, unresponsive] {
                assert_eq!(pick_counts(&[degraded, replica()], preference), [0, 3000]);
                assert_eq!(pick_counts(&[degraded, non_replica()], preference), [0, 3000]);
                let down = with_health(replica(), LinkHealth::Down);
                assert_eq!(pick_counts(&[degraded, down], preference), [3000, 0]);
            }
            let unknown = with_health(non_replica(), LinkHealth::Untried);
            assert_eq!(pick_counts(&[unresponsive, unknown], preference), [0, 3000]);
        }
    }

    #[test]
    fn jitter_or_uniform_slowness_marks_no_node_degraded() {
        let jittery = Candidate { latency: 9 * MS, ..replica() };
        let counts = pick_counts(&[jittery, replica(), replica()], SelectionPolicy::First);
        assert_eq!(counts, [0, 3000, 0]);
        let slow = Candidate { latency: 300 * MS, ..replica() };
        assert_eq!(pick_counts(&[slow, slow], SelectionPolicy::First), [3000, 0]);
    }

    #[test]
    fn unconnected_replica_ranks_above_connected_non_replica() {
        let nodes = [non_replica(), with_health(replica(), LinkHealth::Untried)];
        assert_eq!(pick_counts(&nodes, SelectionPolicy::First), [0, 3000]);
    }

    #[test]
    fn down_nodes_rank_last_with_replicas_before_others() {
        let nodes = [
            with_health(non_replica(), LinkHealth::Down),
            with_health(replica(), LinkHealth::Down),
            with_health(non_replica(), LinkHealth::Untried),
        ];
        assert_eq!(pick_counts(&nodes, SelectionPolicy::LowestDelay), [0, 0, 3000]);
        assert_eq!(pick_counts(&nodes[..2], SelectionPolicy::LowestDelay), [0, 3000]);
        assert_eq!(pick_best_node(&[], SelectionPolicy::LowestDelay, 7), None);
    }

    /// Simulates a queue at each of three nodes, one of which is ten times slower. Routing only
    /// knows latencies and outstanding requests, and must send few reads to the slow node.
    #[test]
    fn slow_node_gets_few_reads_in_queueing_simulation() {
        let service = [100_u64, 100, 1000];
        let mut free_at = [0_u64; 3];
        let mut pending: [Vec<(u64, u64)>; 3] = Default::default();
        let mut latency = [0_u64; 3];
        let mut counts = [0_u32; 3];
        for (now, count) in (0..).step_by(60).zip(0..20_000) {
            for node in 0..3 {
                let done = pending[node].extract_if(.., |(ends, _)| *ends <= now);
                for (ends, began) in done.collect::<Vec<_>>() {
                    latency[node] = (7 * latency[node] + ends - began) / 8;
                }
            }
            let candidates = [0, 1, 2].map(|node: usize| Candidate {
                in_flight: pending[node].len(),
                latency: Duration::from_micros(latency[node]),
                ..replica()
            });
            let node = pick_best_node(&candidates, SelectionPolicy::LowestDelay, splitmix64(count))
                .unwrap();
            counts[node] += 1;
            free_at[node] = free_at[node].max(now) + service[node];
            pending[node].push((free_at[node], now));
        }
        assert!(counts[2] < 2_000, "{counts:?}");
        assert!(counts[0].abs_diff(counts[1]) < 1_000, "{counts:?}");
    }
}

//! How often members are probed, and how long a probe may take.

use std::time::Duration;

/// Intervals, timeouts and limits of failure detection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The time between two probes. Each probe pings one member.
    pub probe_interval: Duration,
    /// How long to wait for the ack of a direct ping before probing indirectly through other members. Must be
    /// shorter than `probe_interval`.
    pub probe_timeout: Duration,
    /// The number of other members (helpers) that are asked to ping an unresponsive member.
    pub indirect_probes: usize,
    /// How long a suspect has to refute the suspicion, in clusters of up to ten members. In larger
    /// clusters, the time grows with the logarithm of their size.
    pub suspicion_timeout: Duration,
    /// Every n-th probe goes to a member that is down, to notice its return.
    pub probe_down_every: u32,
    /// The upper limit of this node's health score, which rises with signs that the node itself is
    /// slow. Intervals and timeouts are multiplied by the score plus one. Zero disables this scaling.
    pub health_score_max: u32,
    /// The interval at which one range of the membership table is synchronized with another member.
    pub sync_interval: Duration,
    /// The number of hash rings that each give a node two neighbours to probe. At least 1.
    pub neighbour_rings: usize,
}

impl Config {
    /// Timings for nodes on one machine: no network delay, but busy CPUs.
    #[must_use]
    pub const fn for_localhost() -> Self {
        Self {
            probe_interval: Duration::from_millis(250),
            probe_timeout: Duration::from_millis(120),
            indirect_probes: 2,
            suspicion_timeout: Duration::from_millis(1_500),
            probe_down_every: 2,
            health_score_max: 8,
            sync_interval: Duration::from_secs(10),
            neighbour_rings: 4,
        }
    }

    /// Timings for one data centre: round trips take less than a millisecond; process pauses of a
    /// second are not rare.
    #[must_use]
    pub const fn for_lan() -> Self {
        Self {
            probe_interval: Duration::from_millis(500),
            probe_timeout: Duration::from_millis(250),
            indirect_probes: 3,
            suspicion_timeout: Duration::from_secs(3),
            probe_down_every: 2,
            health_score_max: 8,
            sync_interval: Duration::from_secs(20),
            neighbour_rings: 4,
        }
    }

    /// Timings for the simulator: its runs last a minute, so rare events must happen sooner.
    #[must_use]
    pub const fn for_simulator() -> Self {
        Self { sync_interval: Duration::from_secs(5), ..Self::for_lan() }
    }
}

//! The steps of a history, and the families of faults.

use std::fmt;

use quorate_model::versions::NewActorReason;

/// Which last-write-wins timestamp a version gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampChoice {
    /// No timestamps: concurrent writes become siblings.
    None,
    /// The time when the request was first sent, which is the same at every coordinator.
    RequestTime,
    /// The time of execution, which lets a late retry win over writes that have replaced it.
    ExecutionTime,
}

/// Which faults a search tries, and how deep it goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultFamily {
    /// The name of this combination of faults, for reports.
    pub name: &'static str,
    /// The fallback accepts writes, delivers its copy to a primary, and drops it.
    pub hand_off: bool,
    /// How many times in one history a primary replica may lose its record of the key, while it keeps its
    /// node identity.
    pub losses: u8,
    /// Number of power cuts. If there are any, a write may leave its coordinator before it is on
    /// disk there.
    pub power_cuts: u8,
    /// Whether requests are retried at any node.
    pub retries: bool,
    /// Which last-write-wins timestamp a version gets.
    pub timestamps: TimestampChoice,
    /// The most writes in one history.
    pub writes: u8,
    /// Subtracted from the requested depth, so that families with many states do not dominate the running
    /// time.
    pub depth_reduction: usize,
}

impl FaultFamily {
    const NONE: Self = Self {
        name: "none",
        hand_off: false,
        losses: 0,
        power_cuts: 0,
        retries: false,
        timestamps: TimestampChoice::None,
        writes: 4,
        depth_reduction: 1,
    };
    /// The search in which a fallback node hands its copy over to a primary replica, and then deletes it.
    pub const HAND_OFF: Self =
        Self { name: "hand-off and drop", hand_off: true, depth_reduction: 2, ..Self::NONE };
    /// The search in which one node loses its record of the key.
    pub const LOSS: Self =
        Self { name: "key lost at a node", losses: 1, depth_reduction: 0, ..Self::NONE };
    /// The search with one power cut, which may strike after a write was sent but before it was synced.
    pub const POWER_CUT: Self =
        Self { name: "power cut between send and fsync", power_cuts: 1, ..Self::NONE };
    /// All faults together.
    pub const ALL: Self = Self {
        name: "all faults",
        hand_off: true,
        losses: 1,
        power_cuts: 1,
        depth_reduction: 3,
        ..Self::NONE
    };
    /// Retried requests. No replica loses the key here: a replica that alone knew the operation ids
    /// of replaced writes, and lost them, would apply a late retry again.
    pub const RETRIES: Self = Self {
        name: "requests repeated elsewhere",
        hand_off: true,
        retries: true,
        depth_reduction: 2,
        writes: 3,
        ..Self::NONE
    };
    /// Retried requests with last-write-wins.
    pub const LWW_RETRIES: Self = Self {
        name: "requests repeated elsewhere, last write wins",
        timestamps: TimestampChoice::RequestTime,
        ..Self::RETRIES
    };
    /// The combinations of faults that test the rules which keep dots unique.
    pub const FAMILIES: [Self; 4] = [Self::HAND_OFF, Self::LOSS, Self::POWER_CUT, Self::ALL];

    /// Returns the combination of faults under which a write is lost if this rule for unique dots is left
    /// out.
    #[must_use]
    pub const fn requiring_rule(rule: NewActorReason) -> Self {
        match rule {
            NewActorReason::Restart => Self::POWER_CUT,
            NewActorReason::Absent => Self::HAND_OFF,
            NewActorReason::LostWrites | NewActorReason::ReceivedOwnDot => Self::LOSS,
        }
    }
}

/// The parameters of one search.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchParams<'a> {
    pub(super) faults: FaultFamily,
    pub(super) rules_off: &'a [NewActorReason],
}

/// One step of a history. Nodes 0 to 2 are primaries, 3 is the fallback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are node, client and write numbers")]
pub enum ModelStep {
    /// A client writes without a context. The coordinator syncs immediately.
    BlindPut { node: u8 },
    /// A client writes with the context that it read last. The coordinator syncs immediately.
    Put { client: u8, node: u8 },
    /// A client writes without a context. The write is not yet on the coordinator's disk.
    BlindPutUnsynced { node: u8 },
    /// A client writes with the context that it read last. The write is not yet on the coordinator's disk.
    PutUnsynced { client: u8, node: u8 },
    /// A client retries a write.
    Retry { write: u8, node: u8 },
    /// A client reads one node.
    Get { client: u8, node: u8 },
    /// A client takes its causal context from a write response. That context covers all of the coordinator's
    /// versions, including unsynced ones.
    TakeWriteContext { client: u8, node: u8 },
    /// A node sends its state to another, which merges it and syncs.
    Replicate { from: u8, to: u8 },
    /// The fallback's state is merged by a primary, then dropped by the fallback.
    HandOff { to: u8 },
    /// A node syncs everything to its disk.
    Sync { node: u8 },
    /// A node restarts and loses what was not on its disk.
    PowerCut { node: u8 },
    /// A node loses the key, but keeps its identity.
    LoseKey { node: u8 },
}

impl fmt::Display for ModelStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn name(node: u8) -> char {
            ['A', 'B', 'C', 'F'][usize::from(node)]
        }
        match *self {
            Self::BlindPut { node } => write!(f, "put at {}", name(node)),
            Self::Put { client, node } => {
                write!(f, "c{client} puts with context at {}", name(node))
            }
            Self::BlindPutUnsynced { node } => write!(f, "put at {}, unsynced", name(node)),
            Self::PutUnsynced { client, node } => {
                write!(f, "c{client} puts with context at {}, unsynced", name(node))
            }
            Self::Retry { write, node } => write!(f, "v{write} repeated at {}", name(node)),
            Self::Get { client, node } => write!(f, "c{client} gets at {}", name(node)),
            Self::TakeWriteContext { client, node } => {
                write!(f, "c{client} gets a write context from {}", name(node))
            }
            Self::Replicate { from, to } => write!(f, "{} -> {}", name(from), name(to)),
            Self::HandOff { to } => write!(f, "F hands off to {} and drops", name(to)),
            Self::Sync { node } => write!(f, "{} syncs", name(node)),
            Self::PowerCut { node } => write!(f, "power cut at {}", name(node)),
            Self::LoseKey { node } => write!(f, "{} loses the key", name(node)),
        }
    }
}

//! Raises this node's write generations, by which tombstone GC rejects old copies of records, and notes
//! whether the node holds records from a previous ring membership. One metadata record stores both.
//!
//! A generation rises in the fence step of a GC round, when another node refuses this node's records
//! as too old, or when a member is suspended for a rebuild. The new generation is in force once it is
//! durable. Then every operation that holds records read earlier reads them again.

use quorate_ring::{ClusterConfig, NodeId, Phase, RingEpoch};
use quorate_wire::QuarantineReason;

use crate::{
    cluster::takes_part,
    effect::outbox::{Raise, Then},
    maintain::lifecycle::directory::Directory,
    runtime::context::Cx,
    storage::{Write, generations::META_GENERATIONS_KEY},
};

impl Directory {
    /// Handles a peer's refusal of our records because its write generation (the fencing token of
    /// tombstone GC) is higher. Adopts that generation if this is safe.
    ///
    /// It is safe if this node knows the cluster configuration that the generation belongs to, and
    /// no tombstone was collected while this node was out of the ring. It is also safe after this
    /// node has lost or quarantined its data directory: GC pauses until the rebuild ends, and all
    /// its present records arrived after the loss.
    pub(crate) fn catch_up(&self, cx: &mut Cx<'_>, slot: u8, generation: u64) {
        let known = generation >> 32 <= cx.cluster.config.epoch.get();
        // Keep the old write generation (the fencing token of tombstone GC) while our records may
        // still be outdated.
        if !self.is_accepted() || cx.replica.is_quarantining() {
            return;
        }
        let concerned = cx.replica.generations.concerns(generation);
        // Tombstones in this key range may have been collected while this node was out of the ring.
        if known && !concerned {
            cx.replica.generations.refuse(slot, generation);
        }
        if !concerned || !known || generation <= cx.replica.generations.of(slot) {
            return;
        }
        store_generation(
            cx,
            Raise {
                slot,
                generation,
                fence: None,
            },
        );
    }

    /// Returns the writes to store together with a configuration that suspends a member, that is,
    /// declares its data lost so that it is rebuilt. Empty for any other configuration.
    ///
    /// That member has also lost its write generations (the fencing tokens of tombstone GC). So
    /// every member raises all its generations to the first one of this epoch, and refuses records
    /// read under earlier configurations. A member whose own records may be outdated does not raise
    /// them. The suspended member quarantines the records that it has merged since its data loss.
    pub(crate) fn given_up(&mut self, cx: &mut Cx<'_>, after: &ClusterConfig) -> Vec<Write> {
        let mut writes = Vec::new();
        let own = gives_up(&cx.cluster.config, after, Some(cx.cluster.me));
        let sure = self.is_accepted() && !cx.replica.generations.is_away();
        if own || (sure && gives_up(&cx.cluster.config, after, None)) {
            let record = cx.replica.generations.plan_all(after.epoch);
            writes.push(Write::meta(META_GENERATIONS_KEY, record));
            self.raising = Some(after.epoch);
        }
        if own {
            writes.extend(self.begin_quarantine(cx, QuarantineReason::Early));
        }
        writes
    }

    /// Applies a stored configuration that declares a member's data lost; see [`given_up`](Self::given_up).
    /// Raises the write generations (the fencing tokens of tombstone GC), and lets that member quarantine its
    /// records. Returns the key-space slots whose generation rose.
    pub(crate) fn gave_up(
        &mut self,
        cx: &mut Cx<'_>,
        before: &ClusterConfig,
        after: &ClusterConfig,
    ) -> Vec<u8> {
        if gives_up(before, after, Some(cx.cluster.me)) {
            self.quarantine.is_written();
        }
        if gives_up(before, after, None)
            && let Some(epoch) = self.raising.take()
        {
            return cx.replica.generations.raise_all(epoch);
        }
        Vec::new()
    }
}

/// Stores a higher write generation (the fencing token of tombstone GC) for one slot (1/256) of the
/// key space.
pub(crate) fn store_generation(cx: &mut Cx<'_>, raise: Raise) {
    let generations = &mut cx.replica.generations;
    let record = generations.plan(raise.slot, raise.generation);
    let write = Write::meta(META_GENERATIONS_KEY, record);
    cx.out.persist(vec![write], Then::Raised(raise));
}

/// Puts a stored write generation (the fencing token of tombstone GC) into force: records read
/// under older ones are refused from now on. Returns true if the generation rose.
pub(crate) fn generation_stored(cx: &mut Cx<'_>, raise: Raise) -> bool {
    let generations = &mut cx.replica.generations;
    generations.raise(raise.slot, raise.generation)
}

/// Returns the write that records that this node leaves the ring, if the configuration `after`
/// removes it. From then on, tombstones may be collected without this node.
pub(crate) fn leaving(cx: &mut Cx<'_>, after: &ClusterConfig) -> Option<Write> {
    let me = cx.cluster.me;
    // A configuration that is still being stored will be in force before this one.
    let before = cx.out.adopting().unwrap_or(&cx.cluster.config);
    // This node has missed the end of a ring change, and was out of the ring when the next one began.
    let missed = after.phase == Phase::Moving
        && before.epoch < after.base
        && after
            .old
            .as_ref()
            .is_some_and(|old| old.member(me).is_none());
    let leaves = takes_part(before, me) && (missed || !takes_part(after, me));
    let since = RingEpoch::new(before.epoch.get() + 1);
    leaves.then(|| {
        cx.replica.generations.leave(since);
        Write::meta(META_GENERATIONS_KEY, cx.replica.generations.to_bytes())
    })
}

/// Records on disk that this node no longer holds records from its previous ring membership.
pub(crate) fn come_back(cx: &mut Cx<'_>) {
    cx.replica.fallback_shares.clear();
    let generations = &mut cx.replica.generations;
    let left = generations.left_at();
    generations.come_back();
    let write = Write::meta(META_GENERATIONS_KEY, generations.to_bytes());
    cx.out.persist(vec![write], Then::CameBack(left));
}

/// Marks this node again as holding records from its previous ring membership, because the disk was
/// too full for [`come_back`] to clear that mark. The next progress report retries. If the mark
/// stayed on disk, a node that rejoins the ring would quarantine its new records after a restart.
pub(crate) fn not_come_back(cx: &mut Cx<'_>, left: RingEpoch) {
    if !takes_part(&cx.cluster.config, cx.cluster.me) {
        cx.replica.generations.leave(left);
    }
}

/// True if the configuration `after` newly suspends `node` (any member, if `None`), that is,
/// declares its data lost. If this node has missed configurations, every suspension counts as new,
/// because the member may have been rebuilt and suspended again meanwhile.
fn gives_up(before: &ClusterConfig, after: &ClusterConfig, node: Option<NodeId>) -> bool {
    let has_missed_some = before.epoch < after.base;
    let mut voters = after.voters.iter().map(|voter| voter.node);
    voters.any(|voter| {
        let meant = node.is_none_or(|node| node == voter);
        meant && after.suspends(voter) && (has_missed_some || !before.suspends(voter))
    })
}

//! Changes the write generations of this node, and notes whether it holds records from a previous
//! membership. Both are stored in one record.
//!
//! A generation rises because a GC round fences it, because another node refuses the records of
//! this one as too old, or because a member is suspended. It is in force once it is durable. Then
//! every operation that holds older states reads them again.

use quorate_ring::{ClusterConfig, NodeId, Phase, RingEpoch};
use quorate_wire::QuarantineReason;

use crate::{
    cluster::takes_part,
    lifecycle::directory::Directory,
    runtime::{
        context::Cx,
        outbox::{Raise, Then},
    },
    storage::{Write, generations::META_GENERATIONS_KEY},
};

impl Directory {
    /// Handles the report of another node that refuses our records, because its write generation is
    /// higher.
    ///
    /// This node may adopt that generation if it knows the configuration under which it was agreed
    /// on, and if no tombstone was collected since it left the ring: then none was collected without its
    /// vote. The same holds after it has lost or quarantined its directory. It voted in an earlier
    /// incarnation, no tombstone is collected until it has been rebuilt, and it received its
    /// present records since.
    pub(crate) fn catch_up(&self, cx: &mut Cx<'_>, slot: u8, generation: u64) {
        let known = generation >> 32 <= cx.cluster.config.epoch.get();
        // A directory that may still turn out to be outdated must not adopt it.
        if !self.is_accepted() || cx.replica.is_quarantining() {
            return;
        }
        let concerned = cx.replica.generations.concerns(generation);
        // Tombstones of this slot may have been collected while this node was out of the ring.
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

    /// Returns the writes to store together with a configuration that suspends a member for a
    /// rebuild. Empty for any other configuration.
    ///
    /// The suspended member no longer knows which write generations it has agreed to. So every
    /// member raises all its generations to the first one of this epoch, and refuses records that
    /// were read under earlier configurations. A member whose own records may be outdated does not
    /// raise them. The suspended member quarantines what it has merged since.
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

    /// The writes from [`given_up`](Self::given_up) are on disk: raises the write generations, and
    /// lets the suspended member move its records into quarantine. Returns the slots that rose.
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

/// Stores a higher generation for a slot.
pub(crate) fn store_generation(cx: &mut Cx<'_>, raise: Raise) {
    let generations = &mut cx.replica.generations;
    let record = generations.plan(raise.slot, raise.generation);
    let write = Write::meta(META_GENERATIONS_KEY, record);
    cx.out.persist(vec![write], Then::Raised(raise));
}

/// Puts a stored write generation into force: records read under older ones are refused from now
/// on. Returns true if the generation rose.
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
    // This node has missed the end of a change, and was out of the ring when the next one began.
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

/// Stores that this node holds no records from its previous membership any more.
pub(crate) fn come_back(cx: &mut Cx<'_>) {
    let generations = &mut cx.replica.generations;
    let left = generations.left_at();
    generations.come_back();
    let write = Write::meta(META_GENERATIONS_KEY, generations.to_bytes());
    cx.out.persist(vec![write], Then::CameBack(left));
}

/// Undoes [`come_back`] after the full disk has refused its write, so that the next progress report
/// tries again. With the old state on disk, a node that rejoins the ring would quarantine its new
/// records after a restart.
pub(crate) fn not_come_back(cx: &mut Cx<'_>, left: RingEpoch) {
    if !takes_part(&cx.cluster.config, cx.cluster.me) {
        cx.replica.generations.leave(left);
    }
}

/// True if a configuration suspends `node`, or any member if `node` is none. The member may have been
/// suspended before, and rebuilt in a configuration that this node has missed.
fn gives_up(before: &ClusterConfig, after: &ClusterConfig, node: Option<NodeId>) -> bool {
    let has_missed_some = before.epoch < after.base;
    let mut voters = after.voters.iter().map(|voter| voter.node);
    voters.any(|voter| {
        let meant = node.is_none_or(|node| node == voter);
        meant && after.suspends(voter) && (has_missed_some || !before.suspends(voter))
    })
}

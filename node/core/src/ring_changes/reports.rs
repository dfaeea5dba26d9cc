//! Exchanges progress reports between the members, and keeps those of the current epoch.
//!
//! Members report to their neighbours, and to nodes that poll them (`polling`). A report carries its sender's
//! epoch, so a node that has missed a configuration soon notices.
//!
//! Not decided here: what this node reports (`rebalance`), and what follows from the reports.

pub(crate) mod polling;

use std::{collections::BTreeSet, time::Duration};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::storage::data_dir_identity::member_incarnations::IncarnationTable;
use quorate_ring::{ClusterConfig, MemberId, NodeUuid, Phase};
use quorate_runtime::{
    cluster::{Cluster, is_ring_member},
    context::Cx,
    message::{
        RpcId,
        ring_change::{RingChangeProgress, RingMessage},
    },
};

use crate::{agreement::LiveVoterCount, ring_changes::transfer::plan};

/// How often members report their progress to each other during a change.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How often one peer, in turn, gets this node's progress report while no ring change runs.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the end of this node's cleanup is reported to all neighbours, since a single report may be lost.
const CLEANUP_DONE_ANNOUNCE_TIME: Duration = Duration::from_secs(1);

/// What the other nodes have reported, and when this node reports next.
#[derive(Debug)]
pub(crate) struct ProgressReports {
    latest: LiteMap<MemberId, RingChangeProgress>,
    /// The members for which the current or last ring change waits.
    participants: BTreeSet<MemberId>,
    /// Whether this node's last report said that it holds no records of other owners.
    reported_clean: bool,
    /// Until when progress reports go to all neighbours, because `reported_clean` has changed.
    broadcast_until: Instant,
    next_report: Instant,
    /// The index of the peer that gets the next progress report while the ring is stable.
    next_peer: usize,
}

impl ProgressReports {
    pub(crate) fn new(cluster: &Cluster, is_clean: bool) -> Self {
        Self {
            latest: LiteMap::new(),
            participants: participants(cluster),
            reported_clean: is_clean,
            broadcast_until: cluster.now.mono,
            next_report: cluster.now.mono,
            next_peer: 0,
        }
    }

    /// Forgets the reports of the previous epoch.
    pub(crate) fn on_config_adopted(&mut self, cx: &Cx<'_>, is_clean: bool) {
        let config = &cx.cluster.config;
        self.latest.clear();
        self.participants = participants(cx.cluster);
        // Members discard all reports at a new epoch, so broadcast the cleanup state after a ring change.
        self.reported_clean = is_clean && config.old_ring.is_none();
        self.report_soon(cx.now.mono);
    }

    /// Returns when this node next reports its progress.
    pub(crate) const fn next_report_at(&self) -> Instant {
        self.next_report
    }

    /// Reports this node's progress to the other members soon.
    pub(crate) const fn report_soon(&mut self, now: Instant) {
        self.next_report = now;
    }

    /// Sends the periodic report. `is_clean` says whether the cleanup has ended.
    pub(crate) fn send(&mut self, cx: &mut Cx<'_>, progress: &RingChangeProgress, is_clean: bool) {
        if self.reported_clean != progress.is_cleaned_up {
            self.reported_clean = progress.is_cleaned_up;
            self.broadcast_until = cx.now.mono + CLEANUP_DONE_ANNOUNCE_TIME;
        }
        let busy = cx.cluster.config.phase != Phase::Stable
            || !is_clean
            || cx.now.mono < self.broadcast_until;
        self.next_report = cx.now.mono + if busy { REPORT_INTERVAL } else { IDLE_INTERVAL };
        let mut peers = self.choose_recipients(cx, busy);
        // Peers that do not know this node's new address can learn it only from this node.
        peers.extend(cx.cluster.addresses.peers_unaware_of_address());
        peers.sort_unstable();
        peers.dedup();
        for node in &peers {
            cx.send_ring_message(*node, RpcId(0), RingMessage::ProgressReport(*progress));
        }
        cx.cluster.send_member_list(cx.out, &peers);
    }

    /// Returns the recipients of this node's next report. `busy` is true while its progress is changing.
    fn choose_recipients(&mut self, cx: &Cx<'_>, busy: bool) -> Vec<MemberId> {
        let cluster = cx.cluster;
        let mut peers = cluster.all_peers();
        // A node outside the ring reports to all peers: tombstone GC waits until all know that it is empty.
        let outside = !is_ring_member(&cluster.config, cluster.me);
        peers.retain(|node| outside || cluster.gossip.is_neighbour(*node));
        if peers.is_empty() || ((busy || outside) && !cluster.is_too_large_for_all_to_all()) {
            return peers;
        }
        // Report to one peer at a time, in rotation; in a large cluster, nodes that need more reports poll.
        // Reports never stop, because a peer ignores them until it has learned of this node.
        self.next_peer = (self.next_peer + 1) % peers.len();
        let next = peers.swap_remove(self.next_peer);
        let is_broadcasting = cx.now.mono < self.broadcast_until;
        peers.retain(|node| {
            // A peer replies to the first report that it accepts, so repeat until its report arrives.
            outside
                && cluster.can_reach(*node)
                && (is_broadcasting || !self.latest.contains_key(node))
        });
        peers.push(next);
        peers
    }

    /// Records a peer's report. Returns true if it is the first from that peer.
    pub(crate) fn record_peer_report(
        &mut self,
        cx: &Cx<'_>,
        from: MemberId,
        progress: &RingChangeProgress,
    ) -> bool {
        assert_eq!(
            progress.epoch,
            cx.cluster.config.epoch.get(),
            "only reports of the current epoch advance a ring change"
        );
        self.latest.insert(from, *progress).is_none()
    }

    /// Returns a peer's latest report in this epoch.
    pub(crate) fn latest_report_from(&self, node: MemberId) -> Option<&RingChangeProgress> {
        self.latest.get(&node)
    }

    /// Returns all reports of this epoch, together with this node's `own`.
    pub(crate) fn reports_including_own(
        &self,
        me: MemberId,
        own: &RingChangeProgress,
    ) -> LiteMap<MemberId, RingChangeProgress> {
        let mut all = self.latest.clone();
        all.insert(me, *own);
        all
    }

    pub(crate) const fn participants(&self) -> &BTreeSet<MemberId> {
        &self.participants
    }

    /// The uuid of the data directory that a member last reported or announced; zero if unknown.
    pub(crate) fn directory_uuid_of(
        &self,
        cx: &Cx<'_>,
        announced: &IncarnationTable,
        node: MemberId,
    ) -> NodeUuid {
        if node == cx.cluster.me {
            return cx.replica.data_dir_identity().uuid;
        }
        let reported = self.latest_report_from(node).map(|report| NodeUuid::new(report.uuid));
        let known = reported.or_else(|| announced.latest_data_dir_uuid(node));
        known.unwrap_or(NodeUuid::ANY)
    }

    /// The number of a configuration's voters that are up and may vote, and of all its voters.
    pub(crate) fn voters_up(
        &self,
        cx: &Cx<'_>,
        announced: &IncarnationTable,
        config: &ClusterConfig,
    ) -> LiveVoterCount {
        let up = config.voters.iter().filter(|voter| {
            let uuid = match self.directory_uuid_of(cx, announced, voter.node) {
                NodeUuid::ANY => voter.uuid,
                known => known,
            };
            let votes =
                voter.uuid != NodeUuid::NONE && config.may_vote_on_next_config(voter.node, uuid);
            cx.cluster.is_up(voter.node) && votes
        });
        LiveVoterCount { up: up.count(), all: config.voters.len() }
    }
}

/// Returns the participants of the current or last ring change, without the dead. Before the first change,
/// returns all members.
fn participants(cluster: &Cluster) -> BTreeSet<MemberId> {
    let config = &cluster.config;
    let Some(old) = &config.old_ring else {
        return config.members_of_either_ring().into_iter().collect();
    };
    let mut nodes =
        plan::ring_change_participants(old, &config.ring, &cluster.catalogue.distinct_placements());
    nodes.retain(|node| !config.dead.contains(node));
    nodes
}

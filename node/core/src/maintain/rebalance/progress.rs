//! Decides when a ring change takes its next step.
//!
//! Members report their progress to their neighbours, and to those who poll them. A member that sees all
//! participants complete a step proposes the next one; the first voter that is up goes first.
//!
//! Not decided here: how a step is agreed on (`voting`), and how data moves (`moving`).

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, NodeId, NodeUuid, Phase, Ring, Voter};
use xxhash_rust::xxh3::xxh3_64;

use super::floors::raise_version_floors;
use crate::{
    cluster::{Cluster, is_ring_member},
    effect::outbox::{Continuation, Outbox},
    maintain::{
        lifecycle::{directory::Directory, gc_epochs},
        rebalance::{change::RingChange, cleanup::Cleanup, voting},
        transfer::plan::Reason,
    },
    message::{
        RpcId,
        ring::{Progress, RingMessage},
    },
    model::gate::{STALL_REPORTS, TRANSFER_STALLS},
    replica::Replica,
    runtime::{context::Cx, governor::Governor, operation::Operations},
    serve::admin::maintenance::share,
};

/// How often members report their progress to each other during a change.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How often one peer, in turn, gets this node's progress report while no ring change runs.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The id of a report that asks for one in return.
const POLL: RpcId = RpcId(1);
/// How long all neighbours hear that this node has become clean. A single report may be lost.
const BROADCAST_TIME: Duration = Duration::from_secs(1);

impl RingChange {
    /// Returns the next timeout of the cleanup, the current proposal or the progress report.
    pub(crate) fn next_timeout(&self) -> Instant {
        let next_timeout = self.cleanup.as_ref().and_then(Cleanup::next_timeout);
        let next_timeout = next_timeout.into_iter().chain(self.next_voting_timeout());
        let next_timeout = next_timeout.chain(self.polling.next_timeout());
        next_timeout.fold(self.next_report, Instant::min)
    }

    /// Runs the timers of voting, registration, quarantine and progress reports that are due.
    pub(crate) fn on_timeout(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
    ) {
        self.on_voting_timeout(cx, operations, directory);
        directory.on_quarantine_timeout(cx);
        if directory.announce_if_due(cx) {
            self.drive_rebuild(cx, operations, directory);
            directory.schedule_recheck(cx);
        }
        if self.next_report <= cx.now.mono {
            self.transfers.update_stalls(cx.cluster, operations);
            self.send_due_reports(cx);
            self.cancel_abandoned_load(cx, directory);
        }
        self.start_due_work(cx, operations, directory);
    }

    /// Starts the transfers, the cleanup, the rebuild or the next step of a ring change, wherever
    /// their conditions hold.
    pub(crate) fn start_due_work(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
    ) {
        self.serve_ready_requests(cx, operations, directory);
        directory.quarantine_on_rejoin(cx);
        if cx.replica.is_quarantining() {
            return;
        }
        self.drive_cleanup(cx, operations);
        self.clear_away_if_empty(cx);
        self.propose_next_phase(cx, directory);
        self.drive_transfers(cx, operations, directory);
    }

    /// Returns this node's progress in the current ring change, as reported to the members.
    pub(crate) fn own_progress(
        &self,
        cluster: &Cluster,
        replica: &Replica,
        out: &Outbox,
        governor: &Governor,
    ) -> Progress {
        let outside = !is_ring_member(&cluster.config, cluster.me);
        // A node outside the ring reports that it holds no data only once it has delivered its
        // hints, and has recorded on disk that it is empty.
        let coming = |then: &Continuation| matches!(then, Continuation::AwayCleared(_));
        let is_away = replica.gc_epochs.has_left_ring() || out.is_writing(coming);
        let waits = outside && (is_away || replica.holds_hint_in(&(0..=u64::MAX)));
        let pulled = self.transfers.progress(Reason::RingChange);
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let reports_stalls = STALL_REPORTS.is_open(cluster.version());
        Progress {
            epoch: cluster.config.epoch.get(),
            uuid: replica.identity().uuid.get(),
            staged: xxh3_64(&self.staged.to_bytes()),
            done: count(pulled.done),
            total: count(pulled.total),
            bytes: pulled.bytes,
            disk_bytes: cluster.host_status.disk_bytes,
            disk_free: cluster.host_status.disk_free,
            clean: self.is_clean() && !waits,
            draining: cluster.is_draining(),
            job: self
                .transfer_progress(Reason::RingChange, cluster.now.mono)
                .or_else(|| self.cleanup_progress(cluster.now.mono)),
            share: governor.transfer_share,
            obstacle: cluster.obstacle(cluster.me).filter(|_| reports_stalls),
            unreachable_source: self
                .transfers
                .unreachable_source(cluster)
                .filter(|_| reports_stalls),
            stall: self
                .transfers
                .stall(Reason::RingChange, cluster.now.mono)
                .filter(|_| TRANSFER_STALLS.is_open(cluster.version())),
        }
    }

    /// The progress of each member, this node included, as far as reported in this epoch.
    pub(crate) fn member_progress(&self, cx: &Cx<'_>) -> LiteMap<NodeId, Progress> {
        let mut all = self.reports.clone();
        all.insert(
            cx.cluster.me,
            self.own_progress(cx.cluster, cx.replica, cx.out, cx.governor),
        );
        all
    }

    fn send_due_reports(&mut self, cx: &mut Cx<'_>) {
        let progress = self.own_progress(cx.cluster, cx.replica, cx.out, cx.governor);
        if self.reported_clean != progress.clean {
            self.reported_clean = progress.clean;
            self.broadcast_until = cx.now.mono + BROADCAST_TIME;
        }
        let busy = cx.cluster.config.phase != Phase::Stable
            || !self.is_clean()
            || cx.now.mono < self.broadcast_until;
        self.next_report = cx.now.mono + if busy { REPORT_INTERVAL } else { IDLE_INTERVAL };
        let mut peers = self.choose_recipients(cx, busy);
        // Peers that do not know this node's new address can learn it only from this node.
        peers.extend(cx.cluster.addresses.peers_to_notify());
        peers.sort_unstable();
        peers.dedup();
        for node in &peers {
            cx.send_ring_message(*node, RpcId(0), RingMessage::Beat(progress));
        }
        cx.cluster.send_members(cx.out, &peers);
        for node in self.take_due_polls(cx) {
            cx.send_ring_message(node, POLL, RingMessage::Beat(progress));
        }
    }

    /// Returns the peers that get this node's next report. `busy` says whether that is changing.
    fn choose_recipients(&mut self, cx: &Cx<'_>, busy: bool) -> Vec<NodeId> {
        let cluster = cx.cluster;
        let mut peers = cluster.all_peers();
        // A node outside the ring reports to all peers: tombstone GC waits until all know that it is empty.
        let outside = !is_ring_member(&cluster.config, cluster.me);
        peers.retain(|node| outside || cluster.gossip.is_neighbour(*node));
        if peers.is_empty() || ((busy || outside) && !cluster.is_large()) {
            return peers;
        }
        // Report to one peer at a time, in rotation; in a large cluster, whoever needs more polls for it.
        // Reports never stop, because a peer ignores them until it has heard of this node.
        self.next_peer = (self.next_peer + 1) % peers.len();
        let next = peers.swap_remove(self.next_peer);
        let has_news = cx.now.mono < self.broadcast_until;
        peers.retain(|node| {
            // A peer answers the first report that it takes.
            outside && cluster.reaches(*node) && (has_news || !self.reports.contains_key(node))
        });
        peers.push(next);
        peers
    }

    /// Sends this node's ring change progress to a peer that may not have it yet.
    pub(crate) fn send_progress(&mut self, cx: &mut Cx<'_>, node: NodeId) {
        let progress = self.own_progress(cx.cluster, cx.replica, cx.out, cx.governor);
        cx.send_ring_message(node, RpcId(0), RingMessage::Beat(progress));
    }

    /// Reports this node's progress to all others at once.
    pub(crate) fn broadcast_progress(&mut self, cx: &mut Cx<'_>) {
        let progress = self.own_progress(cx.cluster, cx.replica, cx.out, cx.governor);
        let mut peers = cx.cluster.config.concerned();
        peers.extend(cx.cluster.pending_members.keys().copied());
        peers.retain(|node| *node != cx.cluster.me);
        for node in peers {
            cx.send_ring_message(node, RpcId(0), RingMessage::Beat(progress));
        }
    }

    pub(crate) fn handle_progress(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        from: NodeId,
        progress: Progress,
    ) {
        if progress.share > cx.governor.transfer_share {
            share::adopt(cx, progress.share, Continuation::Nothing);
        }
        let ours = cx.cluster.config.epoch.get();
        if progress.epoch < ours {
            return cx.send_config(from);
        }
        if ours < progress.epoch {
            return cx.send_ring_message(from, RpcId(0), RingMessage::Want);
        }
        let bytes = self.staged.to_bytes();
        if xxh3_64(&bytes) != progress.staged {
            cx.send_ring_message(from, RpcId(0), RingMessage::Staged(bytes.into()));
        }
        if cx.cluster.is_known_node(from) {
            self.record_nonmember_report(cx, from, progress.clean);
            if self.reports.insert(from, progress).is_none() {
                // The peer may have adopted this configuration only after our last progress report,
                // so report again.
                self.send_progress(cx, from);
            }
        }
        self.start_due_work(cx, operations, directory);
    }

    /// Proposes the next phase of the ring change once every participant has completed the current one.
    fn propose_next_phase(&mut self, cx: &mut Cx<'_>, directory: &mut Directory) {
        let config = std::sync::Arc::clone(&cx.cluster.config);
        if config.phase == Phase::Stable || self.proposing.is_some() {
            return;
        }
        let replaced = self.replaced_directories(cx, &config);
        if replaced.is_empty() && !self.is_step_done(cx, &config) {
            self.ready_since = None;
            return;
        }
        let now = cx.now.mono;
        let since = *self.ready_since.get_or_insert(now);
        if now < since + voting::wait_for_turn(cx) {
            return;
        }
        let uuid = |node| self.directory_uuid_of(cx, directory, node);
        // No member is suspended during a change, so new owners may have copied from an emptied directory.
        let is_lost = |named: &Voter| {
            self.participants.contains(&named.node) && uuid(named.node) != named.uuid
        };
        let mut directories = config.voters.iter().chain(&config.joining_or_leaving);
        let next = if !replaced.is_empty() {
            config.naming(&replaced, config.note.clone())
        } else if config.phase == Phase::Moving {
            config.switched(uuid)
        } else if directories.any(is_lost) {
            raise_version_floors(cx, config.settled(uuid))
        } else {
            config.settled(uuid)
        };
        self.propose_in_background(cx, &next);
    }

    /// Returns the joining members whose data directory was replaced during the ring change.
    ///
    /// The lost directory may have cast a Paxos vote for a write that reached the old owners only after the
    /// new directory had copied their records. So the new directory is recorded in a configuration of its
    /// own, which invalidates all open Paxos rounds and restarts the transfers.
    fn replaced_directories(&self, cx: &Cx<'_>, config: &ClusterConfig) -> Vec<Voter> {
        let all = config.joining_or_leaving.iter();
        let joining = all.filter(|named| {
            config.phase == Phase::Moving && config.directory(named.node).is_none()
        });
        let replaced = |named: &Voter| {
            let uuid = if named.node == cx.cluster.me {
                cx.replica.identity().uuid
            } else {
                NodeUuid::new(self.reports.get(&named.node)?.uuid)
            };
            (uuid != named.uuid).then_some(Voter { uuid, ..*named })
        };
        joining.filter_map(replaced).collect()
    }

    fn is_step_done(&self, cx: &Cx<'_>, config: &ClusterConfig) -> bool {
        let reports = self.member_progress(cx);
        self.participants.iter().all(|node| {
            let Some(report) = reports.get(node) else {
                return false;
            };
            // A member that is being rebuilt must report like any other; the change does not wait
            // for its rebuild.
            let pulled = config.phase != Phase::Moving || report.done == report.total;
            report.epoch == config.epoch.get() && pulled
        })
    }

    /// Records on disk that this node is empty, if it has left the ring and handed over all its records and
    /// hints. It accepts no records outside the ring, so it can later rejoin like a new node.
    pub(crate) fn clear_away_if_empty(&mut self, cx: &mut Cx<'_>) {
        let outside = !is_ring_member(&cx.cluster.config, cx.cluster.me);
        let holds = !self.is_clean() || keeps_hints_outside(cx);
        if outside && cx.replica.gc_epochs.has_left_ring() && !holds {
            gc_epochs::clear_away_mark(cx);
        }
    }

    /// True if `node` is outside the ring, and has reported that it holds no records or hints.
    pub(crate) fn is_departed_and_drained(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        !is_ring_member(&cx.cluster.config, node) && self.empty_outside.contains(&node)
    }

    /// Returns any node outside the ring that has not yet reported that it holds no records or hints.
    pub(crate) fn departed_node_with_data(&self, cx: &Cx<'_>) -> Option<NodeId> {
        let config = &cx.cluster.config;
        let outside = cx.cluster.pending_members.keys().copied();
        // A barred node cannot report, and must not be able to stop tombstone GC by asking to join.
        let outside = outside.filter(|node| !cx.cluster.is_barred(*node));
        let former = config
            .old
            .iter()
            .flat_map(Ring::members)
            .map(|member| member.id);
        let mut outside = outside.chain(former.filter(|node| !config.dead.contains(node)));
        let unclean =
            |node: &NodeId| !is_ring_member(config, *node) && !self.empty_outside.contains(node);
        outside.find(unclean)
    }

    /// Handles the report of a node outside the ring on whether it is empty. An empty node stays
    /// empty: it merges nothing before it rejoins the ring.
    pub(crate) fn record_nonmember_report(&mut self, cx: &mut Cx<'_>, node: NodeId, clean: bool) {
        if is_ring_member(&cx.cluster.config, node) {
            return;
        }
        if clean {
            let empty = &mut self.empty_outside;
            empty.retain(|node| cx.cluster.is_known_node(*node));
            empty.insert(node);
        } else {
            self.empty_outside.remove(&node);
        }
    }
}

/// True if this node is outside the ring and still keeps hints. It has to deliver them first.
fn keeps_hints_outside(cx: &Cx<'_>) -> bool {
    !is_ring_member(&cx.cluster.config, cx.cluster.me) && cx.replica.holds_hint_in(&(0..=u64::MAX))
}

//! Decides whether this process may act for its node: it announces itself, and the members register
//! or reject it.
//!
//! The process is accepted once a majority of the ring's members has registered it. For
//! `registration_wait`, it also waits for every member that is up. Until it is accepted, its copies do not
//! count towards read quorums, it does not vote, and it creates dots under a temporary uuid that is
//! never stored. An isolated process serves reads with R = 1 after `registration_wait`.
//!
//! In a site of three or more members, a majority of the site suffices to serve requests, including strong
//! keys stored only there. A site can thus work alone, even after restarts. Voting on the ring and on GC, and
//! creating dots under the directory's uuid, still require a majority of all members.
//!
//! A zone's nodes may have been restored together. So with three or more zones, creating dots under the
//! directory's uuid also requires a majority of the members in the other zones.
//!
//! The shards of a node are restored together too, so they do not vouch for each other: the majority for
//! creating dots is one among the members on other nodes, and the other majorities must amount to whole
//! nodes.
//!
//! If even one member rejects, the data directory was restored, rolled back or copied. The directory
//! then gets a new uuid, which the cluster configuration does not name, and the node is rebuilt.
//!
//! Not decided here: which directories are rejected (`member_incarnations`), and how a member is rebuilt
//! (`node_rebuild`).

use std::{collections::BTreeSet, time::Duration};

use quorate_model::storage::{
    Write,
    data_dir_identity::{
        Identity,
        member_incarnations::{
            DataDirAnnouncement, DataDirCheckResult, IncarnationTable, KnownIncarnation,
            META_INCARNATIONS_KEY,
        },
    },
};
use quorate_ring::{ClusterConfig, MemberId, NodeUuid, Phase, Shard};
use quorate_runtime::{
    cluster::is_ring_member,
    context::Cx,
    effect::{
        internal_message::InternalEvent, observability_event::Event, outbox::AfterPersistAction,
    },
    local_copies::Registration,
    message::{DataDirAnnounceResponse, Message, RpcId, TrafficClass, ring_change::RingMessage},
};
use quorate_wire::QuarantineReason;
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::recovery::state::{ANNOUNCE_INTERVAL, PeerRegistration, Recovery};

/// How often the process announces itself to members that have not responded.
const RESEND_INTERVAL: Duration = Duration::from_millis(150);
/// Maximum number of entries about other nodes' data directories that one `Announce` message passes on.
const GOSSIPED_ENTRIES_MAX: usize = 64;
/// A large cluster allows one outstanding announcement per `MEMBERS_PER_PENDING_ANNOUNCE`, but at least this
/// many.
const ANNOUNCEMENTS_IN_FLIGHT_FLOOR: usize = 4;
const MEMBERS_PER_PENDING_ANNOUNCE: usize = 25;
/// The member that is first to propose a new cluster must hear from all others, while they need only a
/// majority. It therefore allows this many times as many outstanding announcements.
const FIRST_PROPOSER_ANNOUNCE_FACTOR: usize = 4;
/// From this many zones on, a node's own zone does not vouch for its data directory.
const INDEPENDENT_ZONES_MIN: usize = 3;

/// Returns the members that can vouch for this member's data directory: those on other nodes. Shards that a
/// lower number of shards has taken out of the ring are stopped, and would prevent a majority.
fn witnesses(cx: &Cx<'_>) -> Vec<MemberId> {
    let config = &cx.cluster.config;
    let is_first = |id| config.member(id).is_some_and(|member| member.shard == Shard::FIRST);
    let mut members = config.members_of_either_ring();
    members.retain(|id| !id.shares_node_with(cx.cluster.me));
    members.retain(|id| is_ring_member(config, *id) || is_first(*id));
    members
}

impl PeerRegistration {
    /// True if the members that have confirmed the data directory include one that knows its last registered
    /// state, even if this node's whole zone was rolled back. `others` are its [`witnesses`].
    fn may_allocate_dots(&self, cx: &Cx<'_>, others: &[MemberId]) -> bool {
        let has_majority = |nodes: &[MemberId]| {
            let confirmed = nodes.iter().filter(|node| self.confirmed_by.contains(node));
            nodes.is_empty() || Self::majority_size(nodes.len()) <= confirmed.count()
        };
        let config = &cx.cluster.config;
        let zone_of = |node: &MemberId| {
            let member =
                config.ring.member(*node).or_else(|| config.old_ring.as_ref()?.member(*node));
            member.map(|member| (&member.site, &member.zone))
        };
        has_majority(others) && {
            let own = zone_of(&cx.cluster.me);
            let outside: Vec<MemberId> =
                others.iter().copied().filter(|node| zone_of(node) != own).collect();
            let other_zones: BTreeSet<_> = outside.iter().map(zone_of).collect();
            other_zones.len() + 1 < INDEPENDENT_ZONES_MIN || has_majority(&outside)
        }
    }

    /// Reduces `missing` to the members to contact now. Each announcement costs two handshakes and a disk
    /// write, so when a large cluster starts, announcements are sent only as fast as responses arrive.
    fn limit_announcements_in_flight(
        &mut self,
        cx: &mut Cx<'_>,
        missing: &mut Vec<MemberId>,
        factor: usize,
    ) {
        let now = cx.now.mono;
        self.announced_at.retain(|_, at| now < *at + ANNOUNCE_INTERVAL);
        let awaited = self.announced_at.keys().filter(|node| !self.confirmed_by.contains(node));
        let awaited = awaited.count();
        let cluster = cx.cluster;
        missing.retain(|node| !self.announced_at.contains_key(node));
        missing.shuffle(cx.rng);
        // The neighbours come first, because they know the directory's newest checkpoint.
        missing.sort_by_key(|node| {
            let has_responded = self.confirmed_by.contains(node);
            (!cluster.can_reach(*node), has_responded, !cluster.gossip.is_neighbour(*node))
        });
        let awaited_max = ANNOUNCEMENTS_IN_FLIGHT_FLOOR
            .max(cluster.config.voters.len() / MEMBERS_PER_PENDING_ANNOUNCE);
        missing.truncate((factor * awaited_max).saturating_sub(awaited));
        self.announced_at.extend(missing.iter().map(|node| (*node, now)));
    }
}

impl Recovery {
    /// Decodes the stored table of the members' data directories, by which this node detects their rollbacks.
    pub(crate) fn restore_peer_incarnations(&mut self, incarnation_table: &[u8]) {
        self.registration.incarnation_table = IncarnationTable::from_bytes(incarnation_table);
    }

    /// Announces this node's data directory to the members that have not accepted it yet. Once all have,
    /// announces it to one random neighbour at intervals. Returns false if no announcement is due.
    pub(crate) fn announce_if_due(&mut self, cx: &mut Cx<'_>) -> bool {
        let now = cx.now.mono;
        if now < self.registration.next_announce_at {
            return false;
        }
        self.registration.next_announce_at = now + RESEND_INTERVAL;
        if let Some(identity) = self.registration.unstored_identity.take() {
            self.store_new_identity(cx, *identity);
        }
        self.registration.incarnation_table.retain(|node| cx.cluster.is_known_node(node));
        self.update_registration_state(cx);
        let mut others = Self::other_members(cx);
        let missing = others.iter().filter(|node| {
            !self.registration.confirmed_by.contains(node)
                || self.should_poll_peer_readiness(cx, **node)
        });
        let mut missing: Vec<MemberId> = missing.copied().collect();
        let settled =
            cx.copies().is_registered() && missing.iter().all(|node| !cx.cluster.is_up(*node));
        if settled {
            self.registration.next_announce_at = now + ANNOUNCE_INTERVAL;
            others.retain(|node| cx.cluster.gossip.is_neighbour(*node));
            if !others.is_empty() {
                let one = cx.rng.random_range(0..others.len());
                self.announce_directory(cx, others[one]);
            }
        } else {
            if cx.cluster.is_too_large_for_all_to_all() {
                let forms_cluster = cx.cluster.config.voters[0].node == cx.cluster.me
                    && self.awaits_initial_members(cx.cluster);
                let factor = if forms_cluster { FIRST_PROPOSER_ANNOUNCE_FACTOR } else { 1 };
                self.registration.limit_announcements_in_flight(cx, &mut missing, factor);
            }
            for node in missing {
                self.announce_directory(cx, node);
            }
        }
        self.add_incarnation_if_written(cx);
        true
    }

    /// Schedules the next registration timeout soon, as long as the cluster configuration does not
    /// list the UUID of this node's data directory.
    pub(crate) fn announce_soon_if_not_in_config(&mut self, cx: &Cx<'_>) {
        if cx.copies().must_rebuild() || cx.copies().awaits_naming() {
            self.announce_soon(cx);
        }
    }

    /// Brings the next registration timeout forward.
    pub(crate) fn announce_soon(&mut self, cx: &Cx<'_>) {
        let soon = cx.now.mono + RESEND_INTERVAL;
        self.registration.next_announce_at = self.registration.next_announce_at.min(soon);
    }

    /// Adds a checkpoint (incarnation) to the data directory's history if the directory has been
    /// written to. Members then recognise even a copy that is only a few seconds old as outdated.
    fn add_incarnation_if_written(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let written = cx.replica.store_write_count();
        let registration = &mut self.registration;
        if now < registration.incarnation_due || !cx.copies().is_registered_in_site() {
            return;
        }
        registration.incarnation_due = now + ANNOUNCE_INTERVAL;
        if registration.last_write_count != written {
            registration.last_write_count = written;
            let nonce = cx.rng.random();
            let identity = cx.replica.start_next_incarnation(nonce);
            cx.out.persist_node_state(
                vec![identity.to_store_write()],
                AfterPersistAction::Identity(identity),
            );
        }
    }

    /// All other members of the ring, including those that are joining or leaving it.
    fn other_members(cx: &Cx<'_>) -> Vec<MemberId> {
        let mut others = cx.cluster.config.members_of_either_ring();
        others.retain(|node| *node != cx.cluster.me);
        others
    }

    pub(crate) fn announce_directory(&mut self, cx: &mut Cx<'_>, to: MemberId) {
        let registration = &mut self.registration;
        let known =
            registration.incarnation_table.iter_wrapping_after_member(registration.gossip_cursor);
        let entries: Vec<KnownIncarnation> = known.take(GOSSIPED_ENTRIES_MAX).copied().collect();
        // The next announcement repeats this one's last member, whose entries may not all have fitted.
        if let Some(whole) = entries.chunk_by(|a, b| a.node == b.node).nth_back(1) {
            registration.gossip_cursor = whole[0].node;
        }
        let Identity { uuid, boot_count: boot, incarnations, .. } = registration.stored_identity;
        let message = Message::Announce {
            announcement: DataDirAnnouncement { uuid, boot, incarnations },
            abandoned_uuid: registration.previous_uuid,
            peer_incarnations: entries,
        };
        cx.out.send(to, TrafficClass::Control, message);
    }

    /// Checks that a peer's announced data directory is no copy or rollback, and accepts or rejects
    /// it. Responds once the announcement is on disk.
    pub(crate) fn handle_announcement(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        announcement: &DataDirAnnouncement,
        previous_uuid: Option<NodeUuid>,
        entries: &[KnownIncarnation],
    ) {
        let incarnation_table = &mut self.registration.incarnation_table;
        let (verdict, mut has_changed) =
            incarnation_table.check_rollback_or_clone(from, announcement);
        if let Some(previous_uuid) = previous_uuid {
            has_changed |= incarnation_table.mark_cloned(from, previous_uuid);
        }
        let mut own = false;
        for known in entries.iter().take(GOSSIPED_ENTRIES_MAX) {
            if known.node == cx.cluster.me {
                own |= self.is_rolled_back(known);
            } else if cx.cluster.is_known_node(known.node) {
                has_changed |= self.registration.incarnation_table.merge_entry(known);
            }
        }
        let (number, nonce) = announcement.incarnations.newest();
        let response = Message::Announced(DataDirAnnounceResponse {
            uuid: announcement.uuid,
            number,
            nonce,
            verdict,
            epoch: cx.cluster.config.epoch,
            counts_for_reads: cx.copies().is_directory_current(),
        });
        let (version, durable) = &mut self.registration.table_versions;
        *version += u64::from(has_changed);
        if durable < version {
            let version = *version;
            let write: Write = Write::put_meta(
                META_INCARNATIONS_KEY,
                self.registration.incarnation_table.to_bytes(),
            );
            let then = AfterPersistAction::IncarnationTable(version, from, Box::new(response));
            cx.out.persist_node_state(vec![write], then);
        } else {
            cx.out.send(from, TrafficClass::Control, response);
        }
        if own {
            self.on_directory_rejected(
                cx,
                "another member has seen a newer state of this data directory",
            );
        }
    }

    /// Responds to a peer that announced its data directory, now that this `version` of the table of
    /// known data directories is on disk.
    pub(crate) fn on_incarnations_stored(
        &mut self,
        cx: &mut Cx<'_>,
        version: u64,
        to: MemberId,
        response: Message,
    ) {
        let durable = &mut self.registration.table_versions.1;
        *durable = version.max(*durable);
        cx.out.send(to, TrafficClass::Control, response);
    }

    /// True if another member knows a checkpoint (incarnation) of this node's data directory that
    /// the directory does not remember: the directory was rolled back or copied.
    fn is_rolled_back(&self, known: &KnownIncarnation) -> bool {
        let durable = &self.registration.stored_identity;
        known.uuid == durable.uuid
            && (known.cloned
                || durable.incarnations.contains(known.number, known.nonce) == Some(false))
    }

    /// Handles a member's verdict on whether this node's data directory was rolled back or copied.
    pub(crate) fn on_announce_response(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        response: DataDirAnnounceResponse,
    ) {
        let DataDirAnnounceResponse {
            uuid,
            number,
            nonce,
            verdict,
            epoch,
            counts_for_reads: counts,
        } = response;
        let durable = self.registration.stored_identity;
        if uuid != durable.uuid {
            return;
        }
        match durable.incarnations.contains(number, nonce) {
            // The response is about another process with the same uuid.
            Some(false) if durable.incarnations.newest().0 <= number => {
                return self.on_directory_rejected(
                    cx,
                    "another process uses a copy of this data directory",
                );
            }
            Some(false) | None => return,
            Some(true) => {}
        }
        if cx.cluster.config.epoch < epoch {
            cx.send_ring_message(from, RpcId(0), RingMessage::FetchConfig);
        }
        self.registration.newest_epoch = self.registration.newest_epoch.max(epoch);
        match verdict {
            // The rejection refers to an outdated announcement of ours: the member already knew a newer
            // state of our data directory. Ignore it.
            DataDirCheckResult::Rejected if (number, nonce) != durable.incarnations.newest() => {
                return;
            }
            DataDirCheckResult::Rejected => {
                return self.on_directory_rejected(
                    cx,
                    "another member has seen a newer state of this data directory",
                );
            }
            DataDirCheckResult::AcceptedReplacement => self.on_directory_mismatch(cx),
            DataDirCheckResult::Accepted => {}
        }
        self.registration.confirmed_by.insert(from);
        self.record_member_epoch(cx.cluster, from, epoch);
        if counts {
            self.registration.serving_reads.insert(from);
        } else {
            self.registration.serving_reads.remove(&from);
        }
        // The check iterates over all members, so a large cluster defers it to the next announcement round.
        if !cx.cluster.is_too_large_for_all_to_all() {
            self.update_registration_state(cx);
        }
    }

    /// Handles a member's report that this node has had another data directory. If the cluster
    /// configuration lists no directory UUID for this node yet, the current directory may be an
    /// empty replacement, so the node is rebuilt.
    fn on_directory_mismatch(&mut self, cx: &mut Cx<'_>) {
        if cx.copies().awaits_naming() && !cx.replica.data_dir_identity().rebuilding {
            self.set_rebuilding(cx, true);
        }
    }

    /// Decides whether enough members have confirmed that this node's data directory is no copy or rollback.
    pub(crate) fn update_registration_state(&mut self, cx: &mut Cx<'_>) {
        let others = Self::other_members(cx);
        let registration = &self.registration;
        let has_confirmed = |node: &&MemberId| registration.confirmed_by.contains(node);
        // Count only the configuration's Paxos voters: nodes that have left the ring, or failed to
        // join it, may be permanently gone.
        let voters = cx.cluster.config.voters.iter().map(|voter| &voter.node);
        let agree = voters.filter(|node| **node == cx.cluster.me || has_confirmed(node));
        let majority = cx
            .cluster
            .ring
            .shards()
            .is_majority_of_nodes(agree.count(), cx.cluster.config.voters.len());
        let now = cx.now.mono;
        let waited = registration.started_at + cx.limits.registration_wait <= now;
        let up = others.iter().filter(|node| cx.cluster.is_up(**node));
        let all = up.clone().all(|node| registration.confirmed_by.contains(node));
        let current = registration.newest_epoch <= cx.cluster.config.epoch;
        let accepts = cx.copies().is_registered() || (majority && current && (all || waited));
        let in_site = cx
            .cluster
            .has_local_site_majority(|node| node == cx.cluster.me || has_confirmed(&&node));
        // A directory that the configuration does not name may be an empty replacement.
        let accepts_in_site = in_site && cx.copies().is_named() && current && (all || waited);
        let level = if accepts && registration.may_allocate_dots(cx, &witnesses(cx)) {
            Registration::Complete
        } else if accepts {
            Registration::Accepted
        } else if accepts_in_site {
            Registration::AcceptedInSite
        } else {
            Registration::Pending
        };
        if cx.replica.copies_mut().confirm(level) && level == Registration::Complete {
            cx.replica.use_stored_uuid();
        }
        self.settle_copies(cx);
    }

    /// Tells the local copies that the configuration or the directory's identity has changed.
    pub(crate) fn relist_copies(cx: &mut Cx<'_>) {
        let identity = *cx.replica.data_dir_identity();
        cx.replica.copies_mut().relist(&cx.cluster.config, cx.cluster.me, &identity);
    }

    /// Derives the state of the data directory, and releases the work that has waited for it.
    pub(crate) fn settle_copies(&mut self, cx: &mut Cx<'_>) {
        let has_waited = self.registration.started_at + cx.limits.registration_wait <= cx.now.mono;
        if cx.replica.copies_mut().settle(has_waited) {
            self.schedule_redundant_record_purge();
        }
        if cx.copies().may_acknowledge() {
            cx.out.release_delayed_acks();
        }
    }

    /// Handles a member's rejection of this data directory: gives it a new uuid and quarantines its records.
    fn on_directory_rejected(&mut self, cx: &mut Cx<'_>, reason: &'static str) {
        if cx.copies().registration() == Registration::Rejected {
            return;
        }
        let before = *cx.replica.data_dir_identity();
        cx.out.emit_event(Event::DirectoryFenced { uuid: before.uuid, reason });
        let temporary = cx.rng.random();
        let uuid = cx.rng.random();
        // No dot may be created under the old uuid any more, and the new one is not on disk yet.
        cx.replica.use_temporary_uuid(NodeUuid::new(temporary));
        cx.replica.copies_mut().reject();
        let registration = &mut self.registration;
        registration.confirmed_by.clear();
        registration.previous_uuid = Some(before.uuid);
        let identity = before.with_new_uuid(NodeUuid::new(uuid));
        cx.out.emit_urgent_internal_event(InternalEvent::DirectoryRejected);
        self.begin_quarantine(cx, QuarantineReason::RolledBack);
        self.store_new_identity(cx, identity);
        self.settle_copies(cx);
    }

    fn store_new_identity(&self, cx: &mut Cx<'_>, identity: Identity) {
        let mut writes = vec![identity.to_store_write()];
        writes.extend(self.quarantine.quarantine_marker_write());
        cx.out.persist_node_state(writes, AfterPersistAction::Identity(identity));
    }

    /// Starts using the data directory's identity that was just stored, and announces it to the members.
    pub(crate) fn on_identity_stored(&mut self, cx: &mut Cx<'_>, identity: Identity) {
        let has_new_uuid = identity.uuid != self.registration.stored_identity.uuid;
        self.registration.stored_identity = identity;
        if has_new_uuid {
            cx.replica.replace_identity(identity);
            cx.replica.copies_mut().register_again();
            Self::relist_copies(cx);
            self.registration.unstored_identity = None;
            self.registration.started_at = cx.now.mono;
            self.quarantine.on_quarantine_start_stored();
        }
        self.registration.next_announce_at = cx.now.mono;
        // A busy node stores a checkpoint every few seconds, and each announcement costs a write to a disk.
        // So in a large cluster, announce only to the neighbours, which gossip the checkpoint further.
        let mut others = Self::other_members(cx);
        others.retain(|node| has_new_uuid || cx.cluster.should_push_state_changes_to(*node));
        for node in others {
            self.announce_directory(cx, node);
        }
        self.settle_copies(cx);
    }

    /// Handles a failed write of the data directory's identity (disk full). Retries after a pause if
    /// the uuid has changed; other changes can wait.
    pub(crate) fn on_identity_write_disk_full(&mut self, cx: &Cx<'_>, identity: Identity) {
        if identity.uuid != self.registration.stored_identity.uuid
            && cx.copies().registration() == Registration::Rejected
        {
            self.registration.unstored_identity = Some(Box::new(identity));
            self.announce_soon(cx);
        }
    }

    pub(crate) fn set_rebuilding(&mut self, cx: &mut Cx<'_>, rebuilding: bool) {
        if cx.copies().registration() == Registration::Rejected {
            // The data directory's new identity, which says that the node is being rebuilt, is being
            // stored. Do not overwrite it with the old identity.
            return;
        }
        let identity = cx.replica.set_rebuilding(rebuilding);
        Self::relist_copies(cx);
        cx.out.persist_node_state(
            vec![identity.to_store_write()],
            AfterPersistAction::Identity(identity),
        );
        self.settle_copies(cx);
    }

    /// Checks the registration again, because a new cluster configuration may have other members. Once a ring
    /// change has brought records, their quarantined copies may be redundant.
    pub(crate) fn on_config_adopted(&mut self, cx: &mut Cx<'_>, before: &ClusterConfig) {
        if before.phase == Phase::Moving && cx.cluster.config.phase != Phase::Moving {
            self.schedule_redundant_record_purge();
        }
        self.update_registration_state(cx);
        self.announce_soon(cx);
    }
}

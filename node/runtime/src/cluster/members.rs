//! Tracks the nodes outside the ring, and the address of each member.
//!
//! A *pending member* has joined the cluster and is not in the ring. The member that admits a node
//! announces it to all others. If a message is lost, a later progress report repeats it. A pending
//! member also repeats its join request until it is in the ring. `node_admission` determines its rights.
//!
//! A node that starts at another address announces it to each peer until that peer has reached it.
//! A node outside the ring is forgotten after a long time without contact with any node, or when it is down
//! and an operator removes it. Members of the ring leave only by consensus.

use std::{sync::Arc, time::Duration};

use litemap::LiteMap;
use quorate_gossip::MemberState;
use quorate_model::storage::Write;
use quorate_ring::{
    ClusterConfig, MEMBERS_MAX, Member, MemberId, Ring, RingEpoch, Shard, check_address,
};
use quorate_wire::{ErrorBody, ErrorCode, Limit};

use crate::{
    cluster::{
        Cluster,
        address_book::{LastSeen, NodeRemovalRecord},
        has_formed,
        pending_members::{
            JoinResponse, META_MEMBERS_KEY, MemberRecord, PendingMember, records_from_bytes,
            records_to_bytes,
        },
    },
    effect::{
        node_io::{MembersKnownAtStartup, NodeOutput},
        observability_event::Event,
        outbox::{AfterPersistAction, Outbox},
    },
    message::{Message, TrafficClass},
};

/// Checks the address in a join request, if it is new. One that the cluster already uses remains acceptable.
fn check_new_address(requester: &Member) -> Result<(), ErrorBody> {
    check_address(&requester.address).map_err(|error| {
        ErrorBody::new(ErrorCode::InvalidArgument, error.to_string())
            .not_applied()
            .with_advice("Correct `advertise` in the configuration of the joining node")
    })
}

/// Decodes a member list. A corrupt one is reported and skipped, because other nodes send theirs again.
fn decode_members(out: &mut Outbox, bytes: &[u8]) -> Vec<MemberRecord> {
    records_from_bytes(bytes).unwrap_or_else(|| {
        out.emit_event(Event::UnreadableMetadata("a list of members"));
        Vec::new()
    })
}

impl Cluster {
    /// Sets the address of this node, and announces it if other nodes know a different one. Call it
    /// after `add_known_members`, which restores the previously announced address from disk.
    pub fn set_own_address(&mut self, out: &mut Outbox, own: Member) {
        self.addresses.set_own_address(own);
        self.announce_own_address_if_stale(out);
    }

    /// Adds as pending members the nodes outside the ring that the configuration file lists, or
    /// that an earlier process has stored on disk.
    pub fn add_known_members(&mut self, out: &mut Outbox, known: &MembersKnownAtStartup) {
        for member in &known.configured {
            // Skip initial members that have left, although the file still lists them, or tombstone GC would
            // wait for them after each restart. Any that still matter are in the stored list.
            let id = member.id;
            let has_left =
                self.initial_ring.member(id).is_some() && self.config.member(id).is_none();
            if !has_left || id == self.me {
                self.add_pending_member(out, member.clone());
            }
        }
        if let Some(members) = &known.stored {
            self.restore_stored_members(out, members);
        }
    }

    /// Adds a pending member: a node that has joined the cluster, but is not in the ring yet.
    pub fn add_pending_member(&mut self, out: &mut Outbox, member: Member) {
        let last_seen = LastSeen::now(self.now.mono);
        let id = member.id;
        if self.config.member(id).is_some() {
            self.set_bootstrap_peer_address(out, id, &member.address);
            return;
        }
        self.upsert_pending_member(out, PendingMember::new(member, 0, last_seen));
    }

    /// Restores the stored member list. The time of the last contact with its nodes is unknown, so they
    /// expire soon unless a peer reports recent contact.
    pub(crate) fn restore_stored_members(&mut self, out: &mut Outbox, members: &[u8]) {
        let forget_after_s = self.limits.pending_member_ttl.as_secs();
        for mut record in decode_members(out, members) {
            record.last_seen_ago_s =
                record.last_seen_ago_s.max(forget_after_s - forget_after_s / 8);
            self.merge_member_record(out, &record);
        }
    }

    /// Records a join request, and returns the state that the node needs to start. Does not admit the node.
    pub fn on_join_request(
        &mut self,
        out: &mut Outbox,
        member: &Member,
    ) -> Result<JoinResponse, ErrorBody> {
        match self.config.member(member.id) {
            Some(known) => self.handle_member_rejoin(out, &known.clone(), member)?,
            None => self.register_joining_node(out, member)?,
        }
        self.record_removed_node_join_request(member.id);
        Ok(JoinResponse {
            cluster_name: self.name.clone(),
            ring: self.initial_ring.to_bytes().into(),
            config: self.config.to_bytes().into(),
            members: records_to_bytes(&self.member_records(&self.config)),
            report: None,
        })
    }

    fn register_joining_node(
        &mut self,
        out: &mut Outbox,
        member: &Member,
    ) -> Result<(), ErrorBody> {
        // A member's spare shard asks whenever it runs. If it has left the ring, it does not ask to return,
        // and nothing must wait for it once it is stopped.
        let has_left = self.ring.member(member.id_of_shard(Shard::FIRST)).is_some()
            && self.pending_members.get(&member.id).is_some_and(|known| known.has_left);
        if let Some(known) = self.pending_members.get_mut(&member.id)
            && known.member == *member
            && known.has_left == has_left
        {
            known.last_seen = LastSeen::now(self.now.mono);
            return Ok(());
        }
        check_new_address(member)?;
        let known = self.pending_members.get(&member.id);
        let applicant =
            known.is_none_or(|known| known.applicant) || self.config.removed.contains(&member.id);
        if known.is_none() && self.pending_members.len() >= MEMBERS_MAX {
            let message = format!("{MEMBERS_MAX} nodes are already waiting to join the ring");
            return Err(ErrorBody::overloaded(Limit::Members, message));
        }
        let known = known.map_or(0, |known| known.version);
        let version = known.max(self.addresses.address_version(member.id));
        let pending = PendingMember {
            member: member.clone(),
            version: version.saturating_add(1),
            last_seen: LastSeen::now(self.now.mono),
            has_left,
            applicant,
            states_default_weight: false,
        };
        if self.upsert_pending_member(out, pending) {
            self.persist_and_broadcast_members(out);
        }
        Ok(())
    }

    /// Records [`MemberRecord::states_default_weight`] from the join request of a pending member.
    pub fn record_stated_weight(&mut self, out: &mut Outbox, node: MemberId, is_stated: bool) {
        if let Some(pending) = self.pending_members.get_mut(&node)
            && pending.states_default_weight != is_stated
        {
            pending.states_default_weight = is_stated;
            pending.version = pending.version.saturating_add(1);
            self.persist_and_broadcast_members(out);
        }
    }

    /// Handles a ring member's join request, possibly from a new address. Rejects the request if the member
    /// is still up at its old address.
    pub(crate) fn handle_member_rejoin(
        &mut self,
        out: &mut Outbox,
        known: &Member,
        requester: &Member,
    ) -> Result<(), ErrorBody> {
        if known.site != requester.site {
            let message = format!(
                "{} is in site {}, not {}: correct its site setting. To move a node to another \
                 site, remove it from the ring and join it under a new name",
                known.name, known.site, requester.site
            );
            return Err(ErrorBody::new(ErrorCode::Conflict, message));
        }
        let at = self.member_with_current_address(known).address;
        if at == requester.address {
            return Ok(());
        }
        check_new_address(requester)?;
        if known.id == self.me || self.is_confirmed_alive_by_gossip(known.id) {
            let name = &known.name;
            let new_address = &requester.address;
            let message = format!(
                "{name} is up at {at}: stop that process before starting it at {new_address}, or give \
                 this node a name and certificate of its own: quorate init --add HOST"
            );
            return Err(ErrorBody::new(ErrorCode::Conflict, message));
        }
        let version = self.addresses.address_version(known.id).saturating_add(1);
        if self.update_member_address(out, known.id, &requester.address, version) {
            self.persist_and_broadcast_members(out);
        }
        Ok(())
    }

    /// Replaces an address that another process of the member has announced, such as a clone that is gone.
    /// The member cannot do that itself: no message reaches it, so it never learns of the wrong address.
    pub fn override_cloned_node_address(
        &mut self,
        out: &mut Outbox,
        node: MemberId,
        address: &str,
    ) {
        let version = self.addresses.address_version(node);
        if version != 0
            && self.addresses.announced_address(node) != Some(address)
            && self.update_member_address(out, node, address, version.saturating_add(1))
        {
            self.persist_and_broadcast_members(out);
        }
    }

    /// If the cluster knows a wrong address for this node, announces the right address with a
    /// higher version.
    pub(crate) fn announce_own_address_if_stale(&mut self, out: &mut Outbox) {
        let Some(own) = self.addresses.own_announced_member().cloned() else {
            return;
        };
        let version = self.addresses.address_version(own.id);
        if let Some(member) = self.config.member(own.id) {
            if self.member_with_current_address(member).address == own.address {
                return;
            }
            self.addresses.update_address_if_newer(own.id, &own.address, version.saturating_add(1));
        } else if let Some(known) = self.pending_members.get(&own.id) {
            if known.member.address == own.address {
                return;
            }
            let pending = PendingMember {
                version: known.version.max(version).saturating_add(1),
                last_seen: LastSeen::now(self.now.mono),
                has_left: known.has_left,
                applicant: known.applicant,
                states_default_weight: known.states_default_weight,
                member: own,
            };
            self.pending_members.insert(pending.member.id, pending);
        } else {
            return;
        }
        let peers = self.all_peers();
        self.addresses.mark_peers_unaware_of_address(peers);
        self.persist_and_broadcast_members(out);
    }

    /// Records another address of a ring member, unless it is malformed. True if the address book changed.
    pub(crate) fn update_member_address(
        &mut self,
        out: &mut Outbox,
        node: MemberId,
        address: &str,
        version: u64,
    ) -> bool {
        let Some(member) = self.config.member(node).cloned() else {
            return false;
        };
        let before = self.member_with_current_address(&member);
        if check_address(address).is_err()
            || !self.addresses.update_address_if_newer(node, address, version)
        {
            return false;
        }
        let after = self.member_with_current_address(&member);
        if node != self.me && after != before {
            out.emit_event(Event::MemberMoved {
                name: after.name.clone(),
                address: after.address.clone(),
            });
            out.push(NodeOutput::Connect(after));
        }
        true
    }

    /// Sets a provisional address for a member of the cluster's initial ring. It is used until that
    /// member announces its own address.
    pub(crate) fn set_bootstrap_peer_address(
        &mut self,
        out: &mut Outbox,
        node: MemberId,
        address: &str,
    ) {
        let config = Arc::clone(&self.config);
        let listed = config.member(node);
        let moved = listed.is_some_and(|member| member.address != address);
        if moved && !has_formed(&config) && node != self.me {
            self.update_member_address(out, node, address, 0);
        }
    }

    /// True if gossip has evidence that the node has run, and does not consider it down.
    pub fn is_confirmed_alive_by_gossip(&self, node: MemberId) -> bool {
        let row = self.gossip.latest_member_update(node);
        row.is_some_and(|(row, _)| row.state != MemberState::Down && row.incarnation != 0)
    }

    /// Forgets nodes outside the ring that no node has seen for `pending_member_ttl`.
    pub fn expire_pending_members(&mut self, out: &mut Outbox) {
        let now = self.now.mono;
        let after = self.limits.pending_member_ttl;
        self.addresses.expire_removal_records(now, after);
        let all: Vec<MemberId> = self.pending_members.keys().copied().collect();
        let mut expired = Vec::new();
        for node in all {
            let is_alive = self.is_confirmed_alive_by_gossip(node) || node == self.me;
            if let Some(pending) = self.pending_members.get_mut(&node) {
                if is_alive {
                    pending.last_seen = LastSeen::now(now);
                } else if after <= pending.last_seen.elapsed(now) {
                    expired.push(node);
                }
            }
        }
        for node in &expired {
            self.disconnect_and_forget(out, *node);
        }
        if !expired.is_empty() {
            self.persist_member_list(out);
        }
    }

    /// Disconnects from a node and forgets it. If it restarts, the lack of contact makes it request to join.
    fn disconnect_and_forget(&mut self, out: &mut Outbox, node: MemberId) {
        self.gossip.remove_member(node);
        self.addresses.mark_peer_aware_of_address(node);
        self.empty_nonmembers.remove(&node);
        out.push(NodeOutput::Disconnect(node));
        if let Some(pending) = self.pending_members.remove(&node) {
            let name = pending.member.name;
            out.emit_event(Event::MemberForgotten { name });
            self.recompute_unadmitted_nodes(out);
        }
    }

    /// Forgets a node that an operator has removed, possibly through another node. True if it was
    /// not forgotten before.
    pub(crate) fn apply_node_removal(
        &mut self,
        out: &mut Outbox,
        member: Member,
        version: u64,
        since: LastSeen,
    ) -> bool {
        let id = member.id;
        let known = self.pending_members.get(&id);
        let has_rejoined = known.is_some_and(|known| version < known.version);
        if has_rejoined || id == self.me || self.config.member(id).is_some() {
            return false;
        }
        let forgotten = NodeRemovalRecord { member, version, since };
        let has_changed = self.addresses.record_node_removal(forgotten);
        if has_changed {
            self.disconnect_and_forget(out, id);
        }
        has_changed
    }

    /// Handles an operator's request to forget a node outside the ring with all its shards, or a single
    /// further shard. Fails while one of them is up.
    pub fn forget_node(&mut self, out: &mut Outbox, name: &str) -> Result<(), ErrorBody> {
        let id = MemberId::from_name(name);
        let mut shards: Vec<PendingMember> = self.pending_shards_of(id).cloned().collect();
        shards.retain(|shard| shard.member.id == id || shard.member.node_name() == name);
        let mut ids = shards.iter().map(|shard| shard.member.id).chain([id]);
        if ids.any(|id| self.is_confirmed_alive_by_gossip(id) || id == self.me) {
            let message = format!(
                "{name} is not in the ring, but is still up: stop it, and repeat this command \
                 once cluster status shows it down"
            );
            return Err(ErrorBody::new(ErrorCode::Conflict, message));
        }
        for pending in shards {
            let since = LastSeen::now(self.now.mono);
            let version = pending.version.saturating_add(1);
            if !self.apply_node_removal(out, pending.member, version, since) {
                let message = "too many pending nodes were removed recently; try again later";
                return Err(ErrorBody::overloaded(Limit::Members, message));
            }
            self.persist_and_broadcast_members(out);
        }
        Ok(())
    }

    /// Returns the pending members that are on the same machine as `node`.
    fn pending_shards_of(&self, node: MemberId) -> impl Iterator<Item = &PendingMember> {
        let all = self.pending_members.values();
        all.filter(move |pending| pending.member.id.shares_node_with(node))
    }

    /// Merges a peer's encoded member list into this node's.
    pub fn merge_members(&mut self, out: &mut Outbox, members: &[u8]) {
        let mut changed = false;
        for record in decode_members(out, members) {
            changed |= self.merge_member_record(out, &record);
        }
        if changed {
            self.persist_member_list(out);
        }
        self.announce_own_address_if_stale(out);
    }

    fn merge_member_record(&mut self, out: &mut Outbox, record: &MemberRecord) -> bool {
        let Ok(member) = record.to_ring_member() else {
            return false;
        };
        let version = record.version;
        let away = Duration::from_secs(record.last_seen_ago_s);
        let last_seen = LastSeen::with_age(self.now.mono, away);
        if record.is_forgotten {
            return self.apply_node_removal(out, member, version, last_seen);
        }
        let id = member.id;
        let mut changed = if self.config.member(id).is_some() {
            // With that version, this node's record of having left would supersede the one that says that the
            // members have forgotten it.
            let is_own_application = id == self.me && record.applicant;
            version != 0
                && !is_own_application
                && self.update_member_address(out, id, &member.address, version)
        } else {
            let pending = PendingMember {
                member,
                version,
                last_seen,
                has_left: record.has_left,
                applicant: record.applicant,
                states_default_weight: record.states_default_weight,
            };
            self.upsert_pending_member(out, pending)
        };
        if let Some(epoch) = record.empty_at_epoch {
            changed |= self.merge_empty_nonmember(id, RingEpoch::new(epoch));
        }
        changed
    }

    /// Adds or updates a pending member (a node that has joined but is not in the ring). True if it changed.
    fn upsert_pending_member(&mut self, out: &mut Outbox, pending: PendingMember) -> bool {
        let id = pending.member.id;
        let now = self.now.mono;
        if self.config.member(id).is_some()
            || self.addresses.is_removed_at_version(id, pending.version)
        {
            return false;
        }
        let full = self.pending_members.len() >= MEMBERS_MAX;
        match self.pending_members.get_mut(&id) {
            Some(known) if !pending.supersedes(known) => {
                known.last_seen = known.last_seen.latest(pending.last_seen, now);
                return false;
            }
            None if full => return false,
            None if pending.last_seen.elapsed(now) >= self.limits.pending_member_ttl => {
                return false;
            }
            Some(_) | None => {}
        }
        self.gossip.add_member(now, id);
        if id != self.me {
            let connect = NodeOutput::Connect(pending.member.clone());
            out.push(connect);
        }
        self.pending_members.insert(id, pending);
        self.recompute_unadmitted_nodes(out);
        true
    }

    /// Updates the pending members (known nodes outside the ring) after a ring change. Adds the nodes that
    /// have left the ring, unless they were declared dead, and removes those that have entered it.
    pub fn sync_pending_members_with_ring(&mut self, out: &mut Outbox, before: &ClusterConfig) {
        let last_seen = LastSeen::now(self.now.mono);
        // Do this before any member list is stored, because that dates the empty nodes with the new epoch.
        self.revalidate_empty_nonmembers(before);
        for member in members_not_declared_dead(before, &self.config.dead.clone()) {
            if self.config.member(member.id).is_none() {
                let (member, version) = (
                    self.member_with_current_address(member),
                    self.addresses.address_version(member.id),
                );
                self.addresses.remove_address(member.id);
                self.upsert_pending_member(
                    out,
                    PendingMember {
                        has_left: true,
                        ..PendingMember::new(member, version, last_seen)
                    },
                );
            }
        }
        // This stores the member list, which must include the nodes that have just left.
        self.remove_dead_members(out, before);
        for node in self.config.members_of_either_ring() {
            self.gossip.add_member(self.now.mono, node);
            self.addresses.mark_rejoined(node);
            let removed = self.pending_members.remove(&node);
            let in_ring = self.config.member(node);
            if let (Some(removed), Some(in_ring)) = (removed, in_ring)
                && removed.member.address != in_ring.address
            {
                self.addresses.update_address_if_newer(
                    node,
                    &removed.member.address,
                    removed.version,
                );
            }
        }
        self.connect_to_members(out);
    }

    /// Records the removal of dead members that the configuration no longer lists. Otherwise a peer that
    /// missed the removal would report them as having left gracefully, and tombstone GC would wait for them.
    fn remove_dead_members(&mut self, out: &mut Outbox, before: &ClusterConfig) {
        let dead = [before.dead.as_slice(), &self.config.dead].concat();
        let mut changed = false;
        for member in dead.into_iter().filter_map(|id| before.member(id)) {
            let version = self.addresses.address_version(member.id).saturating_add(1);
            let since = LastSeen::now(self.now.mono);
            changed |= self.apply_node_removal(out, member.clone(), version, since);
            // The node's shards outside the ring have died with it.
            let others = self.pending_shards_of(member.id).filter(|it| it.member.id != member.id);
            for PendingMember { member, version, .. } in others.cloned().collect::<Vec<_>>() {
                changed |= self.apply_node_removal(out, member, version.saturating_add(1), since);
            }
        }
        if changed {
            self.persist_member_list(out);
        }
    }

    /// Asks for a connection to each member of the ring, including those that join or leave.
    pub fn connect_to_members(&self, out: &mut Outbox) {
        let old = self.config.old_ring.iter().flat_map(Ring::members);
        let all = self.config.ring.members().iter().chain(old);
        let others = all.filter(|member| member.id != self.me);
        let others: Vec<_> =
            others.map(|member| self.member_with_current_address(member)).collect();
        for member in others {
            out.push(NodeOutput::Connect(member));
        }
    }

    /// Returns all other nodes of the cluster, whether they are in the ring or not.
    pub fn all_peers(&self) -> Vec<MemberId> {
        let mut peers = self.config.members_of_either_ring();
        peers.extend(self.pending_members.keys().copied());
        peers.retain(|node| *node != self.me);
        peers
    }

    /// Sends the list of known nodes to some peers.
    pub fn send_member_list(&self, out: &mut Outbox, peers: &[MemberId]) {
        let known = self.member_records(&self.config);
        if known.is_empty() {
            return;
        }
        let members = records_to_bytes(&known);
        let me = self.me;
        for to in peers.iter().filter(|to| **to != me) {
            let members = members.clone();
            out.send(*to, TrafficClass::Control, Message::Members { members });
        }
    }

    /// Stores the list of known nodes, and sends it to all others.
    pub(crate) fn persist_and_broadcast_members(&self, out: &mut Outbox) {
        self.persist_member_list(out);
        self.send_member_list(out, &self.all_peers());
    }

    /// Stores the list of known nodes.
    pub(super) fn persist_member_list(&self, out: &mut Outbox) {
        let members =
            self.build_member_list_write(out.config_being_stored().unwrap_or(&self.config));
        out.persist_node_state(vec![members], AfterPersistAction::Nothing);
    }

    /// Returns the store write that saves the known nodes that the configuration `after` does not
    /// list. The caller must store this write and `after` in one batch. Otherwise a crash between
    /// the two would lose track of nodes that have left.
    pub fn build_member_list_write(&self, after: &ClusterConfig) -> Write {
        Write::put_meta(META_MEMBERS_KEY, records_to_bytes(&self.member_records(after)))
    }

    /// Returns what this node knows about members beyond the configuration `after`: nodes outside
    /// the ring and whether they are empty, changed addresses, and nodes that an operator has removed.
    fn member_records(&self, after: &ClusterConfig) -> Vec<MemberRecord> {
        let now = self.now.mono;
        let mut all: LiteMap<MemberId, MemberRecord> = LiteMap::new();
        for forgotten in self.addresses.removed_nodes() {
            let record = MemberRecord {
                version: forgotten.version,
                last_seen_ago_s: forgotten.since.elapsed(now).as_secs(),
                is_forgotten: true,
                ..MemberRecord::from(&forgotten.member)
            };
            all.insert(forgotten.member.id, record);
        }
        let is_listed = |id: &MemberId| after.member(*id).is_some() && !after.dead.contains(id);
        let before = (after.epoch != self.config.epoch).then_some(&self.config);
        let survivors =
            before.into_iter().flat_map(|before| members_not_declared_dead(before, &after.dead));
        for member in survivors.filter(|member| !is_listed(&member.id)) {
            let record = MemberRecord {
                has_left: true,
                ..MemberRecord::from(&self.member_with_current_address(member))
            };
            all.insert(member.id, record);
        }
        for (id, pending) in &self.pending_members {
            let record = MemberRecord {
                version: pending.version,
                last_seen_ago_s: pending.last_seen.elapsed(now).as_secs(),
                has_left: pending.has_left,
                applicant: pending.applicant,
                states_default_weight: pending.states_default_weight,
                ..MemberRecord::from(&pending.member)
            };
            all.insert(*id, record);
        }
        all.retain(|id, _| !is_listed(id));
        for (node, address, version) in self.addresses.members_with_new_address() {
            if let Some(member) = after.member(node).or_else(|| self.config.member(node)) {
                let record = MemberRecord {
                    address: address.to_owned(),
                    version,
                    ..MemberRecord::from(member)
                };
                all.insert(node, record);
            }
        }
        self.mark_empty_nonmembers(&mut all);
        all.into_iter().map(|(_, record)| record).collect()
    }

    /// Marks the records of the nodes that are known to be empty. A node that the last ring change removed is
    /// still listed in the configuration, so it may have no record yet.
    fn mark_empty_nonmembers(&self, records: &mut LiteMap<MemberId, MemberRecord>) {
        for node in &self.empty_nonmembers {
            if let Some(member) = self.config.member(*node)
                && !self.config.dead.contains(node)
            {
                let record = MemberRecord { has_left: true, ..MemberRecord::from(member) };
                records.try_insert(*node, record);
            }
            if let Some(record) = records.get_mut(node) {
                record.empty_at_epoch = Some(self.config.epoch.get());
            }
        }
    }
}

/// Returns the members of the old and the new ring, except those that `config` declares dead and
/// those in `dead`, which a later configuration declares dead.
fn members_not_declared_dead<'a>(
    config: &'a ClusterConfig,
    dead: &[MemberId],
) -> impl Iterator<Item = &'a Member> {
    let old = config.old_ring.iter().flat_map(Ring::members);
    let all = config.ring.members().iter().chain(old);
    all.filter(|member| !config.dead.contains(&member.id) && !dead.contains(&member.id))
}

#[cfg(test)]
mod tests;

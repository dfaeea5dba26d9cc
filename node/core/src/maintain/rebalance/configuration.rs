//! Decides which cluster configuration is in force on this node: learns new ones, stores them, and
//! adopts them.
//!
//! A node adopts a configuration once it is on disk, and then plans all operations in progress again.
//! For keys that the change moves, the node refuses messages sent under an older epoch, and earlier
//! writes that are not acknowledged yet do not count. Messages sent under a newer epoch wait until
//! this node has fetched that configuration.
//!
//! Not decided here: how a configuration is chosen (`voting`), and when the next one may follow
//! (`progress`).

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use quorate_ring::{ClusterConfig, NodeId, Phase, RingEpoch, Staged, Token};

use crate::{
    cluster::{is_ring_member, lineage::is_of_second_cluster},
    effect::{
        event::{Event, Mark},
        notice::InternalEvent,
        outbox::Continuation,
    },
    maintain::{
        lifecycle::{directory::Directory, gc_epochs::mark_away_if_leaving},
        rebalance::{
            change::{POSTPONED_MAX, RingChange, participants},
            paxos::Acceptor,
        },
    },
    message::{
        Message, RpcId,
        fetch::Fetch,
        hint::HintMessage,
        range::{EpochFence, RangeKind},
        ring::{Confirm, RingMessage},
        strong::StrongRequest,
    },
    runtime::{context::Cx, operation::Operations},
    serve::peers::resend_after_stale_epoch,
    storage::{
        RecordKey, Write,
        ring::{META_CONFIG_KEY, store_directory_version},
    },
};

/// Returns the id of a read whose sender may not know that its bucket is dropped. A node that has missed a
/// swap would show its clients the half-deleted contents.
fn stale_read_of_dropped(cx: &Cx<'_>, message: &Message) -> Option<RpcId> {
    let (id, epoch, bucket) = if let Message::Fetch { id, epoch, request } = message {
        (id, epoch, request.key.bucket)
    } else if let Message::ReadRange { id, epoch, request } = message
        && let RangeKind::Keys { bucket, .. }
        | RangeKind::Records { bucket, .. }
        | RangeKind::Items {
            collection: RecordKey { bucket, .. },
            ..
        } = &request.kind
    {
        (id, epoch, *bucket)
    } else {
        return None;
    };
    (*epoch < cx.cluster.config.epoch && cx.cluster.catalogue.is_dropped(bucket)).then_some(*id)
}

/// Decodes a configuration that the members have chosen. If that fails, the node stops.
pub(super) fn decode_chosen(cx: &mut Cx<'_>, bytes: &[u8]) -> Option<ClusterConfig> {
    ClusterConfig::from_bytes(bytes)
        .map_err(|error| stop_serving(cx, &error))
        .ok()
}

/// Stops a node that cannot read the configuration. With its previous one, it would miss revocations.
fn stop_serving(cx: &mut Cx<'_>, error: &dyn std::error::Error) {
    cx.out
        .emit_urgent(InternalEvent::UnreadableConfig(error.to_string()));
}

impl RingChange {
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        from: NodeId,
        id: RpcId,
        message: RingMessage,
    ) {
        match message {
            RingMessage::Prepare { epoch, ballot } => {
                self.on_prepare(cx, directory, from, epoch, ballot);
            }
            RingMessage::Propose {
                epoch,
                ballot,
                value,
            } => self.on_accept(cx, directory, from, epoch, ballot, value),
            RingMessage::Voted {
                epoch,
                ballot,
                vote,
            } => self.on_vote(cx, directory, from, epoch, ballot, vote),
            RingMessage::ClusterConfig(bytes) => self.learn_encoded_config(cx, directory, &bytes),
            RingMessage::Stale(bytes) => {
                self.on_stale_refusal(cx, operations, directory, from, id, &bytes);
            }
            // No check is needed: `admits` holds this request back until this node has adopted its epoch.
            RingMessage::Confirm(_) => cx.send_ring_message(from, id, RingMessage::Confirmed),
            RingMessage::RaiseDirectory(version) => self.raise_directory(cx, from, id, version),
            RingMessage::Want => cx.send_config(from),
            RingMessage::Beat(progress) => {
                // A report with an id is a poll. The first report of an epoch is answered anyway.
                if id != RpcId(0) && self.reports.contains_key(&from) {
                    self.send_progress(cx, from);
                }
                self.handle_progress(cx, operations, directory, from, progress);
            }
            RingMessage::Staged(bytes) => self.merge_staged(cx, from, id, &bytes),
            RingMessage::StagedIs(_) | RingMessage::Confirmed => {
                operations.deliver_reply(cx, from, id, Message::Ring { id, message });
                // The last confirmation of a load or of an upgrade is followed by another change.
                operations.register_spawned(cx);
                self.propose_waiting_change(cx, operations, directory);
            }
        }
    }

    /// True if this node may handle a peer's message under its current configuration. Otherwise
    /// postpones the message if its epoch is newer, and refuses it if it is older.
    pub(crate) fn admit_by_epoch(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        message: &Message,
    ) -> bool {
        if let Some(id) = stale_read_of_dropped(cx, message) {
            cx.refuse_stale_epoch(from, id);
            return false;
        }
        let (id, epoch, fence) = match message {
            Message::Replicate { id, epoch, key, .. }
            | Message::Fetch {
                id,
                epoch,
                request: Fetch { key, .. },
            }
            | Message::Strong {
                id,
                epoch,
                request: StrongRequest::Prepare { key, .. } | StrongRequest::Accept { key, .. },
            }
            | Message::Hint {
                id,
                body: HintMessage::Store { epoch, key, .. },
            } => (*id, *epoch, EpochFence::Token(key.token)),
            Message::Handoff { id, epoch, .. } | Message::FindAbsent { id, epoch, .. } => {
                (*id, *epoch, EpochFence::Ring)
            }
            Message::ReadRange { id, epoch, request } if request.fence != EpochFence::Off => {
                (*id, *epoch, request.fence)
            }
            Message::Ring {
                message: RingMessage::Prepare { epoch, .. } | RingMessage::Propose { epoch, .. },
                ..
            } => {
                // A node may vote on the configuration for an epoch only once it has adopted the
                // previous one.
                let before = RingEpoch::new(epoch.get().saturating_sub(1));
                if cx.cluster.config.epoch < before {
                    self.postpone_message(cx, from, message);
                    return false;
                }
                return true;
            }
            Message::Ring {
                message: RingMessage::Confirm(Confirm { epoch }),
                ..
            } if *epoch > cx.cluster.config.epoch => {
                self.postpone_message(cx, from, message);
                return false;
            }
            Message::Forward(_)
            | Message::Forwarded { .. }
            | Message::Replicated { .. }
            | Message::Receipt { .. }
            | Message::BaseMissing { .. }
            | Message::Fetched { .. }
            | Message::FoundAbsent { .. }
            | Message::ReadRange { .. }
            | Message::RangePage { .. }
            | Message::StaleEntries { .. }
            | Message::Watch { .. }
            | Message::Watching { .. }
            | Message::Notify { .. }
            | Message::Status { .. }
            | Message::StatusReport { .. }
            | Message::Ring { .. }
            | Message::Members { .. }
            | Message::Announce { .. }
            | Message::Announced(_)
            | Message::Heartbeat { .. }
            | Message::HeartbeatAnswer { .. }
            | Message::Gc { .. }
            | Message::StrongVoted { .. }
            | Message::Tree { .. }
            | Message::Hint { .. }
            | Message::Maintenance { .. }
            | Message::Redis { .. }
            | Message::Load(_)
            | Message::Relay(_)
            | Message::Gossip(_) => return true,
        };
        let config = &cx.cluster.config;
        if config.epoch < epoch {
            cx.out.event(Event::Reached(Mark::RequestPostponed));
            self.postpone_message(cx, from, message);
            return false;
        }
        // A node outside the ring refuses new hints, because it tells the others that it holds no data.
        let is_fallback = matches!(
            message,
            Message::Hint {
                body: HintMessage::Store { .. },
                ..
            }
        );
        let good =
            fence.admits(config, epoch) && (!is_fallback || is_ring_member(config, cx.cluster.me));
        if !good {
            cx.refuse_stale_epoch(from, id);
        }
        good
    }

    /// Keeps a message until this node has the sender's newer configuration, and asks the sender for it.
    fn postpone_message(&mut self, cx: &mut Cx<'_>, from: NodeId, message: &Message) {
        if self.postponed.len().is_multiple_of(64) {
            cx.send_ring_message(from, RpcId(0), RingMessage::Want);
        }
        if self.postponed.len() < POSTPONED_MAX {
            self.postponed.push_back((from, message.clone()));
        }
    }

    /// Handles a peer's refusal of a message because the two nodes have different configurations.
    /// The message is repeated once this node has the newer one.
    fn on_stale_refusal(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        from: NodeId,
        id: RpcId,
        bytes: &Bytes,
    ) {
        let Some(config) = decode_chosen(cx, bytes) else {
            return;
        };
        let theirs = config.epoch;
        let ours = cx.cluster.config.epoch;
        if ours < theirs {
            if self.refused.len() < POSTPONED_MAX {
                self.refused.push((from, id));
            }
            self.learn_config(cx, directory, Arc::new(config));
            return;
        }
        if theirs < ours {
            cx.send_config(from);
        }
        resend_after_stale_epoch(cx, operations, from, id);
    }

    pub(crate) fn learn_encoded_config(
        &self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        bytes: &Bytes,
    ) {
        if let Some(config) = decode_chosen(cx, bytes) {
            self.learn_config(cx, directory, Arc::new(config));
        }
    }

    /// Writes a configuration that Paxos has chosen to disk. The node adopts it once the write is durable.
    pub(crate) fn learn_config(
        &self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        config: Arc<ClusterConfig>,
    ) {
        let ours = &cx.cluster.config;
        let known = cx.out.config_being_stored().unwrap_or(ours);
        if config.ring.seed() != ours.ring.seed() {
            return;
        }
        if config.epoch <= known.epoch {
            let fork = config.epoch == known.epoch && config != *known;
            if fork {
                cx.out.event(Event::RingFork {
                    epoch: config.epoch,
                });
            }
            return;
        }
        let next = config.epoch.get() == known.epoch.get() + 1;
        if (next && config.previous != known.hash())
            || is_of_second_cluster(known, &config, cx.cluster.me)
        {
            let epoch = config.epoch;
            cx.out.event(Event::RingFork { epoch });
            return;
        }
        if let Err(error) = cx.cluster.check_readable(&config) {
            return stop_serving(cx, &error);
        }
        // One batch: a crash must not separate the configuration from the state changes that it causes.
        let mut writes = vec![
            cx.cluster.known_members_write(&config),
            Write::meta(META_CONFIG_KEY, config.to_bytes().into()),
        ];
        if config.version > ours.version {
            // A node that is behind may already have confirmed a later version.
            writes.extend(store_directory_version(
                config.version.max(self.directory_version),
            ));
        }
        writes.extend(mark_away_if_leaving(cx, &config));
        writes.extend(directory.prepare_declared_loss(cx, &config));
        cx.out.persist(writes, Continuation::Adopt(config));
    }

    /// Resets the votes and reports of the previous epoch, after a new configuration has
    /// come into force.
    pub(crate) fn on_config_adopted(&mut self, cx: &mut Cx<'_>, before: &ClusterConfig) {
        let config = Arc::clone(&cx.cluster.config);
        cx.out.event(Event::RingChanged {
            epoch: config.epoch,
            phase: config.phase,
            hash: config.hash(),
        });
        self.directory_version = self.directory_version.max(config.version);
        self.fenced.clear();
        // These peers' writes began under the old ring: do not acknowledge those whose key moves.
        for waiting in cx.replica.unacked_peer_writes() {
            *self.fenced.entry(waiting).or_default() += 1;
        }
        self.reports.clear();
        self.polling.next = None;
        self.participants = participants(cx.cluster);
        // Forget that a node reported holding no data once it joins the ring. If this node has
        // missed a ring change, any node may have joined, so forget all such reports.
        let has_missed_a_change =
            before.epoch.get() + 1 < config.epoch.get() && before.epoch <= config.base;
        self.empty_outside
            .retain(|node| !has_missed_a_change && !is_ring_member(&config, *node));
        self.ready_since = None;
        self.accepted_since = None;
        self.acceptor = Some(Acceptor::new(config.epoch.get() + 1));
        self.founders_since = None;
        if self.staged.base() < config.epoch {
            let staged = std::mem::replace(&mut self.staged, Staged::new(config.epoch));
            // Keep the operator's staged ring changes if the ring itself is unchanged, or if they
            // were staged during the ring change that has just ended.
            let stays = match before.phase {
                Phase::Stable => before.ring == config.ring,
                // A revocation or a load must not undo the staged removal of a stolen or dead node.
                Phase::Moving | Phase::Switched
                    if *config == before.with_access(config.access.clone())
                        || *config == before.with_version(config.version)
                        || *config
                            == before.defining(config.buckets.clone(), before.note.clone()) =>
                {
                    true
                }
                Phase::Moving | Phase::Switched => {
                    config.phase == Phase::Stable && config.previous == before.hash()
                }
            };
            if stays {
                self.staged = staged.rebased(config.epoch);
            }
        }
        self.next_report = cx.now.mono;
    }

    /// Takes this node's messages that peers refused because it did not know the current
    /// configuration yet.
    pub(crate) fn take_refused(&mut self) -> Vec<(NodeId, RpcId)> {
        std::mem::take(&mut self.refused)
    }

    /// Takes the peers' messages that were postponed until a newer configuration is in force.
    pub(crate) fn take_postponed(&mut self) -> VecDeque<(NodeId, Message)> {
        std::mem::take(&mut self.postponed)
    }

    /// True if a peer's write must not be acknowledged: it began under an older ring, in which its
    /// key may have had other owners.
    pub(crate) fn is_write_fenced(
        &mut self,
        cx: &mut Cx<'_>,
        node: NodeId,
        id: RpcId,
        record_key: &RecordKey,
    ) -> bool {
        !self.fenced.is_empty()
            && self.take_fenced_write(node, id)
            && cx.cluster.config.fences(Token::new(record_key.token))
    }
}

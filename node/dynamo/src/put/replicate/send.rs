//! Sends a record to replicas and fallbacks, taking sites and zones into account.
//!
//! To save bandwidth between sites, the coordinator sends the record to one owner in each remote site,
//! which relays it unchanged to the other owners there. Acknowledgements and retransmissions bypass the
//! relay. A remote copy that the quorum does not require is sent only once and has no fallback; if the
//! message is lost, anti-entropy repairs that replica.
//!
//! Fallbacks are chosen from the zones that have the fewest copies. If a hint must share a zone with another
//! copy, the write briefly waits for a reachable node in a further zone, but never fails for lack of one.

use bytes::Bytes;
use litemap::LiteMap;
use quorate_model::{
    gc_epoch::GcEpoch,
    quorum::{Nodes, Quorum},
    storage::RecordKey,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    effect::request_tracking::timeline::CallKind,
    message::{Message, Overwrite, RelayedReplicate, RpcId, TrafficClass, hint::HintMessage},
    replica::OpHandle,
};

use super::acks::Acks;

#[derive(Debug)]
pub(crate) struct RecordSender {
    /// The id of the messages. It changes when the ring changes or a fallback is reused, so that
    /// acknowledgements which are still on their way do not count.
    pub(super) rpc: RpcId,
    pub(super) key: RecordKey,
    pub(super) record: Bytes,
    /// Names the record that `record` may replace without a read.
    overwrite: Option<Overwrite>,
    /// The GC epoch when `record` was read.
    gc_epoch: GcEpoch,
}

impl RecordSender {
    pub(crate) fn new(
        cx: &Cx<'_>,
        rpc: RpcId,
        key: RecordKey,
        record: Bytes,
        overwrite: Option<Overwrite>,
    ) -> Self {
        Self { rpc, gc_epoch: cx.replica.gc_epoch(key.token), key, record, overwrite }
    }

    pub(super) fn set_outgoing_record(&mut self, cx: &Cx<'_>, record: &Bytes) {
        (self.record, self.overwrite) = (record.clone(), None);
        self.gc_epoch = cx.replica.gc_epoch(self.key.token);
    }

    /// Returns the key's replicas in all sites, including the sites that `quorum` does not need.
    pub(super) fn replicas_in_all_sites(&self, cluster: &Cluster, quorum: &Quorum) -> Nodes {
        if cluster.has_several_sites() {
            return cluster.owners_in_both_rings(&self.key).into();
        }
        quorum.voters().collect()
    }

    /// Sends the record or its `delta` to the `replicas` in this site. Returns the other replicas by site.
    pub(super) fn send_to_local_site_replicas<'a>(
        &self,
        cx: &mut Cx<'a>,
        replicas: &[MemberId],
        quorum: &Quorum,
        delta: Option<&Bytes>,
    ) -> LiteMap<&'a str, Nodes> {
        let cluster = cx.cluster;
        let mut remote: LiteMap<&str, Nodes> = LiteMap::new();
        for &node in replicas {
            if cluster.is_in_remote_site(node) {
                // Add the call to the request's timeline explicitly, since the relay message hides it.
                if quorum.has_voter(node) {
                    let handle = OpHandle::from_rpc_id(self.rpc);
                    cx.out.activity.on_call_started(handle, node, CallKind::Write);
                }
                remote.entry(cluster.site_of(node)).or_default().push(node);
            } else {
                self.send(cx, node, delta);
            }
        }
        remote
    }

    /// Sends one message for the replicas of another site. The same replica relays all writes of a key while
    /// it is up, so that deltas keep their order.
    pub(super) fn relay_to_remote_site(
        &self,
        cx: &mut Cx<'_>,
        mut replicas: Nodes,
        delta: Option<&Bytes>,
    ) {
        let Some(first) = replicas.iter().position(|node| cx.cluster.can_reach(*node)) else {
            return;
        };
        let relay = replicas.remove(first);
        let message = Message::Relay(Box::new(RelayedReplicate {
            coordinator: cx.cluster.me,
            forward_to: replicas.into_vec(),
            id: self.rpc,
            epoch: cx.cluster.ring.epoch(),
            key: self.key.clone(),
            record: delta.unwrap_or(&self.record).clone(),
            gc_epoch: self.gc_epoch,
            overwrite: self.overwrite,
        }));
        cx.out.send(relay, TrafficClass::Data, message);
    }

    pub(super) fn send(&self, cx: &mut Cx<'_>, replica: MemberId, delta: Option<&Bytes>) {
        let bytes = delta.unwrap_or(&self.record);
        let message = cx.cluster.build_replicate_message(
            &self.key,
            self.rpc,
            bytes,
            self.gc_epoch,
            // The merge that the coordinator has checked is that of the other nodes.
            self.overwrite.filter(|_| replica != cx.cluster.me),
        );
        cx.out.send(replica, TrafficClass::Data, message);
    }

    /// Sends the record to `fallback`, to be stored as a hint for `owner`.
    pub(super) fn send_hint(&self, cx: &mut Cx<'_>, fallback: MemberId, owner: MemberId) {
        let body = HintMessage::Store {
            epoch: cx.cluster.ring.epoch(),
            key: self.key.clone(),
            owner,
            record: self.record.clone(),
            gc_epoch: self.gc_epoch,
        };
        let message = Message::Hint { id: self.rpc, body };
        cx.out.send(fallback, TrafficClass::Data, message);
    }

    /// Returns the unused fallback for `owner` whose zone has the fewest of the `copies`. Ties are broken by
    /// the preference list.
    pub(super) fn best_fallback(
        &self,
        cluster: &Cluster,
        owner: MemberId,
        copies: &[MemberId],
        is_free: impl Fn(&MemberId) -> bool,
    ) -> Option<MemberId> {
        let fallbacks = cluster.reachable_fallbacks(&self.key, &[owner]);
        fallbacks.into_iter().filter(is_free).min_by_key(|node| {
            let zone = cluster.zone_of(*node);
            let shares_zone = |copy: &&MemberId| cluster.zone_of(**copy) == zone;
            copies.iter().filter(shares_zone).count()
        })
    }
}

/// Whether `acks` come from fewer than `w` zones, and an `awaited` node would add one in a site with a hint.
pub(super) fn may_get_ack_from_new_zone(
    cluster: &Cluster,
    acks: &Acks,
    w: usize,
    awaited: impl Iterator<Item = MemberId>,
) -> bool {
    let mut zones: Vec<_> = acks.acknowledging_nodes().map(|node| cluster.zone_of(node)).collect();
    zones.sort_unstable();
    zones.dedup();
    let has_hint = |site| acks.hint_holders().any(|(node, _)| cluster.site_of(node) == site);
    let mut awaited = awaited.map(|node| cluster.zone_of(node));
    zones.len() < w && awaited.any(|zone| has_hint(zone.site) && !zones.contains(&zone))
}

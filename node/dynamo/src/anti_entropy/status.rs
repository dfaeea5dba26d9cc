//! Reports how far this node has diverged from its peers, and handles repair requests from operators.

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    message::{
        Message, RpcId, TrafficClass,
        anti_entropy::{MerkleRoots, PeerSyncReport, TreeMessage},
    },
};
use quorate_wire::SiteLag;

use super::{AntiEntropy, PeerSyncState, shared_ranges::PeerPlacement};

impl AntiEntropy {
    pub(super) fn on_merkle_roots_request(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        compare: bool,
    ) {
        let now = cx.now.mono;
        if compare {
            self.repair_seq += 1;
            for pair in self.pairs.values_mut() {
                pair.next_session_at = now;
                pair.backoff.reset();
            }
            self.next_tick = now;
        }
        let hints = cx.replica.hint_index().count() as u64;
        let delivered_until = cx.replica.hints_delivered_until(now).filter(|_| hints > 0);
        let body = TreeMessage::Roots(MerkleRoots {
            ready: self.forest.has_no_known_wrong_leaf()
                && cx.replica.hint_index().has_indexed_all_hints(),
            hints,
            // Round up, so that the lag is never understated.
            hint_lag_ms: delivered_until
                .and_then(|until| u64::try_from(now.since(until).as_millis() + 1).ok()),
            repair_seq: self.repair_seq,
            pairs: self.peer_sync_reports(cx.cluster.me, now),
        });
        cx.out.send(from, TrafficClass::Control, Message::Tree { id, body });
    }

    /// The state of synchronisation with each peer.
    pub fn peer_sync_reports(&self, me: MemberId, now: Instant) -> Vec<PeerSyncReport> {
        let report = |((peer, placement), pair): (&PeerPlacement, &PeerSyncState)| {
            let shared = self.shared_ranges.shared_leaves((*peer, *placement));
            let trie = self.forest.trie(*placement);
            let ago = |agreed| u64::try_from(now.since(agreed).as_millis()).unwrap_or(u64::MAX);
            PeerSyncReport {
                peer: *peer,
                placement: *placement,
                root: trie.map_or(0, |trie| {
                    trie.hash_of_intersection(self.forest.depth().all_leaves(), shared)
                }),
                is_initiator: me < *peer,
                repair_seq: pair.repair_seq,
                agreed_ms_ago: pair.in_sync_at.map(ago),
                behind_keys: pair.behind_keys,
                moved_keys: pair.moved_keys,
                moved_bytes: pair.moved_bytes,
                last_error: pair.last_error.to_owned(),
            }
        };
        self.pairs.iter().map(report).collect()
    }

    /// Returns the time before which all writes were exchanged with all peers. `None` if some peer has not
    /// been compared yet.
    pub fn compared_with_all_peers_at(&mut self, cx: &mut Cx<'_>) -> Option<Instant> {
        self.refresh_sync_peers(cx);
        self.pairs.values().map(|pair| pair.in_sync_at).fold(Some(cx.now.mono), Option::min)
    }

    /// Records that a peer has compared its Merkle tree with ours, and found them equal. Both nodes need to
    /// know that, for the retry watermark and for the lag between sites.
    pub(super) fn record_peer_in_sync(&mut self, cx: &Cx<'_>, pair: PeerPlacement, ms_ago: u64) {
        let age = Duration::from_millis(ms_ago) + cx.cluster.gossip.round_trip_time(pair.0);
        let uptime = cx.now.mono.since(cx.cluster.started_at);
        if let (Some(pair), Some(after_start)) =
            (self.pairs.get_mut(&pair), uptime.checked_sub(age))
        {
            pair.in_sync_at = pair.in_sync_at.max(Some(cx.cluster.started_at + after_start));
        }
    }

    /// Returns the replication lag between this node and its peers in each remote site.
    pub fn site_lags(&self, cluster: &Cluster) -> Vec<SiteLag> {
        let mut sites: LiteMap<&str, Vec<&PeerSyncState>> = LiteMap::new();
        for ((peer, _), pair) in
            self.pairs.iter().filter(|((peer, _), _)| cluster.is_in_remote_site(*peer))
        {
            sites.entry(cluster.site_of(*peer)).or_default().push(pair);
        }
        let lag = |(site, pairs): (&str, Vec<&PeerSyncState>)| {
            let oldest = pairs.iter().map(|pair| pair.in_sync_at).min().flatten();
            SiteLag {
                site: site.to_owned(),
                agreed_seconds_ago: oldest.map(|agreed| cluster.now.mono.since(agreed).as_secs()),
                behind_keys: pairs.iter().map(|pair| pair.behind_keys).sum(),
            }
        };
        sites.into_iter().map(lag).collect()
    }
}

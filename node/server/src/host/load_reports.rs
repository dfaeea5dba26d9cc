//! Exchanges [load reports](crate::observe::metrics::load_history) with peers, bypassing the node's state
//! machine.

use std::{sync::Arc, time::Duration};

use quorate_ring::{MemberId, NodeId, Shard};
use quorate_runtime::message::{ClientTrafficReport, Message, TrafficClass};
use tokio::time::sleep;

use super::Host;
use crate::{net::peer_link::Link, os::clock::time_until_next_tick};

impl Host {
    /// Reports each second's load to this node, its neighbours and the watchers (nodes with an open
    /// dashboard). Idle seconds are skipped, as peers assume zero load by default. A watcher always reports
    /// to all peers.
    pub(crate) async fn run_load_reporter(&self) {
        loop {
            sleep(time_until_next_tick(self.cluster_or_wall_ms(), Duration::from_secs(1))).await;
            let ended = (self.cluster_or_wall_ms() / 1_000).saturating_sub(1);
            let load = &self.metrics.load;
            let mut report = load.take_report(ended);
            self.record_traffic_report(MemberId::from_name(&self.name), &report);
            let empty = ClientTrafficReport { second: ended, ..ClientTrafficReport::default() };
            let is_empty = report == empty;
            let watchers =
                if is_empty { Vec::new() } else { load.save_report_and_list_subscribers(&report) };
            let is_watching = load.has_open_dashboard(ended);
            report.is_dashboard_open = is_watching;
            let message = Message::Load(Box::new(report));
            let now = self.cluster_or_wall_ms() / 1_000;
            for (peer, link, is_neighbour) in self.reachable_links() {
                if (is_neighbour && !is_empty) || is_watching || watchers.contains(&peer) {
                    link.send(TrafficClass::Data, &message, &self.metrics);
                }
                load.record_report(now, peer, &empty);
            }
        }
    }

    /// Returns each reachable peer with its link, and whether it is a neighbour.
    fn reachable_links(&self) -> Vec<(MemberId, Arc<Link>, bool)> {
        let links = self.peer_links().into_iter();
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let reached = links.filter(|(peer, _)| view.can_reach(*peer));
        reached.map(|(peer, link)| (peer, link, view.is_gossip_neighbour(peer))).collect()
    }

    pub(super) fn record_traffic_report(&self, from: MemberId, report: &ClientTrafficReport) {
        let now = self.cluster_or_wall_ms() / 1_000;
        self.metrics.load.record_report(now, from, report);
        if !report.is_dashboard_open {
            return;
        }
        let missed = self.metrics.load.add_load_subscriber(now, from);
        if missed.is_empty() {
            return;
        }
        let links = self.reachable_links().into_iter();
        for (_, link, _) in links.filter(|(peer, ..)| *peer == from) {
            for report in &missed {
                let message = Message::Load(Box::new(report.clone()));
                link.send(TrafficClass::Data, &message, &self.metrics);
            }
        }
    }

    /// The time for load reports in Unix milliseconds: the cluster time if known, else the local wall clock.
    pub(crate) fn cluster_or_wall_ms(&self) -> u64 {
        self.cluster_time_ms().unwrap_or_else(|| self.clock.now().wall_ms)
    }

    /// The names of all nodes, with their ids.
    pub(crate) fn node_names(&self) -> Vec<(NodeId, String)> {
        let members = self.lock_state().node.state_view().members().into_iter();
        let nodes = members.filter(|member| member.shard == Shard::FIRST);
        nodes.map(|node| (node.id.node(), node.name)).collect()
    }
}

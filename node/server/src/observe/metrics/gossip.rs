//! Metrics of the gossip protocol: messages by kind and direction.

use std::array;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use quorate_gossip::MessageKind;

const KINDS: [&str; 6] = ["ping", "ack", "ping_request", "nack", "push", "pull"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GossipLabels {
    kind: &'static str,
    direction: &'static str,
}

/// The counters of gossip messages.
#[derive(Debug)]
pub(crate) struct GossipMetrics {
    sent: [Counter; KINDS.len()],
    received: [Counter; KINDS.len()],
}

impl GossipMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let all = Family::<GossipLabels, Counter>::default();
        let series = |direction| {
            array::from_fn(|index| {
                let kind = KINDS[index];
                all.get_or_create(&GossipLabels { kind, direction }).clone()
            })
        };
        let gossip = Self { sent: series("out"), received: series("in") };
        registry.register("gossip_messages", "Gossip messages, by kind and direction", all);
        gossip
    }

    pub(crate) fn count_sent(&self, kind: &MessageKind) {
        self.sent[kind_index(kind)].inc();
    }

    pub(crate) fn count_received(&self, kind: &MessageKind) {
        self.received[kind_index(kind)].inc();
    }
}

const fn kind_index(kind: &MessageKind) -> usize {
    match kind {
        MessageKind::Ping(_) => 0,
        MessageKind::Ack(_) => 1,
        MessageKind::PingRequest { .. } => 2,
        MessageKind::Nack(_) => 3,
        MessageKind::Push { .. } => 4,
        MessageKind::Pull => 5,
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text;

    use super::*;

    #[test]
    fn gossip_messages_are_counted_by_kind_and_direction() {
        let mut registry = Registry::default();
        let gossip = GossipMetrics::new(&mut registry);
        gossip.count_sent(&MessageKind::Ping(1));
        gossip.count_received(&MessageKind::Pull);
        gossip.count_received(&MessageKind::Pull);
        let mut out = String::new();
        text::encode(&mut out, &registry).unwrap();
        for line in [
            "gossip_messages_total{kind=\"ping\",direction=\"out\"} 1",
            "gossip_messages_total{kind=\"ping\",direction=\"in\"} 0",
            "gossip_messages_total{kind=\"pull\",direction=\"in\"} 2",
        ] {
            assert!(out.contains(line), "{line} is not in\n{out}");
        }
    }
}

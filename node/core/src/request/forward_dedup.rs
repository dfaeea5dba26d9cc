//! Recognises duplicates of forwarded writes, so that each message is handled only once.
//!
//! Otherwise a duplicate could be refused after the first copy was executed, for example because a
//! limit is reached in between. The sender would then report the write as not applied. A deliberate
//! retry is a different message, since less of its time budget is left. Only the latest messages
//! are remembered; a duplicate that arrives after `FORWARDS_MAX` others counts as new.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use quorate_ring::NodeId;

use crate::message::RpcId;

/// Number of messages remembered. Duplicates arrive soon or not at all.
const FORWARDS_MAX: usize = 4_096;

type Forward = (NodeId, RpcId, Duration);

/// The latest writes that were forwarded to this node.
#[derive(Debug, Default)]
pub(crate) struct ForwardDedup {
    known: BTreeSet<Forward>,
    order: VecDeque<Forward>,
}

impl ForwardDedup {
    /// True if this message has not arrived before.
    pub(crate) fn is_new(&mut self, from: NodeId, id: RpcId, budget: Duration) -> bool {
        let forward = (from, id, budget);
        if !self.known.insert(forward) {
            return false;
        }
        self.order.push_back(forward);
        if self.order.len() > FORWARDS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_recognised_and_a_second_sending_is_not_one() {
        let mut forward_dedup = ForwardDedup::default();
        let (node, budget) = (NodeId::of_name("n1"), Duration::from_millis(20));
        assert!(forward_dedup.is_new(node, RpcId(1), budget));
        assert!(!forward_dedup.is_new(node, RpcId(1), budget));
        assert!(forward_dedup.is_new(node, RpcId(1), budget / 2));
        assert!(forward_dedup.is_new(NodeId::of_name("n2"), RpcId(1), budget));
    }

    #[test]
    fn memory_is_bounded() {
        let mut forward_dedup = ForwardDedup::default();
        let node = NodeId::of_name("n1");
        for id in 0..10_000 {
            assert!(forward_dedup.is_new(node, RpcId(id), Duration::ZERO));
        }
        assert_eq!(forward_dedup.known.len(), FORWARDS_MAX);
        assert_eq!(forward_dedup.order.len(), FORWARDS_MAX);
    }
}

//! Reads are monotonic if R > N/2: when such a read responds without fallbacks, its result is on the disks of
//! at least half of the replicas, so that no later majority can miss it.
//!
//! `read_consistency` checks the later reads, but those seldom come before the replicas have converged
//! anyway.

use quorate_model::versions::{ContextMacKey, VersionVector};
use quorate_ring::MemberId;
use quorate_wire::GetReply;

use super::{CheckResult, Violation, read_consistency::PendingRead};
use crate::{
    clients::history::index_of,
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET},
    world::World,
};

const GUARANTEE: &str = "monotonic reads (P3)";

impl World {
    /// Checks that half of each group of replicas holds the result of a read.
    pub(super) fn check_monotonic<'a>(
        &self,
        read: &PendingRead,
        reply: &GetReply,
        groups: impl Iterator<Item = &'a [MemberId]>,
    ) -> CheckResult {
        let key = &self.layout.record_keys[index_of(read.key)];
        let secret = ContextMacKey::new(CONTEXT_SECRET);
        let Some(Ok(context)) =
            reply.context.as_ref().map(|sealed| secret.verify_and_decode(CLUSTER_ID, key, sealed))
        else {
            return Ok(());
        };
        // Replicas mostly hold the same bytes, which need to be decoded only once.
        let mut sufficient = None;
        for owners in groups {
            let mut needed = owners.len().div_ceil(2);
            let mut lacking = Vec::new();
            for node in owners.iter().filter_map(|owner| self.node_index(*owner)) {
                if needed == 0 {
                    break;
                }
                let bytes = Some(self.record_bytes(node, read.key));
                if bytes == sufficient || self.holds_vector(node, read.key, &context.vector) {
                    sufficient = bytes;
                    needed -= 1;
                } else {
                    lacking.push(node);
                }
            }
            let is_exempt =
                |node: &&usize| self.exempts_copy(GUARANTEE, **node, read.key, read.started);
            if lacking.iter().filter(is_exempt).take(needed).count() < needed {
                let names: Vec<_> =
                    lacking.iter().map(|node| &self.processes[*node].name).collect();
                let detail = format!(
                    "a majority read of key {} returns {:?}, which is not on {names:?}",
                    read.key, context.vector
                );
                return Err(Violation::new(GUARANTEE, self.now, detail));
            }
        }
        Ok(())
    }

    /// Returns whether a node's disk covers all of `vector` that was not garbage-collected.
    fn holds_vector(&self, node: usize, key: u32, vector: &VersionVector) -> bool {
        let record = self.record(node, key);
        let stored = record.as_ref().map(|record| record.version_set.version_vector());
        let known = [stored, self.gc_vectors.get(&key)];
        vector.iter().all(|(actor, n)| known.iter().flatten().any(|known| n <= known.get(actor)))
    }
}

//! Folds what is reported for each member of the ring into whole nodes, which is what operators see.
//!
//! If nodes have one shard, nothing here changes anything. Each fold names all fields of its rows, without
//! `..`, so that a new field cannot silently show the first shard's value.

mod merge;
mod status;

use std::collections::BTreeMap;

use quorate_ring::{Phase, Shard};

pub use self::{
    merge::{
        check_is_whole_node, into_node_names, merge_progress, merge_rows, node_names, node_of,
        rename_to_node,
    },
    status::{ClusterReport, NodeReport, ShardReport},
};
use crate::ring::{PlanNode, RingPlan, RingStatus, TransferRow};

impl RingPlan {
    /// Returns the plan with one row for each node. A move between two shards of a node then has the same
    /// `from` and `to`.
    #[must_use]
    pub fn by_node(mut self) -> Self {
        for step in &mut self.moves {
            rename_to_node(&mut step.from);
            rename_to_node(&mut step.to);
        }
        self.nodes.iter_mut().for_each(|row| rename_to_node(&mut row.name));
        let sum = |a: Option<u64>, b| Some(a?.saturating_add(b?));
        let add = |node: &mut PlanNode, shard: PlanNode| {
            let PlanNode {
                name: _,
                site: _,
                zone,
                weight_before,
                weight_after,
                before,
                after,
                moves_in,
                moves_out,
                bytes_before,
                bytes_after,
                bytes_in,
            } = shard;
            // Only the shards in the new ring have the node's new zone.
            if weight_after.is_some() {
                (node.weight_after, node.zone) = (weight_after, zone);
            }
            node.weight_before = node.weight_before.or(weight_before);
            node.before += before;
            node.after += after;
            node.moves_in += moves_in;
            node.moves_out += moves_out;
            node.bytes_before = sum(node.bytes_before, bytes_before);
            node.bytes_after = sum(node.bytes_after, bytes_after);
            node.bytes_in = sum(node.bytes_in, bytes_in);
        };
        Self { nodes: merge_rows(self.nodes, |row| row.name.clone(), add), ..self }
    }
}

impl RingStatus {
    /// Returns the status with one row for each node. A node is up if any of its shards is, and then waits
    /// for those that are down.
    #[must_use]
    pub fn by_node(mut self) -> Self {
        let mut down = BTreeMap::new();
        for row in &mut self.transfers {
            let (node, shard) = Shard::split_member_name(&row.node);
            let is_finished = self.state == Phase::Stable && row.adopted && row.clean;
            if !row.up && !is_finished {
                down.insert(node.to_owned(), shard.get());
            }
            rename_to_node(&mut row.node);
            row.unreachable_source.iter_mut().for_each(rename_to_node);
        }
        let add = |node: &mut TransferRow, shard: TransferRow| {
            let TransferRow {
                node: _,
                up,
                adopted,
                done,
                total,
                bytes,
                clean,
                progress,
                obstacle,
                unreachable_source,
                waits_for,
            } = shard;
            node.up |= up;
            node.adopted &= adopted;
            node.clean &= clean;
            node.done = node.done.saturating_add(done);
            node.total = node.total.saturating_add(total);
            node.bytes = node.bytes.saturating_add(bytes);
            node.progress = merge_progress(node.progress, progress);
            node.obstacle = node.obstacle.or(obstacle);
            node.unreachable_source = node.unreachable_source.take().or(unreachable_source);
            node.waits_for = node.waits_for.take().or(waits_for);
        };
        let mut transfers = merge_rows(self.transfers, |row| row.node.clone(), add);
        for row in transfers.iter_mut().filter(|row| row.up) {
            if let Some(shard) = down.get(&row.node) {
                row.unreachable_source = None;
                row.waits_for = Some(format!(
                    "its shard {shard}, which is down. Check the node's setting `shards`, and that \
                     the shard's port is open"
                ));
            }
        }
        Self { transfers, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_on_two_shards_of_a_node_names_it_once() {
        let members = ["db1", "db1/1", "db2/1"].map(str::to_owned);
        assert_eq!(*node_names(&members), ["db1", "db2"]);
    }

    #[test]
    fn node_waits_for_its_shard_that_is_down() {
        let row = |(node, up): (&str, bool)| TransferRow {
            node: node.to_owned(),
            up,
            adopted: up,
            total: 3,
            ..TransferRow::default()
        };
        let rows = [("a/1", false), ("a", true), ("b", false), ("b/1", false)].map(row).to_vec();
        let status = RingStatus { transfers: rows, ..RingStatus::default() }.by_node();
        let [a, b] = &status.transfers[..] else { panic!("{status:?}") };
        assert_eq!((&*a.node, a.up, a.adopted, a.total), ("a", true, false, 6));
        assert!(a.waits_for.as_ref().unwrap().starts_with("its shard 1, which is down"));
        assert_eq!((b.up, &b.waits_for), (false, &None));
    }
}

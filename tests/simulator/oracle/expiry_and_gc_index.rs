//! Checks that the due-work index has a row for every expiring value, tombstone and long version vector.
//!
//! The scrub cannot mask a wrong cursor, because it only adds missing rows. For values and tombstones it does
//! so only once they are overdue, long after this oracle has checked.

use quorate_model::storage::{
    RecordKey, Table,
    expiry_gc_schedule::{ScheduledTask, ScheduledTaskKind},
    format,
};

use super::Violation;
use crate::world::World;

const GUARANTEE: &str = "due work (P4)";

impl World {
    /// Checks that every record on a node's disk has its rows in the due-work index.
    pub(crate) fn check_due_rows(&mut self, node: usize) {
        if let Some((task, key)) = self.missing_due_row(node) {
            let detail = format!("{} lacks {task:?} for {key:?}", self.processes[node].name);
            self.record_check(Err(Violation::new(GUARANTEE, self.now, detail)));
        }
    }

    fn missing_due_row(&self, node: usize) -> Option<(ScheduledTask, RecordKey)> {
        let disk = &self.processes[node].disk;
        disk.readable(Table::Objects).iter().find_map(|(store_key, bytes)| {
            let key = RecordKey::parse_store_key(store_key)?;
            let state = format::decode(&key, bytes).ok()?.version_set;
            let expiry =
                state.expires_at_ms().map(|ms| (ScheduledTaskKind::Expiry, ms.div_ceil(1_000)));
            let garbage = if state.is_all_tombstones() {
                Some((ScheduledTaskKind::Tombstone, state.modified_at_ms() / 1_000))
            } else {
                let is_long =
                    self.options.limits.prunable_actors_min <= state.prunable_actors().len();
                is_long.then_some((ScheduledTaskKind::Compaction, 0))
            };
            let mut tasks = expiry
                .into_iter()
                .chain(garbage)
                .map(|(kind, second)| ScheduledTask { kind, unix_second: second });
            let missing =
                tasks.find(|task| disk.synced(Table::DueWork, &task.row_key(&key)).is_none())?;
            (!self.exempts_entry(GUARANTEE, node, |corrupt| *corrupt == key))
                .then_some((missing, key))
        })
    }
}

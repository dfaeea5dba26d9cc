//! Due work. At any time, a disk has the row of each expiring value, tombstone and long version vector.
//!
//! The scrub cannot hide a wrong cursor, since it acts only on rows that are missing. It adds those of values
//! and tombstones only when they are overdue, long after this oracle has looked.

use quorate_core::storage::{
    RecordKey, Table,
    due::{Kind, Need},
    format,
};

use super::Broken;
use crate::world::World;

const PROMISE: &str = "due work (P4)";

impl World {
    /// Checks that the records on a disk have their rows.
    pub(crate) fn check_due_rows(&mut self, node: usize) {
        if let Some((need, key)) = self.missing_due_row(node) {
            let detail = format!("{} lacks {need:?} for {key:?}", self.processes[node].name);
            self.rule(Err(Broken::new(PROMISE, self.now, detail)));
        }
    }

    fn missing_due_row(&self, node: usize) -> Option<(Need, RecordKey)> {
        let disk = &self.processes[node].disk;
        disk.readable(Table::Objects)
            .iter()
            .find_map(|(store_key, bytes)| {
                let key = RecordKey::parse(store_key)?;
                let state = format::decode(&key, bytes).ok()?.version_set;
                let expiry = state
                    .expires_at_ms()
                    .map(|ms| (Kind::Expiry, ms.div_ceil(1_000)));
                let garbage = if state.is_all_tombstones() {
                    Some((Kind::Tombstone, state.touched_at_ms() / 1_000))
                } else {
                    let is_long =
                        self.options.limits.closed_epochs_min <= state.closed_epochs().len();
                    is_long.then_some((Kind::Compaction, 0))
                };
                let mut needs = expiry
                    .into_iter()
                    .chain(garbage)
                    .map(|(kind, second)| Need { kind, second });
                let missing =
                    needs.find(|need| disk.synced(Table::Due, &need.row(&key)).is_none())?;
                (!self.excuses_entry(PROMISE, node, |damaged| *damaged == key))
                    .then_some((missing, key))
            })
    }
}

//! Generates the writes of batches, and the operations that race with them.

use quorate_wire::Condition;

use super::{Attempt, Workload};
use crate::{
    clients::history::{History, Op},
    oracle::read_consistency::ReadOracle,
};

impl Workload {
    /// Takes an unused key that was reserved for batches, and makes it available to all clients.
    pub(crate) fn take_reserved_key(&mut self) -> Option<u32> {
        self.options.batch_keys = self.options.batch_keys.checked_sub(1)?;
        u32::try_from(self.options.keys - self.options.batch_keys - 1).ok()
    }

    /// Returns a put as `quorate import` would send it, for `key` or else a random key.
    pub(crate) fn import_put(
        &mut self,
        now: u64,
        client: usize,
        key: Option<u32>,
        history: &mut History,
        read_oracle: &ReadOracle,
    ) -> Attempt {
        self.counts.operations += 1;
        let key = key.unwrap_or_else(|| self.pick_key(now));
        let mut op = Op::new(key, false, now);
        if self.options.conditional > 0 {
            op.condition = Condition::IfAbsent;
            op.frontier = read_oracle.begin_read(key, op.w, now).frontier;
        }
        self.choose_quorum_options(&mut op);
        let op = history.push(op);
        self.write(client, op, history)
    }

    /// Returns a random write to this key.
    pub(crate) fn racing_write(
        &mut self,
        now: u64,
        key: u32,
        history: &mut History,
        read_oracle: &ReadOracle,
    ) -> Attempt {
        self.counts.operations += 1;
        let client = self.rng.index(self.options.clients);
        let op = history.push(self.random_write(now, client, key, read_oracle));
        self.write(client, op, history)
    }
}

//! Passes timestamps and expiry times to the oracles.

use quorate_model::{
    storage::{Command, RecordKey, Table, Write, format},
    versions::HlcTimestamp,
};
use quorate_wire::Condition;

use crate::{
    clients::history::{OpIndex, ReadContext},
    oracle::{CheckResult, SiblingList, expiry, timestamps},
    world::{World, clock::unix_ms},
};

const MS: u64 = 1_000_000;

impl World {
    /// Checks the last-write-wins timestamp that a node gave to a write.
    pub(super) fn check_timestamp(&mut self, index: OpIndex, timestamp: HlcTimestamp) {
        let time_ms = unix_ms(self.now).saturating_add_signed(self.workload.time_offset_ms);
        let op = self.history.op(index);
        let is_strict = !(self.options.sloppy && op.sloppy) && self.options.replicas / 2 < op.w;
        let write = timestamps::TimestampedWrite {
            reads_first: (is_strict || op.condition != Condition::None)
                && op.timestamps.is_empty()
                && self.options.sites.client_sites.len() < 2,
            op: index,
            timestamp,
            time_ms: (!self.clocks_were_wrong).then_some(time_ms),
        };
        let result = self.timestamps.check_timestamp(&self.history, &write, self.now);
        self.record_check(result);
        self.history.ops[index.index()].timestamps.push(timestamp);
    }

    /// Records the earliest and the latest time at which a newly written value may expire.
    pub(crate) fn record_expiry_window(&mut self, index: OpIndex) {
        let ttl = self.history.op(index).ttl_ms * MS;
        if ttl == 0 {
            return;
        }
        let op = &mut self.history.ops[index.index()];
        let earliest = op.started + ttl;
        let latest = self.now + ttl;
        let before = op.expires.unwrap_or((earliest, latest));
        op.expires = Some((before.0.min(earliest), before.1.max(latest)));
    }

    /// Checks that a node whose clock may be wrong removes no value from its disk before the value expires.
    pub(crate) fn check_removals(&self, node: usize, command: &Command) -> CheckResult {
        let run = &self.options;
        let is_outvoted = run.classes.clock && run.may_skew_clock(node) && run.keeps_true_time();
        let (Command::Write { writes, .. }, true) = (command, is_outvoted) else {
            return Ok(());
        };
        for write in writes {
            if let Write::Put { table: Table::Objects, key, value } = write
                && let Some(old) = self.processes[node].disk.synced(Table::Objects, key)
                && let Some(key) = RecordKey::parse_store_key(key)
                && let (Ok(old), Ok(new)) =
                    (format::decode(&key, &old), format::decode(&key, value))
            {
                let name = &self.processes[node].name;
                let states = [&old.version_set, &new.version_set];
                expiry::check_no_early_removal(name, states, self.true_ms(self.now), self.now)?;
            }
        }
        Ok(())
    }

    /// Checks that a response shows no value after its expiry, and hides none before.
    pub(crate) fn check_expiry(
        &self,
        started: u64,
        listing: &SiblingList,
        seen: Option<&ReadContext>,
    ) -> CheckResult {
        let shown = seen.map_or(&listing.ops[..], |seen| &seen.ops);
        expiry::check_read(&self.history, started, listing, shown)
    }
}

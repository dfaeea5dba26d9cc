//! Passes timestamps and expiry times to the oracles: when values expire, and which count as expired.

use quorate_core::{
    model::versions::Stamp,
    storage::{Command, RecordKey, Table, Write, format},
};
use quorate_wire::Condition;

use crate::{
    clients::history::{OpIndex, Seen},
    oracle::{CheckResult, Listing, expiry, stamps},
    world::{World, clock::unix_ms},
};

const MS: u64 = 1_000_000;

impl World {
    /// Checks the last-write-wins timestamp that a node gave to a write.
    pub(super) fn check_stamp(&mut self, index: OpIndex, stamp: Stamp) {
        let time_ms = unix_ms(self.now).saturating_add_signed(self.workload.time_offset_ms);
        let op = self.history.op(index);
        let is_strict = !(self.options.sloppy && op.sloppy) && self.options.replicas / 2 < op.w;
        let minted = stamps::Minted {
            asks_first: (is_strict || op.condition != Condition::None)
                && op.stamps.is_empty()
                && self.options.sites.clients_in.len() < 2,
            op: index,
            stamp,
            time_ms: (!self.clocks_were_wrong).then_some(time_ms),
        };
        let ruling = self.stamps.minted(&self.history, &minted, self.now);
        self.rule(ruling);
        self.history.ops[index.at()].stamps.push(stamp);
    }

    /// Records the earliest and the latest time at which a newly minted value may expire.
    pub(crate) fn time_value(&mut self, index: OpIndex) {
        let lasts = self.history.op(index).ttl_ms * MS;
        if lasts == 0 {
            return;
        }
        let op = &mut self.history.ops[index.at()];
        let earliest = op.started + lasts;
        let latest = self.now + lasts;
        let before = op.expires.unwrap_or((earliest, latest));
        op.expires = Some((before.0.min(earliest), before.1.max(latest)));
    }

    /// Checks that a node whose clock may be wrong removes no value from its disk before the value expires.
    pub(crate) fn check_removals(&self, node: usize, command: &Command) -> CheckResult {
        let run = &self.options;
        let is_outvoted = run.classes.clock && run.may_be_wrong(node) && run.keeps_true_time();
        let (Command::Write { writes, .. }, true) = (command, is_outvoted) else {
            return Ok(());
        };
        for write in writes {
            if let Write::Put {
                table: Table::Objects,
                key,
                value,
            } = write
                && let Some(old) = self.processes[node].disk.synced(Table::Objects, key)
                && let Some(key) = RecordKey::parse(key)
                && let (Ok(old), Ok(new)) =
                    (format::decode(&key, &old), format::decode(&key, value))
            {
                let name = &self.processes[node].name;
                let states = [&old.version_set, &new.version_set];
                expiry::stored(name, states, self.true_ms(self.now), self.now)?;
            }
        }
        Ok(())
    }

    /// Checks that an answer shows no value after its expiry, and hides none before.
    pub(crate) fn check_expiry(
        &self,
        started: u64,
        listing: &Listing,
        seen: Option<&Seen>,
    ) -> CheckResult {
        let shown = seen.map_or(&listing.ops[..], |seen| &seen.ops);
        expiry::answered(&self.history, started, listing, shown)
    }
}

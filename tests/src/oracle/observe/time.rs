//! Passes timestamps and expiry times to the oracles: when values expire, and which count as expired.

use quorate_core::model::versions::Stamp;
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

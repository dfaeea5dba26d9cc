//! If hints complete a write's quorum in fewer than W zones, the coordinator waits for a healthy replica in
//! another zone. It waits for a quarter of the request's timeout, and for at most a second.

use std::collections::BTreeSet;

use quorate_ring::MemberId;
use quorate_wire::Response;

use super::{CheckResult, Violation};
use crate::{
    clients::{history::index_of, workload::Call},
    simulated_node::OpenRequest,
    world::World,
};

const GUARANTEE: &str = "zones of a sloppy quorum (P1)";
const WAIT_MAX: u64 = 1_000_000_000;

impl World {
    /// Checks the response to a write that `node` has coordinated itself, in a cluster with one site.
    pub(crate) fn check_zones(
        &self,
        node: usize,
        waiting: &OpenRequest,
        response: &Response,
    ) -> CheckResult {
        let (Call::Write(index), Response::Written(reply)) = (&waiting.attempt.call, response)
        else {
            return Ok(());
        };
        let op = self.history.op(*index);
        // A tenth of the wait allows for clock drift and for the time that a node reserves for its response.
        let has_waited =
            op.started + WAIT_MAX.min(waiting.attempt.timeout / 4) / 10 * 9 <= self.now;
        let is_coordinator =
            op.attempts == 1 && self.message_oracle.is_sole_coordinator(node, *index);
        if op.w <= reply.primaries || has_waited || !is_coordinator || self.options.sites.is_on() {
            return Ok(());
        }
        let ring = &self.rings.newest().ring;
        let zone = |name: &String| Some(&ring.member(MemberId::from_name(name))?.zone);
        let zones: BTreeSet<_> = reply.stored_on.iter().map(zone).collect();
        let ignored = self.layout.owners[index_of(op.key)].iter().find(|replica| {
            zones.len() < usize::from(op.w)
                && !zones.contains(&zone(&self.processes[**replica].name))
                && self.is_undisturbed_pair(node, **replica, op)
        });
        ignored.map_or(Ok(()), |replica| {
            let name = &self.processes[*replica].name;
            let copies = &reply.stored_on;
            let detail =
                format!("{index:?} was acknowledged on {copies:?}, without waiting for {name}");
            Err(Violation::new(GUARANTEE, self.now, detail))
        })
    }
}

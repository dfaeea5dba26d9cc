//! A simulated cluster for scenarios: scripted tests without random faults.
//!
//! All oracles stay enabled. Scenarios identify nodes by their position in a key's preference list:
//! `owner(key, 0)` coordinates, and the others hold copies.

pub mod admin;
pub mod large_clusters;

use quorate_runtime::effect::observability_event::{CoveragePoint, Event};
use quorate_wire::{Condition, ErrorCode, Response};

use crate::{
    clients::{
        history::{Op, OpIndex, ReadContext},
        workload::{CallOutcome, versions},
    },
    options::Options,
    simulated_node::Process,
    world::World,
};

const MS: u64 = 1_000_000;

/// A scripted simulation: a cluster without random faults, which a test drives step by step.
#[derive(Debug)]
pub struct TestCluster {
    /// The simulated world, for scripts that need more than puts and gets.
    pub world: World,
}

/// The result that a scripted test receives for a request.
#[derive(Clone, Debug)]
pub enum RequestResult {
    /// The writes whose versions the node returned, and the causal context of the response.
    Siblings(Vec<OpIndex>, Option<ReadContext>),
    /// The node returned an error with this code.
    Failed(ErrorCode),
    /// The request timed out, or the node was not listening.
    NoResponse,
}

impl RequestResult {
    /// Returns the writes whose versions the response contains, in order.
    ///
    /// # Panics
    ///
    /// If the response is an error, or there was no response.
    #[must_use]
    pub fn ops(&self) -> Vec<OpIndex> {
        match self {
            Self::Siblings(ops, _) => {
                let mut ops = ops.clone();
                ops.sort_unstable();
                ops
            }
            Self::Failed(_) | Self::NoResponse => {
                panic!("the scenario expected versions: {self:?}")
            }
        }
    }

    /// Returns the context, for a later write.
    ///
    /// # Panics
    ///
    /// If the response has no context.
    #[must_use]
    pub fn context(&self) -> ReadContext {
        match self {
            Self::Siblings(_, Some(seen)) => seen.clone(),
            Self::Siblings(_, None) | Self::Failed(_) | Self::NoResponse => {
                panic!("the scenario expected a context: {self:?}")
            }
        }
    }

    /// Returns the error code, if the response is an error.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Failed(code) => Some(*code),
            Self::Siblings(..) | Self::NoResponse => None,
        }
    }
}

impl TestCluster {
    /// Returns a simulated cluster of five ready nodes, for a scripted test.
    ///
    /// # Panics
    ///
    /// If the nodes do not become ready.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::with_options(Options::fault_free(seed))
    }

    /// Returns a simulated cluster with these options for a scripted test, after all nodes are ready.
    ///
    /// # Panics
    ///
    /// If the nodes do not become ready.
    #[must_use]
    pub fn with_options(options: Options) -> Self {
        let print = std::env::var_os("QUORATE_TRACE").is_some();
        let mut world = World::new(options, print);
        world.outcomes = Some(std::collections::BTreeMap::new());
        world.run_until(10_000 * MS);
        let ready = world.processes.iter().all(Process::is_ready);
        assert!(ready, "a fault-free cluster is ready after ten seconds");
        world.events = Some(Vec::new());
        Self { world }
    }

    /// Returns true if the node has reported a matching event since the cluster became ready.
    #[must_use]
    pub fn has_reported(&self, node: usize, matches: impl Fn(&Event) -> bool) -> bool {
        let mut events = self.world.events.iter().flatten();
        events.any(|(reporter, event)| *reporter == node && matches(event))
    }

    /// Returns true if the node has reported that it reached the code path with this `CoveragePoint`.
    #[must_use]
    pub fn has_reached(&self, node: usize, point: CoveragePoint) -> bool {
        self.has_reported(node, |event| *event == Event::Covered(point))
    }

    /// Returns the node at a position of a key's preference list.
    #[must_use]
    pub fn owner(&self, key: u32, position: usize) -> usize {
        self.world.layout.owners[crate::clients::history::index_of(key)][position]
    }

    /// Advances simulated time by `ms` milliseconds. Panics if a guarantee is violated meanwhile.
    pub fn wait(&mut self, ms: u64) {
        let until = self.world.now + ms * MS;
        self.world.run_until(until);
        self.check();
    }

    /// Puts a value. Returns the operation and its response.
    pub fn put(
        &mut self,
        node: usize,
        key: u32,
        seen: Option<ReadContext>,
    ) -> (OpIndex, RequestResult) {
        let op = self.prepare_write(key, false, seen, Condition::None);
        (op, self.send(node, op))
    }

    /// Puts a value of this many bytes. Returns the operation and its response.
    pub fn put_large(
        &mut self,
        node: usize,
        key: u32,
        seen: Option<ReadContext>,
        bytes: usize,
    ) -> (OpIndex, RequestResult) {
        let op = Op::new(key, false, self.world.now);
        let op = self.world.history.push(Op {
            seen,
            value_bytes: bytes,
            sloppy: self.world.options.sloppy,
            ..op
        });
        (op, self.send(node, op))
    }

    /// Deletes the versions that the context `seen` covers. Returns the operation and its response.
    pub fn delete(&mut self, node: usize, key: u32, seen: ReadContext) -> (OpIndex, RequestResult) {
        let op = self.prepare_write(key, true, Some(seen), Condition::None);
        (op, self.send(node, op))
    }

    /// Puts a value with a precondition. Returns the operation and its response.
    pub fn put_if(
        &mut self,
        node: usize,
        key: u32,
        seen: Option<ReadContext>,
        condition: Condition,
    ) -> (OpIndex, RequestResult) {
        let op = self.prepare_write(key, false, seen, condition);
        (op, self.send(node, op))
    }

    /// Creates an operation without sending it.
    pub fn prepare_write(
        &mut self,
        key: u32,
        delete: bool,
        seen: Option<ReadContext>,
        condition: Condition,
    ) -> OpIndex {
        let op = Op::new(key, delete, self.world.now);
        self.world.history.push(Op { seen, condition, sloppy: self.world.options.sloppy, ..op })
    }

    /// Sends an operation, for the first time or as a retry, and waits for the response.
    pub fn send(&mut self, node: usize, op: OpIndex) -> RequestResult {
        let serial = self.start_write(node, op);
        self.await_result(serial)
    }

    /// Sends an operation without waiting. Pass the returned number to [`await_result`](Self::await_result).
    pub fn start_write(&mut self, node: usize, op: OpIndex) -> u64 {
        let world = &mut self.world;
        let mut attempt = world.workload.write(0, op, &mut world.history);
        attempt.target = node;
        let serial = attempt.serial;
        world.send_request(attempt);
        serial
    }

    /// Reads a key.
    pub fn get(&mut self, node: usize, key: u32, r: u8) -> RequestResult {
        let world = &mut self.world;
        let read = world.read_oracle.begin_read(key, r, world.now);
        let mut attempt = world.workload.get(0, read, Some(r));
        attempt.target = node;
        let serial = attempt.serial;
        world.send_request(attempt);
        self.await_result(serial)
    }

    /// Reads a key with the context that the reader has seen.
    pub fn get_in_session(
        &mut self,
        node: usize,
        key: u32,
        r: u8,
        seen: &ReadContext,
    ) -> RequestResult {
        let world = &mut self.world;
        let read = world.read_oracle.begin_read(key, r, world.now);
        let attempt = world.workload.get(0, read, Some(r));
        let mut attempt = world.workload.with_context(attempt, seen);
        attempt.target = node;
        let serial = attempt.serial;
        world.send_request(attempt);
        self.await_result(serial)
    }

    /// Cancels an attempt at its node, without the delay of the network.
    pub fn cancel(&mut self, node: usize, serial: u64) {
        self.world.cancel(node, serial);
        self.check();
    }

    /// Waits for the response to an attempt.
    ///
    /// # Panics
    ///
    /// If a guarantee is violated meanwhile.
    pub fn await_result(&mut self, serial: u64) -> RequestResult {
        loop {
            self.check();
            let outcome = self.world.outcomes.as_ref().and_then(|outcomes| outcomes.get(&serial));
            let Some(outcome) = outcome else {
                self.world.step();
                continue;
            };
            return match outcome {
                CallOutcome::Response(response, seen) => self.to_result(response, seen.clone()),
                CallOutcome::ConnectionRefused | CallOutcome::Timeout => RequestResult::NoResponse,
            };
        }
    }

    fn to_result(&self, response: &Response, seen: Option<ReadContext>) -> RequestResult {
        if let Response::Error(error) = response {
            return RequestResult::Failed(error.code);
        }
        let (versions, _) = versions(response).unwrap_or_default();
        let ops = versions.iter().filter_map(|version| self.world.history.find(&version.op_id));
        RequestResult::Siblings(ops.collect(), seen)
    }

    /// Ends all faults and checks that the replicas agree and nothing acknowledged is lost.
    ///
    /// # Panics
    ///
    /// If a guarantee is violated.
    pub fn finish(mut self) {
        if let Err(violation) = self.world.heal_and_check() {
            panic!("{violation}");
        }
        self.check();
    }

    fn check(&self) {
        if let Some(violation) = &self.world.violation {
            panic!("{violation}");
        }
    }
}

//! Operator requests for scripted tests: changes of the ring and of buckets, sent to a node that the test
//! chooses.
//!
//! Requests can be sent without waiting for the response, so that the node can die meanwhile.

use std::sync::Arc;

use bytes::Bytes;
use quorate_ring::{ClusterConfig, Phase};
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, BucketRequest, ErrorBody, ErrorCode, Mode, Request,
    Response, RingRequest, RingStatus, StagedChange, WriteRequest,
};

use crate::{
    clients::workload::{Call, CallOutcome},
    test_cluster::TestCluster,
};

const MS: u64 = 1_000_000;
/// The timeout of a request about the ring.
const RING_TIMEOUT_MS: u32 = 1_000;

/// A ring change for one node, which a scripted test can stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeChange {
    /// The node joins the ring.
    Join,
    /// The node leaves the ring.
    Leave,
    /// The node is removed from the ring as dead.
    Remove,
    /// The node gets the weight 2.
    Weight,
}

/// The result of a ring request. `Err(None)` means that no ring status or error was received.
pub type RingResult = Result<RingStatus, Option<ErrorBody>>;

impl TestCluster {
    /// Sends an operator's request to a node without waiting. Pass the returned number to
    /// [`await_ring`](Self::await_ring).
    pub fn start_ring(&mut self, node: usize, request: RingRequest) -> u64 {
        self.start_admin(node, request.with_timeout(RING_TIMEOUT_MS), RING_TIMEOUT_MS)
    }

    /// Asks a node to create or change a bucket without waiting. Pass the returned number to
    /// [`await_bucket`](Self::await_bucket).
    pub fn start_bucket(&mut self, node: usize, request: BucketRequest) -> u64 {
        self.start_admin(node, request.with_timeout(5_000), 5_000)
    }

    /// Waits for the response to a bucket request.
    ///
    /// # Errors
    ///
    /// The node's error, or none if there was no response.
    pub fn await_bucket(&mut self, serial: u64) -> Result<BucketInfo, Option<ErrorBody>> {
        match self.await_admin(serial) {
            Some(Response::Bucket(bucket)) => Ok(bucket),
            Some(Response::Error(error)) => Err(Some(error)),
            _ => Err(None),
        }
    }

    /// Creates a strong bucket with `n` replicas, and writes the empty value to the keys "0", "1" and
    /// so on. No oracle checks their values.
    ///
    /// # Panics
    ///
    /// If a request fails.
    pub fn fill_bucket(&mut self, node: usize, name: &str, n: u8, keys: u128) {
        let timeout_ms = 5_000;
        let options =
            BucketOptions { mode: Some(Mode::Strong), n: Some(n), ..BucketOptions::default() };
        let create = BucketChange::Create(options).for_bucket(name).with_timeout(timeout_ms);
        let puts = (0..keys).map(|number| {
            Request::Put(WriteRequest {
                bucket: name.to_owned(),
                key: number.to_string().into(),
                value: Some(Bytes::new()),
                op_id: Bytes::copy_from_slice(&number.to_be_bytes()),
                timeout_ms,
                ..WriteRequest::default()
            })
        });
        for request in std::iter::once(create).chain(puts) {
            let reply = self.request(node, request, timeout_ms);
            let is_done = matches!(reply, Some(Response::Bucket(_) | Response::Written(_)));
            assert!(is_done, "{reply:?}");
        }
    }

    /// Sends a request to a node, and waits for the response, which no oracle checks.
    pub fn request(&mut self, node: usize, request: Request, timeout_ms: u32) -> Option<Response> {
        let serial = self.start_admin(node, request, timeout_ms);
        self.await_admin(serial)
    }

    /// Sends a request that no oracle checks, without waiting. Pass the returned number to
    /// [`await_result`](Self::await_result).
    pub fn start_admin(&mut self, node: usize, request: Request, timeout_ms: u32) -> u64 {
        let world = &mut self.world;
        let client = world.options.workload.clients;
        // Wait a second longer than the request's timeout, so that the node's own timeout error can arrive.
        let budget = u64::from(timeout_ms + 1_000) * MS;
        let workload = &mut world.workload;
        let attempt = workload.attempt(client, node, budget, Call::Admin, request);
        let serial = attempt.serial;
        world.send_request(attempt);
        serial
    }

    /// Waits for the response to a ring request.
    pub fn await_ring(&mut self, serial: u64) -> RingResult {
        match self.await_admin(serial) {
            Some(Response::RingChange(reply)) => Ok(*reply),
            Some(Response::Error(error)) => Err(Some(error)),
            _ => Err(None),
        }
    }

    /// Waits for the response to [`start_admin`](Self::start_admin).
    pub fn await_admin(&mut self, serial: u64) -> Option<Response> {
        self.await_result(serial);
        let outcome = self.world.outcomes.as_ref().and_then(|all| all.get(&serial));
        let Some(CallOutcome::Response(response, _)) = outcome else {
            return None;
        };
        Some(Response::clone(response))
    }

    /// Sends the operator's request to a node, and waits for the response.
    pub fn ring_request(&mut self, node: usize, request: RingRequest) -> RingResult {
        let serial = self.start_ring(node, request);
        self.await_ring(serial)
    }

    /// Stages ring changes through a node, given as pairs of change and node. Returns the digest of the plan.
    ///
    /// # Panics
    ///
    /// If the node rejects one of the changes.
    pub fn stage(&mut self, by: usize, changes: &[(NodeChange, usize)]) -> String {
        for (stage, node) in changes {
            let node = format!("n{}", node + 1);
            let request = RingRequest::Stage(match stage {
                NodeChange::Join => {
                    StagedChange::Join { nodes: vec![node], zone: None, weight: None }
                }
                NodeChange::Leave => StagedChange::Leave { node },
                NodeChange::Remove => StagedChange::Remove { node },
                NodeChange::Weight => StagedChange::Weight { node, weight: 2 },
            });
            let mut result = self.ring_request(by, request.clone());
            // If messages are lost, not all nodes may have confirmed the staged change in time.
            let unknown =
                |it: &RingResult| matches!(it, Err(Some(e)) if e.code == ErrorCode::UnknownOutcome);
            while unknown(&result) {
                result = self.ring_request(by, request.clone());
            }
            assert!(result.is_ok(), "{request:?}: {result:?}");
        }
        self.plan_digest(by).expect("a plan")
    }

    /// Asks a node for the plan of the staged ring changes, and returns its digest. Returns `None` if
    /// the node has no plan.
    pub fn plan_digest(&mut self, node: usize) -> Option<String> {
        let serial = self.start_ring(node, RingRequest::Plan);
        let Response::Plan(plan) = self.await_admin(serial)? else {
            return None;
        };
        Some(plan.digest)
    }

    /// Returns the newest configuration that any node has adopted.
    #[must_use]
    pub fn config(&self) -> Arc<ClusterConfig> {
        Arc::clone(self.world.rings.newest())
    }

    /// Returns true if all running nodes have the newest ring, it is stable, and no node holds records
    /// that it does not own.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let newest = self.config();
        let machines = self.world.processes.iter();
        newest.phase == Phase::Stable
            && machines.filter_map(|process| process.machine.as_ref()).all(|node| {
                node.state_view().is_data_movement_done()
                    && node.state_view().config().hash() == newest.hash()
            })
    }

    /// Returns true if node `by` reports that the ring change has ended, and that all nodes have handed over
    /// their records.
    pub fn reports_change_done(&mut self, by: usize) -> bool {
        let result = self.ring_request(by, RingRequest::Transfers);
        let done = |reply: RingStatus| {
            let mut rows = reply.transfers.iter();
            reply.state == Phase::Stable && rows.all(|row| row.adopted && row.clean)
        };
        result.is_ok_and(done)
    }

    /// Waits until the ring is settled. Returns how long that took, in milliseconds.
    ///
    /// # Panics
    ///
    /// If it takes longer than 15 minutes.
    pub fn wait_until_settled(&mut self) -> u64 {
        let began = self.world.now;
        while !self.is_settled() {
            self.wait(10);
            let waited = self.world.now - began;
            assert!(waited < 900_000 * MS, "{:?}", self.config().note);
        }
        (self.world.now - began) / MS
    }
}

/// Returns the request that commits a plan.
#[must_use]
pub fn commit(digest: &str) -> RingRequest {
    RingRequest::Commit { digest: digest.to_owned(), force: None }
}

//! An administrator who revokes users while the ring changes. No configuration may drop a revocation.

use std::collections::BTreeSet;

use quorate_wire::{AccessChange, AccessRequest, Request, Response, Subject};

use crate::{
    oracle::{CheckResult, Violation},
    world::{World, rng::Rng},
};

const GUARANTEE: &str = "revocations persist";

#[derive(Debug)]
pub(crate) struct Revocations {
    rng: Rng,
    is_on: bool,
    /// The users whose revocation a node has acknowledged.
    pub(crate) acknowledged: BTreeSet<String>,
}

impl Revocations {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed, 0xacce);
        Self { is_on: rng.chance(250_000), rng, acknowledged: BTreeSet::new() }
    }
}

impl World {
    /// Sometimes revokes a new user. Call it with a ring request, so that both compete for the same epoch.
    pub(crate) fn maybe_revoke(&mut self) {
        let Revocations { rng, is_on, .. } = &mut self.revocations;
        if *is_on && self.faults_on && rng.chance(300_000) {
            let node = rng.index(self.processes.len());
            let change = AccessChange::Revoke {
                subject: Subject::User(format!("u{}", self.now)),
                even_own: false,
            };
            self.send_admin_to(node, AccessRequest::Change(change).with_timeout(3_000));
        }
    }

    /// Records the response if it acknowledges a revocation.
    pub(crate) fn record_revocation(&mut self, request: &Request, response: &Response) {
        if let (Request::Access(request), Response::Access(_)) = (request, response)
            && let AccessRequest::Change(AccessChange::Revoke { subject, .. }) = &request.action
            && let Subject::User(user) = subject
        {
            self.revocations.acknowledged.insert(user.clone());
        }
    }

    /// Checks that all nodes apply every acknowledged revocation. Call it after the cluster has recovered.
    pub(crate) fn check_revocations(&self) -> CheckResult {
        for process in self.survivors() {
            let Some(node) = &process.machine else {
                continue;
            };
            let is_revoked = |user: &String| {
                node.state_view().access_rules().rules().revoked_users.contains(user)
            };
            let mut expected = self.revocations.acknowledged.iter();
            if let Some(user) = expected.find(|user| !is_revoked(user)) {
                let detail = format!("{} accepts the revoked user {user}", process.name);
                return Err(Violation::new(GUARANTEE, self.now, detail));
            }
        }
        Ok(())
    }
}

//! Decides whether a request for a strong key had to succeed.

use bytes::Bytes;
use quorate_ring::{NodeId, NodeUuid, Token};
use quorate_wire::{Limit, Request, Response};

use super::{BUDGET_MIN, Degree, SETTLED};
use crate::{
    clients::workload::Call,
    options::STRONG_BUCKET,
    oracle::{
        availability::is_refusal,
        excuse_if,
        strong_availability::{PROMISE, has_majorities, refused},
    },
    process::Waiting,
    world::{World, layout::TOKEN_SEED},
};

const OLDER_RING: &str = "a node cannot learn of the ring in which it has a majority";

impl World {
    /// Checks that a node refuses a request for a strong key only if it lacks a healthy majority.
    pub(crate) fn check_strong_refusal(
        &mut self,
        node: usize,
        waiting: &Waiting,
        response: &Response,
    ) {
        let attempt = &waiting.attempt;
        if !matches!(attempt.call, Call::Strong(..) | Call::Queue(..)) {
            return;
        }
        let key = if let Request::Get(get) = &attempt.request {
            &get.key
        } else if let Request::Put(write) | Request::Delete(write) = &attempt.request {
            &write.key
        } else {
            return;
        };
        let began = waiting.deadline.saturating_sub(attempt.budget);
        if attempt.budget < BUDGET_MIN || !self.is_strong_answer_owed(node, key, began) {
            return;
        }
        let Response::Error(error) = response else {
            self.strong.owed_in_changes += u64::from(!self.rings.is_stable());
            return;
        };
        let is_busy = self.has_met_a_limit(node, key, began);
        // `check_date` judges whether the key may have forgotten the write.
        if is_refusal(error)
            && error.limit != Some(Limit::RememberedOperations)
            && !excuse_if(is_busy, PROMISE, "the asked node or an owner is at a limit")
            && !excuse_if(
                self.is_cut_off_in_an_older_ring(node, key, began),
                PROMISE,
                OLDER_RING,
            )
        {
            let name = &self.processes[node].name;
            let config = self.rings.newest();
            let broken = refused(name, key, config, error, self.now);
            self.rule(Err(broken));
        }
    }

    /// Returns whether `node` lacks a majority in the newest configuration that it or any node within its
    /// reach has. It must refuse then, whatever the other side of a network partition has decided since.
    fn is_cut_off_in_an_older_ring(&self, node: usize, key: &Bytes, began: u64) -> bool {
        let since = began.saturating_sub(SETTLED);
        let reached = (0..self.processes.len()).filter(|other| {
            let serves = self.health.nodes[*other].since(Degree::Serves);
            serves.is_some_and(|at| at <= since) && self.hear_each_other(node, *other, since)
        });
        let known = reached
            .filter_map(|other| self.health.adoptions[other].range(..=since).next_back())
            .max_by_key(|(_, config)| config.epoch);
        let token = Token::of(TOKEN_SEED, STRONG_BUCKET, key);
        let healthy = self.voters_around(node, since);
        known.is_some_and(|(_, config)| {
            !has_majorities(config, token, self.layout.strong_placement, &healthy)
        })
    }

    /// Returns whether `node`, or an owner of the key, has met one of its limits since the request `began`.
    fn has_met_a_limit(&self, node: usize, key: &Bytes, began: u64) -> bool {
        let token = Token::of(TOKEN_SEED, STRONG_BUCKET, key);
        let owns = |other: usize| {
            let configs = self.rings.since(began.saturating_sub(SETTLED));
            let mut rings = configs.flat_map(|config| config.old.iter().chain([&config.ring]));
            let id = self.processes[other].id;
            rings.any(|ring| {
                ring.owners(token, self.layout.strong_placement)
                    .contains(&id)
            })
        };
        (0..self.processes.len())
            .filter(|other| self.health.refused_at[*other].is_some_and(|at| began <= at))
            .any(|other| other == node || owns(other))
    }

    /// Returns whether the key had a healthy majority of owners in each ring, under every configuration
    /// that a node may have followed since the request `began`.
    fn is_strong_answer_owed(&self, node: usize, key: &Bytes, began: u64) -> bool {
        let options = &self.options;
        let is_prompt = options.delivers_in_time() && options.strong.late == 0;
        // A node outside the ring becomes known through the member list, which one peer a second receives.
        let is_member = self
            .rings
            .newest()
            .directory(self.processes[node].id)
            .is_some();
        let unknown = u64::from(!is_member) * self.processes.len() as u64 * 1_000_000_000;
        let Some(since) = began
            .checked_sub(SETTLED.max(unknown))
            .filter(|_| is_prompt)
        else {
            return false;
        };
        let healthy = self.voters_around(node, since);
        let token = Token::of(TOKEN_SEED, STRONG_BUCKET, key);
        let mut configs = self.rings.since(since);
        healthy.contains(&self.processes[node].id)
            && configs
                .all(|config| has_majorities(config, token, self.layout.strong_placement, &healthy))
    }

    /// Returns the nodes that have been healthy, and could reach `node` and each other, since the given time.
    /// A node that has lost its data directory, or has damaged records, does not vote for some time.
    fn voters_around(&self, node: usize, since: u64) -> Vec<NodeId> {
        let mut healthy: Vec<usize> = Vec::new();
        for other in [node].into_iter().chain(0..self.processes.len()) {
            let well = self.health.nodes[other].since(Degree::HasRoom);
            let hears = |known: &usize| self.hear_each_other(*known, other, since);
            if well.is_some_and(|at| at <= since)
                && !self.message_oracle.lost_at.contains_key(&other)
                && !self.strong.harmed.contains(&other)
                && !self.cannot_register(other, since)
                && healthy.iter().all(hears)
            {
                healthy.push(other);
            }
        }
        healthy.iter().map(|at| self.processes[*at].id).collect()
    }

    /// Returns whether a process has started, and could not reach a majority of all members since. It may
    /// run on a restored directory, so it must not vote on keys that other sites have too. A founder does
    /// not vote at all until such a majority has recorded its directory.
    fn cannot_register(&self, node: usize, since: u64) -> bool {
        let voters = &self.rings.newest().voters;
        let answers = |other: &usize| {
            let stores = self.health.nodes[*other].since(Degree::Stores);
            stores.is_some_and(|at| at <= since) && self.hear_each_other(node, *other, since)
        };
        let numbers = voters
            .iter()
            .filter_map(|voter| self.indexes.get(&voter.node));
        let is_founding =
            self.rings.newest().directory(self.processes[node].id) == Some(NodeUuid::ANY);
        2 * numbers.copied().filter(answers).count() <= voters.len()
            && (is_founding || self.processes[node].serves_its_site)
    }
}

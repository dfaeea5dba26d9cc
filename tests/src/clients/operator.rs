//! An operator who changes the ring during a run.
//!
//! The operator stages a change, asks for the plan, and commits it; sometimes aborts it. Each
//! request goes to a random node, which may be down. The operator gives a node up only if it is dead for
//! good (see `node_loss`).

use std::collections::BTreeSet;

use quorate_ring::{ClusterConfig, Partition, Phase, Placement};
use quorate_wire::{Request, Response, RingRequest};

use crate::{options::Options, world::rng::Rng};

/// The fewest members in the ring, unless it was founded with fewer: as many as there are replicas.
const MEMBERS_MIN: usize = 3;

/// Draws the operator's requests.
#[derive(Debug)]
pub struct Operator {
    interval: u64,
    names: Vec<String>,
    /// Owners replaced so far, if each is to be replaced in turn.
    turns: Option<usize>,
    /// Whether the ring may shrink to one member.
    is_small: bool,
    rng: Rng,
}

impl Operator {
    /// The operator of a run.
    #[must_use]
    pub fn new(options: &Options, names: Vec<String>) -> Self {
        Self {
            interval: options.ring_interval.unwrap_or(0),
            names,
            turns: options.replaces_in_turn.then_some(0),
            is_small: options.nodes < MEMBERS_MIN,
            rng: Rng::new(options.seed, 0x3077),
        }
    }

    /// Time until the next request, in nanoseconds.
    pub fn pause(&mut self) -> u64 {
        self.rng.exponential(self.interval)
    }

    /// The node that receives the next request.
    pub fn target(&mut self) -> usize {
        self.rng.index(self.names.len())
    }

    /// The next request for this configuration, if any.
    pub fn ask(&mut self, config: &ClusterConfig) -> Option<Request> {
        if config.phase != Phase::Stable {
            let verb = "abort".to_owned();
            let abort = RingRequest { verb, ..request() };
            return (self.rng.chance(150_000)).then_some(Request::RingChange(abort));
        }
        let members: BTreeSet<&str> = config
            .ring
            .members()
            .iter()
            .map(|member| member.name.as_str())
            .collect();
        let names = self.names.iter().cloned();
        let (inside, outside): (Vec<String>, Vec<String>) =
            names.partition(|name| members.contains(name.as_str()));
        let mut asked = request();
        if let Some(turn) = self.turns.filter(|_| !outside.is_empty()) {
            let owners = config
                .ring
                .partition_owners(Partition(0), Placement::new(3));
            let member = config.ring.member(owners[turn % owners.len()])?;
            "replace".clone_into(&mut asked.verb);
            asked.node.clone_from(&member.name);
            asked.other.clone_from(self.rng.pick(&outside));
            self.turns = Some(turn + 1);
            return Some(Request::RingChange(asked));
        }
        match self.rng.below(8) {
            0..=2 if !outside.is_empty() => {
                "join".clone_into(&mut asked.verb);
                asked.node.clone_from(self.rng.pick(&outside));
            }
            3 | 4 if inside.len() > if self.is_small { 1 } else { MEMBERS_MIN } => {
                "leave".clone_into(&mut asked.verb);
                asked.node.clone_from(self.rng.pick(&inside));
            }
            5 if !outside.is_empty() => {
                "replace".clone_into(&mut asked.verb);
                asked.node.clone_from(self.rng.pick(&inside));
                asked.other.clone_from(self.rng.pick(&outside));
            }
            6 => {
                "weight".clone_into(&mut asked.verb);
                asked.node.clone_from(self.rng.pick(&inside));
                asked.weight = Some(u32::try_from(self.rng.between(1, 3)).expect("small"));
            }
            7 if self.rng.chance(500_000) => {
                "resize".clone_into(&mut asked.verb);
                let now = config.ring.partitions().count();
                asked.partitions = if now < 64 { now * 2 } else { now / 2 };
            }
            _ => "plan".clone_into(&mut asked.verb),
        }
        Some(Request::RingChange(asked))
    }

    /// The next request to give up a node that is dead for good.
    pub fn give_up(&mut self, node: String) -> Request {
        // Changes that were staged before may prevent a plan, or its commit.
        let verb = if self.rng.chance(200_000) {
            "unstage"
        } else {
            "remove"
        };
        Request::RingChange(RingRequest {
            verb: verb.to_owned(),
            node,
            ..request()
        })
    }

    /// The next request after this answer, if any.
    pub fn heard(&mut self, response: &Response) -> Option<Request> {
        let Response::RingChange(answer) = response else {
            return None;
        };
        if let Some(plan) = &answer.plan {
            // Several staged leaves may add up. A single member would not survive a lost directory.
            let members = plan.nodes.iter().filter(|node| node.after > 0).count();
            if members == 1 && !self.is_small {
                let verb = "unstage".to_owned();
                return Some(Request::RingChange(RingRequest { verb, ..request() }));
            }
            let commit = RingRequest {
                verb: "commit".to_owned(),
                digest: plan.digest.clone(),
                ..request()
            };
            return Some(Request::RingChange(commit));
        }
        let gives_up = answer.staged.iter().any(|it| it.starts_with("remove"));
        let wants = gives_up || (answer.state == "stable" && !answer.staged.is_empty());
        // Not always, so that several changes may come together in one plan.
        (wants && self.rng.chance(700_000)).then(|| {
            let verb = "plan".to_owned();
            Request::RingChange(RingRequest { verb, ..request() })
        })
    }
}

fn request() -> RingRequest {
    RingRequest {
        timeout_ms: 3_000,
        ..RingRequest::default()
    }
}

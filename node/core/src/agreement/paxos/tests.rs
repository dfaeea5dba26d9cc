//! Checks Paxos under every order of events: no epoch ever gets two values.
//!
//! The model has three voters and two proposers. Messages are never removed and may be delivered
//! again at any time, which covers loss, delay, duplicates and reordering. A voter's response is sent
//! only once its state is durable; a crash undoes the rest. A proposer that crashes starts again
//! with another boot number.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_ring::MemberId;
use quorate_runtime::message::config_paxos::{Ballot, Vote};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use super::{Acceptor, Proposer, ProposerStep};

#[derive(Clone, Debug)]
enum PaxosMessage {
    Prepare(usize, Ballot),
    Propose(usize, Ballot, Bytes),
    Vote(usize, MemberId, Ballot, Vote),
}

/// Whether the voters' state survives a crash. `Volatile` is a deliberate bug that the model must detect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VoterStorage {
    Durable,
    Volatile,
}

struct Voter {
    id: MemberId,
    in_memory: Acceptor,
    durable: Acceptor,
    unsent: Vec<PaxosMessage>,
}

struct PaxosModel {
    voters: Vec<Voter>,
    proposers: Vec<Option<Proposer>>,
    boots: Vec<u64>,
    network: Vec<(usize, PaxosMessage)>,
    accepts: BTreeMap<Ballot, (Bytes, BTreeSet<MemberId>)>,
    chosen: BTreeSet<Bytes>,
    rng: Pcg64Mcg,
    storage: VoterStorage,
}

impl PaxosModel {
    fn new(seed: u64, storage: VoterStorage) -> Self {
        let voter = |id| Voter {
            id: MemberId::new(id),
            in_memory: Acceptor::new(2),
            durable: Acceptor::new(2),
            unsent: Vec::new(),
        };
        Self {
            voters: (0..3).map(voter).collect(),
            proposers: vec![None, None],
            boots: vec![0, 0],
            network: Vec::new(),
            accepts: BTreeMap::new(),
            chosen: BTreeSet::new(),
            rng: Pcg64Mcg::seed_from_u64(seed),
            storage,
        }
    }

    fn begin(&mut self, at: usize) {
        let proposer = self.proposers[at].get_or_insert_with(|| {
            self.boots[at] += 1;
            let own = Ballot { round: 0, uuid: at as u128 + 1, boot: self.boots[at] };
            let value = format!("value {at}.{}", self.boots[at]);
            let voters = (0..3).map(MemberId::new).collect();
            Proposer::new(2, voters, 2, value.into(), own)
        });
        let ballot = proposer.begin_ballot();
        for voter in 0..3 {
            self.network.push((voter, PaxosMessage::Prepare(at, ballot)));
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..20) {
            0 | 1 => {
                let at = self.rng.random_range(0..2);
                self.begin(at);
            }
            2 => {
                let at = self.rng.random_range(0..2);
                self.proposers[at] = None;
            }
            3 => {
                let at = self.rng.random_range(0..3);
                let voter = &mut self.voters[at];
                voter.unsent.clear();
                voter.in_memory = match self.storage {
                    VoterStorage::Durable => {
                        let bytes = voter.durable.to_bytes();
                        Acceptor::from_bytes(&bytes).expect("its own bytes")
                    }
                    VoterStorage::Volatile => Acceptor::new(2),
                };
            }
            4..=8 => {
                let at = self.rng.random_range(0..3);
                self.sync(at);
            }
            _ if self.network.is_empty() => {}
            _ => {
                let at = self.rng.random_range(0..self.network.len());
                let (to, message) = self.network[at].clone();
                self.deliver(to, message);
            }
        }
    }

    /// Makes a voter's state durable, which releases its pending responses to the proposers.
    fn sync(&mut self, at: usize) {
        let voter = &mut self.voters[at];
        voter.durable = voter.in_memory.clone();
        let id = voter.id;
        for message in std::mem::take(&mut voter.unsent) {
            if let PaxosMessage::Vote(to, _, ballot, vote) = &message {
                if *vote == Vote::Accepted {
                    let (value, accepted) = self.accepts.get_mut(ballot).expect("was proposed");
                    accepted.insert(id);
                    if accepted.len() >= 2 {
                        self.chosen.insert(value.clone());
                    }
                }
                self.network.push((*to, message));
            }
        }
    }

    fn deliver(&mut self, to: usize, message: PaxosMessage) {
        match message {
            PaxosMessage::Prepare(from, ballot) => {
                let voter = &mut self.voters[to];
                let vote = voter.in_memory.prepare(ballot);
                voter.unsent.push(PaxosMessage::Vote(from, voter.id, ballot, vote));
            }
            PaxosMessage::Propose(from, ballot, value) => {
                let voter = &mut self.voters[to];
                let vote = voter.in_memory.accept(ballot, value);
                voter.unsent.push(PaxosMessage::Vote(from, voter.id, ballot, vote));
            }
            PaxosMessage::Vote(_, from, ballot, vote) => {
                let Some(proposer) = &mut self.proposers[to] else {
                    return;
                };
                match proposer.on_vote(from, ballot, vote) {
                    ProposerStep::Propose(ballot, value) => {
                        let entry = (value.clone(), BTreeSet::new());
                        self.accepts.insert(ballot, entry);
                        for voter in 0..3 {
                            let message = PaxosMessage::Propose(to, ballot, value.clone());
                            self.network.push((voter, message));
                        }
                    }
                    ProposerStep::Chosen(value) => {
                        assert!(self.chosen.contains(&value), "learned what was not chosen");
                    }
                    ProposerStep::Wait | ProposerStep::Preempted => {}
                }
            }
        }
    }
}

fn run_histories(count: u64, storage: VoterStorage) -> (u64, u64) {
    let mut decided = 0;
    let mut forked = 0;
    for seed in 0..count {
        let mut world = PaxosModel::new(seed, storage);
        for _ in 0..240 {
            world.step();
        }
        decided += u64::from(!world.chosen.is_empty());
        forked += u64::from(world.chosen.len() > 1);
    }
    (decided, forked)
}

#[test]
fn paxos_chooses_at_most_one_value_per_epoch() {
    let (decided, forked) = run_histories(20_000, VoterStorage::Durable);
    assert_eq!(forked, 0);
    assert!(decided > 1_000, "only {decided} histories came to a decision");
}

#[test]
fn model_detects_fork_when_voters_lose_promises() {
    let (_, forked) = run_histories(20_000, VoterStorage::Volatile);
    assert!(forked > 0, "the model cannot see a fork");
}

#[test]
fn acceptor_decoding_detects_bit_flips_and_truncation() {
    let mut acceptor = Acceptor::new(7);
    let ballot = Ballot { round: 3, uuid: 4, boot: 5 };
    acceptor.accept(ballot, Bytes::from_static(b"value"));
    let good = acceptor.to_bytes();
    assert_eq!(Acceptor::from_bytes(&good), Ok(acceptor));
    for at in 0..good.len() {
        let mut bad = good.to_vec();
        bad[at] ^= 1;
        assert!(Acceptor::from_bytes(&bad.into()).is_err());
        assert!(Acceptor::from_bytes(&good.slice(..at)).is_err());
    }
}

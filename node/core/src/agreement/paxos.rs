//! Decides one value per epoch, by single-decree Paxos (the Synod of Lamport, 1998).
//!
//! The voters of an epoch choose one value, however many nodes propose or fail. An `Acceptor` keeps
//! what a voter has promised and accepted; its responses may be sent only once that state is durable.
//! A `Proposer` first asks a majority for accepted values. If there is one, it proposes that
//! instead of its own. Values are opaque bytes here.
//!
//! Not decided here: what a value means, who votes, when to propose, how a decision spreads.

mod acceptor;
mod proposer;
#[cfg(test)]
mod tests;

pub(crate) use acceptor::Acceptor;
pub(crate) use proposer::{Proposer, ProposerStep};

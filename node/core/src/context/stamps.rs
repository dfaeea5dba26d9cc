//! Keeps the clock of last-write-wins buckets close to the cluster's time.
//!
//! Peers report their clocks whenever bucket catalogues are compared. While there is a
//! last-write-wins bucket, the node also stores an upper bound for its stamps. It checks that bound
//! at every comparison, early enough that the time never reaches it.

use quorate_ring::NodeId;

use crate::{
    api::Output,
    cluster::hybrid_clock::META_BOUND_KEY,
    context::Cx,
    event::Event,
    outbox::Then,
    storage::{Command, Table},
};

impl Cx<'_> {
    /// Handles a peer's clock reading, which must be the answer to an open question.
    pub(crate) fn hear_clock(&mut self, from: NodeId, wall_ms: u64) {
        if from == self.cluster.me || wall_ms == 0 {
            return;
        }
        self.clock.heard(from, wall_ms, self.now);
        // In a small cluster, nodes that have left the ring help to outvote a wrong clock.
        let cluster = self.cluster;
        self.clock.retain(|peer| cluster.knows(peer));
        self.correct_stamps();
    }

    /// Releases the clock from stamps that this node issued while most clocks were wrong.
    fn correct_stamps(&mut self) {
        let members = self.cluster.ring.members().len();
        if let Some(ahead_ms) = self.clock.correct(self.now, members) {
            self.out.event(Event::ClocksCorrected { ahead_ms });
        }
    }

    /// Reads the bound that an earlier process stored, then keeps our own bound ahead of the time.
    pub(crate) fn lease_stamps(&mut self) {
        if !self.cluster.catalogue.has_lww() {
            return;
        }
        self.correct_stamps();
        if self.clock.wants_to_read() {
            let ticket = self.out.ticket();
            self.clock.reading(ticket);
            self.out.push(Output::Store(Command::Read {
                ticket,
                table: Table::Meta,
                key: META_BOUND_KEY.into(),
            }));
        } else if let Some(write) = self.clock.extend(self.now, self.out.next_ticket()) {
            self.out.persist(vec![write], Then::Stamps);
        }
    }
}

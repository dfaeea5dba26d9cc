//! Decides who may change the state that several parts read.
//!
//! Every part reads a [`Lent`] value, and may ask for the effects that this file lists. Any other
//! change needs [`edit`](Lent::edit), and thus a proof that only the owner can construct. The owner
//! declares itself by implementing [`Owned`]. A trait has at most one implementation for each type,
//! so the compiler refuses a second owner.

use std::{ops::Deref, time::Duration};

use quorate_ring::RingEpoch;

use crate::{
    replica::{Address, OpKey, Replica},
    runtime::governor::{Governor, Work},
    versions::{LeaseExhausted, strong::Round},
};

/// State that one part changes. That part implements the trait.
pub(crate) trait Owned: 'static {
    /// The proof of ownership: a type without data, whose constructor is private to the part.
    type Owner;
    /// What the owner may change.
    type Edit<'a>: From<&'a mut Self>;
}

/// State that a part may read, but not change.
#[derive(Debug)]
pub(crate) struct Lent<'a, T>(pub(super) &'a mut T);

impl<T> Deref for Lent<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0
    }
}

impl<T: Owned> Lent<'_, T> {
    /// Lets the owner change the state.
    pub(crate) fn edit(&mut self, _: T::Owner) -> T::Edit<'_> {
        T::Edit::from(self.0)
    }
}

/// The effects on the replica besides the submission of a job.
impl Lent<'_, Replica> {
    /// See [`Replica::withdraw`].
    pub(crate) fn withdraw(&mut self, address: &Address, op: OpKey) -> bool {
        self.0.withdraw(address, op)
    }

    /// See [`Replica::next_round`].
    pub(crate) fn next_round(
        &mut self,
        above: Round,
        epoch: RingEpoch,
    ) -> Result<Round, LeaseExhausted> {
        self.0.next_round(above, epoch)
    }
}

/// A background job reports each step, and learns its pace in return.
impl Lent<'_, Governor> {
    /// See [`Governor::rest`].
    pub(crate) fn rest(&mut self, step: Duration) -> Duration {
        self.0.rest(step)
    }

    /// See [`Governor::rest_of`].
    pub(crate) fn rest_of(&mut self, work: Work, step: Duration) -> Duration {
        self.0.rest_of(work, step)
    }

    /// See [`Governor::rest_with`].
    pub(crate) fn rest_with(&mut self, work: Work, step: Duration, lent: u32) -> Duration {
        self.0.rest_with(work, step, lent)
    }

    /// See [`Governor::lend`].
    pub(crate) fn lend(&mut self) -> u32 {
        self.0.lend()
    }
}

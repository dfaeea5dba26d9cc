//! Behaviour that all simulated clients share with real ones: operation ids, clock skew and node affinity.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_wire::{Limit, OpIdAllocator, Response, WriteRequest};

use crate::{
    options::Options,
    world::{clock::unix_ms, rng::Rng},
};

/// Client clock offsets, in milliseconds, chosen to fall on both sides of each limit that nodes enforce.
const CLOCK_ERRORS_MS: [i64; 10] =
    [-7_200_000, -600_000, -30_000, -5_000, 0, 1_500, 18_000, 25_000, 600_000, 7_200_000];

/// The operation id of a write, and its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientOpId {
    /// The operation id.
    pub id: u128,
    /// True if an HTTP application chose the id, false if a client library generated it.
    pub is_app_chosen: bool,
}

impl ClientOpId {
    /// Returns the undated id with which a library retries, if the response rejects this id as future-dated.
    #[must_use]
    pub fn without_rejected_date(self, response: &Response) -> Option<Self> {
        let is_early =
            matches!(response, Response::Error(error) if error.limit == Some(Limit::FutureDate));
        let id = self.id & u128::MAX >> 48;
        (is_early && !self.is_app_chosen).then_some(Self { id, ..self })
    }

    /// Sets a request's id and retry flags. `is_resent` means that an earlier attempt may have been applied.
    pub fn apply_to(self, write: &mut WriteRequest, is_resent: bool) {
        write.op_id = Bytes::copy_from_slice(&self.id.to_be_bytes());
        write.retry = is_resent || self.is_app_chosen;
        write.resent = is_resent;
    }
}

/// Chooses operation ids and nodes for a group of clients. Every third client generates its own ids, and
/// every second sticks to one node until it fails. Client 0, which scenarios use, does neither.
#[derive(Debug)]
pub struct ClientBehaviour {
    rng: Rng,
    writers: OpIdAllocator,
    uses_dated_ids: bool,
    /// How far the libraries' estimate of cluster time is behind, in milliseconds.
    lag_ms: u64,
    /// The current node of each client that has node affinity.
    sticky_nodes: BTreeMap<usize, usize>,
}

impl ClientBehaviour {
    /// Creates the clients, using the random number stream `stream`.
    #[must_use]
    pub fn new(options: &Options, stream: u64) -> Self {
        Self {
            rng: Rng::new(options.seed, stream),
            writers: OpIdAllocator::default(),
            uses_dated_ids: options.dated_ids,
            // With a lag, a write can be dated before the version that it replaces.
            lag_ms: if options.lww && options.focus.is_some() { 100 } else { 0 },
            sticky_nodes: BTreeMap::new(),
        }
    }

    /// Allocates the id of a write that begins at `now`. Cluster time is `shift_ms` ahead of true time.
    pub fn begin_write(&mut self, client: usize, now: u64, shift_ms: i64) -> ClientOpId {
        let time_ms = unix_ms(now).saturating_add_signed(shift_ms);
        let is_app_chosen = client % 3 == 2;
        let random = self.rng.next_u64();
        let id = if !is_app_chosen {
            let date_ms = if self.uses_dated_ids { time_ms - self.lag_ms } else { 0 };
            self.writers.allocate_op_id(date_ms, || random)
        } else if self.rng.chance(250_000) || !self.uses_dated_ids {
            u128::from(random)
        } else {
            let clock_ms = time_ms.saturating_add_signed(*self.rng.pick(&CLOCK_ERRORS_MS));
            u128::from(clock_ms) << 80 | 7 << 76 | 0b10 << 62 | u128::from(random >> 2)
        };
        ClientOpId { id, is_app_chosen }
    }

    /// Ends a write that was sent once, and will not be sent again.
    pub fn end_write(&mut self, id: ClientOpId, response: &Response) {
        if !id.is_app_chosen {
            self.writers.release_op_id(id.id, Ok(response));
        }
    }

    /// Returns the client's current node if it has node affinity, and otherwise `any`.
    pub fn choose_node(&mut self, client: usize, any: usize) -> usize {
        if client.is_multiple_of(2) {
            return any;
        }
        *self.sticky_nodes.entry(client).or_insert(any)
    }

    /// Resets a client's node affinity if the node did not respond or could not serve the request.
    pub fn on_response(&mut self, client: usize, response: Option<&Response>) {
        let has_failed = |response: &Response| {
            let Response::Error(error) = response else {
                return false;
            };
            matches!(error.code.exit_code(), 4 | 5)
        };
        if response.is_none_or(has_failed) {
            self.sticky_nodes.remove(&client);
        }
    }
}

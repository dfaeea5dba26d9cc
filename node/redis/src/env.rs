//! What a command may know besides the value of its key.

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use crate::resp::Reply;

/// The time, and random numbers.
#[derive(Debug)]
pub struct Env {
    /// The cluster's time in unix milliseconds. None while the node does not know it.
    pub time_ms: Option<u64>,
    rng: Pcg64Mcg,
}

/// The error for a command that needs the cluster's time while the node does not know it.
#[must_use]
pub fn no_time() -> Reply {
    let message =
        "TRYAGAIN no majority of the nodes has confirmed this node's clock since it started";
    Reply::Error(message.to_owned())
}

impl Env {
    /// An environment with random numbers from this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            time_ms: None,
            rng: Pcg64Mcg::seed_from_u64(seed),
        }
    }

    /// The cluster's time, or the error for a command that needs it.
    pub(crate) fn now_ms(&self) -> Result<u64, Reply> {
        self.time_ms.ok_or_else(no_time)
    }

    /// A random index below `len`, which is not zero.
    pub(crate) fn index(&mut self, len: usize) -> usize {
        self.rng.random_range(0..len.max(1))
    }

    /// 64 random bits.
    pub fn random(&mut self) -> u64 {
        self.rng.random()
    }

    /// A new operation id: a UUID of version 7. It contains the time, which proves to a key that it
    /// has not forgotten the operation.
    pub fn op_id(&mut self) -> Bytes {
        let random = u128::from(self.random()) << 64 | u128::from(self.random());
        let time = u128::from(self.time_ms.unwrap_or(0)) << 80;
        let id = time | random & 0x0fff_3fff_ffff_ffff_ffff | 7 << 76 | 0b10 << 62;
        Bytes::copy_from_slice(&id.to_be_bytes())
    }
}

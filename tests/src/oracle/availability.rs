//! Availability: a read is answered whenever R healthy replicas of its key are reachable from the
//! node that was asked, and a write whenever W nodes are (sloppy) or W replicas are (strict).
//!
//! A node is *healthy* if its process runs, and its disk works and has room. It is *reachable* if
//! messages arrive in both directions. `reach` determines both. A refusal that names a limit counts
//! as overload, not as a fault. A full disk is no such limit, because other nodes have room.
//!
//! After all faults have ended, every key must be readable, however large its values are.

use quorate_client::wire::{ErrorBody, ErrorCode};

use super::{Broken, Ruling};

const PROMISE: &str = "availability";

/// How many there are, or how many have to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// Nodes that answer or store, replicas or not.
    pub nodes: usize,
    /// Replicas of the key among them.
    pub replicas: usize,
}

impl Count {
    /// Whether these are enough.
    #[must_use]
    pub const fn suffices(self, needed: Self) -> bool {
        needed.nodes <= self.nodes && needed.replicas <= self.replicas
    }
}

/// Whether an error says that too few nodes answered, or that they had no space.
#[must_use]
pub fn is_refusal(error: &ErrorBody) -> bool {
    let no_space = error.limit.as_deref() == Some("disk_full");
    matches!(
        error.code,
        ErrorCode::Unavailable | ErrorCode::UnknownOutcome
    ) || (error.code == ErrorCode::Overloaded && no_space)
}

/// All is well, and a key cannot be read.
#[must_use]
pub fn unreadable(node: &str, key: u32, error: &ErrorBody, at: u64) -> Broken {
    let (code, message) = (error.code.as_str(), &error.message);
    let detail = format!("{node} cannot read key {key} after all faults: {code}: {message}");
    Broken::new(PROMISE, at, detail)
}

/// A request about a key was refused though so many were healthy.
pub fn refused(
    (node, key): (&str, u32),
    healthy: Count,
    needed: Count,
    error: &ErrorBody,
    at: u64,
) -> Ruling {
    if !healthy.suffices(needed) {
        return Ok(());
    }
    let detail = format!(
        "{node} refused a request for key {key} that needs {needed:?}, with {healthy:?}: {}: {}",
        error.code.as_str(),
        error.message
    );
    Err(Broken::new(PROMISE, at, detail))
}

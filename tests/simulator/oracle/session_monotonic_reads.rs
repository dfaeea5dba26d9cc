//! P3 for one reader: a response is never older than the causal contexts that the reader sent, for any R and
//! whichever nodes are down. A node that cannot guarantee this returns an error.
//!
//! The response's version vector must cover those of the contexts. There is one exception if every replica
//! has responded: garbage collection may have purged the key, or compacted its version vector to each node's
//! newest entries. This does not explain a missing write that a hint still holds. A write that has lost its
//! last copy looks as if it was purged, which is counted as an exemption.

use quorate_model::versions::{Actor, VersionVector};

use super::{CheckResult, Violation, exempt_if};

const GUARANTEE: &str = "sessions (P3)";

/// The causal contexts that a reader sent with a get, and the node's response.
#[derive(Debug)]
pub struct SessionRead<'a> {
    /// The index of the key that was read.
    pub key: u32,
    /// The merged version vector of all contexts that the reader sent.
    pub seen: &'a VersionVector,
    /// The version vector of the response's context; `None` if the response has no context.
    pub returned: Option<&'a VersionVector>,
    /// The merged version vectors of the key's garbage-collected states.
    pub purged: Option<&'a VersionVector>,
    /// The merged version vectors of the key's hints on the members' disks.
    pub hinted: &'a VersionVector,
    /// The number of nodes that responded to the read.
    pub responded: u8,
    /// How many of the responding nodes were fallbacks.
    pub fallbacks: u8,
    /// The number of replicas of the key.
    pub replicas: u8,
}

/// Checks the response to a read that carried contexts.
pub fn check_read(response: &SessionRead<'_>, at: u64) -> CheckResult {
    let all = response.replicas <= response.responded;
    let holds = match response.returned {
        Some(shown) => {
            let mut seen = response.seen.iter();
            let later =
                |actor: Actor| all && actor.epoch < shown.newest_entry_of_node(actor.uuid).0;
            seen.all(|(actor, n)| n <= shown.get(actor) || later(actor))
        }
        None => {
            response.seen.is_empty() || response.replicas + response.fallbacks <= response.responded
        }
    };
    let known = [response.returned, response.purged];
    let is_known = |(actor, n)| known.iter().flatten().any(|known| n <= known.get(actor));
    let missing: Vec<_> = response.seen.iter().filter(|entry| !is_known(*entry)).collect();
    if holds && missing.iter().all(|(actor, n)| response.hinted.get(*actor) < *n) {
        exempt_if(!missing.is_empty(), GUARANTEE, "a session's write has lost its last copy");
        return Ok(());
    }
    let detail = format!(
        "a reader of key {} had seen {:?} and was shown {:?} by {} replicas",
        response.key, response.seen, response.returned, response.responded
    );
    Err(Violation::new(GUARANTEE, at, detail))
}

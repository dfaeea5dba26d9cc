//! Availability of strong keys: a request succeeds whenever the receiving node can reach a healthy majority
//! of the key's owners.
//!
//! Ring changes are not exempt. During one, majorities of both the old and the new owners must be healthy,
//! regardless of how many join or leave, or how many phases pass during the request. `expected_availability`
//! determines which nodes are healthy.

use quorate_ring::{ClusterConfig, MemberId, Phase, Placement, Token};
use quorate_wire::ErrorBody;

use super::Violation;

pub(crate) const GUARANTEE: &str = "availability (strong keys)";

/// Returns whether the `healthy` nodes include a majority of the owners in each ring of a
/// configuration. A member that is being rebuilt does not vote.
#[must_use]
pub fn has_majorities(
    config: &ClusterConfig,
    token: Token,
    placement: Placement,
    healthy: &[MemberId],
) -> bool {
    let votes =
        |node: &&MemberId| healthy.contains(node) && !config.is_suspended_for_rebuild(**node);
    let old = config.old_ring.as_ref().filter(|_| config.phase != Phase::Stable);
    old.into_iter().chain([&config.ring]).all(|ring| {
        let owners = ring.owners(token, placement);
        owners.iter().filter(votes).count() > owners.len() / 2
    })
}

/// Reports that a request was rejected although a majority of the key's owners in each ring was healthy.
#[must_use]
pub fn rejected_despite_majority(
    node: &str,
    key: &[u8],
    config: &ClusterConfig,
    error: &ErrorBody,
    at: u64,
) -> Violation {
    let detail = format!(
        "{node} rejected a request for {} in epoch {} ({}: {}): {}: {}",
        key.escape_ascii(),
        config.epoch,
        config.phase.as_str(),
        config.note,
        error.code.as_str(),
        error.message
    );
    Violation::new(GUARANTEE, at, detail)
}

/// Reports that a strong key is still unavailable after all faults have ended.
#[must_use]
pub fn key_unavailable(key: usize, at: u64) -> Violation {
    let detail = format!("strong key {key} is unavailable after all faults");
    Violation::new(GUARANTEE, at, detail)
}

//! Rejects a data directory of another member or cluster.
//!
//! Such a directory may be a disposable copy, but it may also be the only one that its owner has, for example
//! if two volumes were swapped. A node cannot tell, so it leaves the decision to the operator.

use bytes::Bytes;
use quorate_core::node::{META_CONFIG_KEY, META_MEMBERS_KEY};
use quorate_model::storage::data_dir_identity::{Identity, IdentityError, META_IDENTITY_KEY};
use quorate_ring::{ClusterConfig, Member, MemberId, Ring};
use quorate_runtime::cluster::pending_members::records_from_bytes;

use super::bootstrap::META_INITIAL_RING_KEY;
use crate::config::{NodeConfig, error::ServeError};

/// Fails if the data directory names another owner than the member `me` of `cluster`. `get` looks up a key in
/// the directory's metadata. A missing or unreadable identity is left to the later steps of the start.
pub(super) fn check(
    config: &NodeConfig,
    cluster: u128,
    me: &Member,
    get: impl Fn(&[u8]) -> Option<Bytes>,
) -> Result<(), ServeError> {
    let Some(Ok(identity)) = get(META_IDENTITY_KEY).map(|bytes| Identity::from_bytes(&bytes))
    else {
        return Ok(());
    };
    let dir = config.data_dir.clone();
    match identity.check_owner(cluster, me.id) {
        Ok(()) => Ok(()),
        Err(IdentityError::ForeignMember { found, .. }) => Err(ServeError::ForeignDataDir {
            dir,
            owner: member_name(found, get).unwrap_or_else(|| found.to_string()),
            name: me.name.clone(),
        }),
        Err(source) => Err(ServeError::Identity { dir, source }),
    }
}

/// Looks for a member's name in the metadata. The identity has only the id, which is a hash of the name.
fn member_name(id: MemberId, get: impl Fn(&[u8]) -> Option<Bytes>) -> Option<String> {
    let in_config = || {
        let config = ClusterConfig::from_bytes(&get(META_CONFIG_KEY)?).ok()?;
        config.member(id).map(|member| member.name.clone())
    };
    let in_initial_ring = || {
        let ring = Ring::from_bytes(&get(META_INITIAL_RING_KEY)?).ok()?;
        ring.member(id).map(|member| member.name.clone())
    };
    let outside_ring = || {
        let records = records_from_bytes(&get(META_MEMBERS_KEY)?)?;
        records.into_iter().map(|record| record.name).find(|name| MemberId::from_name(name) == id)
    };
    in_config().or_else(in_initial_ring).or_else(outside_ring)
}

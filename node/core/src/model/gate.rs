//! Gates: the changes of format that a node may use only from a certain cluster version on.
//!
//! This file lists all of them. `node/docs/internals/architecture.md` explains how to add and delete one.

use quorate_ring::ClusterVersion;
use quorate_wire::{ErrorBody, ErrorCode};

/// A change of a message or of a stored format that an older release does not understand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate {
    since: ClusterVersion,
    /// What users cannot do while the gate is closed, as the subject of a sentence.
    feature: &'static str,
}

impl Gate {
    const fn v2(feature: &'static str) -> Self {
        Self {
            since: ClusterVersion::V2,
            feature,
        }
    }

    const fn v3(feature: &'static str) -> Self {
        Self {
            since: ClusterVersion::V3,
            feature,
        }
    }

    /// True if a cluster at `version` may use this format.
    #[must_use]
    pub fn is_open(self, version: ClusterVersion) -> bool {
        self.since <= version
    }

    /// Checks that a cluster at `version` may execute a request that needs this format.
    ///
    /// # Errors
    ///
    /// `invalid_argument`, with the advice to finalize the upgrade.
    pub fn require(self, version: ClusterVersion) -> Result<(), ErrorBody> {
        if self.is_open(version) {
            return Ok(());
        }
        let Self { since, feature } = self;
        let message = format!(
            "{feature} needs cluster version {since}, but this cluster is at version {version}; nothing was \
             applied. Upgrade all nodes, and then run `quorate cluster finalize`"
        );
        Err(ErrorBody::new(ErrorCode::InvalidArgument, message))
    }
}

/// The fields of a progress report that say why a ring change is stalled.
pub const STALL_REPORTS: Gate = Gate::v2("reporting why a ring change is stalled");

/// The field of a progress report that says what its transfers are waiting for.
pub const TRANSFER_STALLS: Gate = Gate::v3("reporting why a transfer is stalled");

/// The request that restores a key from a backup.
pub const RESTORE: Gate = Gate::v2("restoring a backup");

/// The guard in a forwarded write, and a load's confirmation that outlasts a change of its owner.
pub const LOAD_TICKETS: Gate = Gate::v2("checking the ticket of a bulk load on all nodes");

/// The basis of a forwarded write.
pub const WRITE_BASIS: Gate = Gate::v2("preserving a renewal during an update");

/// The number of replicas in the response to a read.
pub const REPLICA_COUNTS: Gate = Gate::v2("reporting the number of replicas to clients");

/// A data directory with the storage engine `rocksdb`.
pub const ROCKSDB: Gate = Gate::v2("the RocksDB storage engine");

/// The range read by which a cleanup finds out which records the owners already have.
pub const PAGE_DIGESTS: Gate = Gate::v2("comparing digests of pages");

/// The delta of a document that has only the changed fields.
pub const FIELD_DELTAS: Gate = Gate::v2("replicating only the changed fields of a document");

/// Pages of writes, and the call that finds their new keys.
pub const WRITE_PAGES: Gate = Gate::v2("writing a page of keys");

/// The gaps in a page of a transfer, and the call that accepts their loss.
pub const GAP_REPORTS: Gate = Gate::v3("accepting a loss through another node");

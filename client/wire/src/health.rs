//! The health of a node, as a set of conditions. A healthy node has none.

use serde::{Deserialize, Serialize};

use super::string_enum::string_enum;

string_enum! {
    /// The kind of a [`NodeCondition`].
    pub enum ConditionKind {
        /// A read or a sync of the node's disk does not complete.
        DiskHanging = "disk_hanging",
        /// Less space is free than `disk_free_min`.
        DiskFull = "disk_full",
        /// The disk will be full before the node's data has grown by a quarter.
        DiskLow = "disk_low",
        /// The node's hints have reached four fifths of their limit.
        HintsNearLimit = "hints_near_limit",
        /// Writes have waited unusually long for the storage engine's compactions.
        WriteStall = "write_stall",
        /// The node's data is near or above the size that its storage engine handles well.
        EngineLimit = "engine_limit",
        /// The node does not serve, because its store cannot be opened and may hold the last copy of data.
        StoreUnopenable = "store_unopenable",
        /// The data directory holds evidence of earlier corruption, which no operator has deleted yet.
        CorruptionFound = "corruption_found",
        /// The node has asked to join, and no operator has staged its join.
        NotAdmitted = "not_admitted",
        /// The node was removed as dead, and the members reject it.
        Removed = "removed",
        /// The node has left the ring. It still forwards requests to the members.
        LeftRing = "left_ring",
        /// A certificate has expired.
        CertificateExpired = "certificate_expired",
        /// A certificate expires within 30 days.
        CertificateExpiring = "certificate_expiring",
        /// The node's certificate does not match its address or its CA.
        CertificateMismatch = "certificate_mismatch",
        /// The node's certificate has been revoked.
        CertificateRevoked = "certificate_revoked",
        /// Another node claims that this node belongs to an earlier cluster with the same certificates.
        SecondCluster = "second_cluster",
        /// The node lacks records that no replica can restore, and no operator has accepted the loss.
        DataLoss = "data_loss",
        /// The lock on the node's state machine has limited it while cores were idle. More shards would help.
        LockSaturated = "lock_saturated",
        /// A key of the node, of its CA or for tokens is weaker than P-384, and should be replaced.
        WeakKey = "weak_key",
        /// The cluster has not formed, because an initial member has not responded.
        AwaitsInitialMembers = "awaits_initial_members",
        /// A condition that only a later release knows.
        #[serde(other)]
        Other = "other",
    }
}

impl ConditionKind {
    /// Describes the condition in a few words, which unauthenticated clients may see.
    #[must_use]
    pub const fn summary(self) -> &'static str {
        match self {
            Self::DiskHanging => "the disk hangs",
            Self::DiskFull => "the disk is nearly full",
            Self::DiskLow => "disk space is running low",
            Self::HintsNearLimit => "hints are near their limit",
            Self::WriteStall => "writes wait for compactions",
            Self::StoreUnopenable => "the store cannot be opened",
            Self::CorruptionFound => "corruption was found",
            Self::EngineLimit => "above the tested size of the storage engine",
            Self::NotAdmitted => "waits to be staged",
            Self::Removed => "removed from the ring",
            Self::LeftRing => "no longer in the ring",
            Self::CertificateExpired => "a certificate has expired",
            Self::CertificateExpiring => "a certificate expires soon",
            Self::CertificateMismatch => "a certificate does not match",
            Self::CertificateRevoked => "the certificate is revoked",
            Self::SecondCluster => "may belong to an earlier cluster",
            Self::DataLoss => "data is lost",
            Self::LockSaturated => "more shards would help",
            Self::WeakKey => "a key should be replaced",
            Self::AwaitsInitialMembers => "waits for initial members",
            Self::Other => "unhealthy",
        }
    }
}

/// A problem of one node that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeCondition {
    /// What is wrong.
    pub kind: ConditionKind,
    /// True if the node cannot even serve reads and deletes, so that clients should use another node.
    pub critical: bool,
    /// A sentence that names the node, the problem and the remedy.
    pub message: String,
}

impl NodeCondition {
    /// Returns a condition under which the node cannot serve clients.
    #[must_use]
    pub const fn critical(kind: ConditionKind, message: String) -> Self {
        Self { kind, critical: true, message }
    }

    /// Returns a condition under which the node still serves reads and deletes.
    #[must_use]
    pub const fn warning(kind: ConditionKind, message: String) -> Self {
        Self { kind, critical: false, message }
    }
}

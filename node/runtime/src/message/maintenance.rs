//! Messages that control a node's maintenance: scrub, compaction, drain and quarantine.
//!
//! Requests may be repeated. A repeated request for a scrub counts as a second one, but a single
//! pass fulfils both if it has not begun yet. All others are idempotent.

use bytes::Bytes;
use quorate_model::transfer_time_share::TransferShare;
use quorate_wire::{CompactionStatus, JobProgress, LossReport, LostRange, SlowRequest, TopReport};
use serde::{Deserialize, Serialize};

/// Maximum number of quarantined records in one page, and in one request to discard them.
pub const QUARANTINE_ITEMS_MAX: usize = 128;
/// Approximate number of bytes read for one page of quarantined records.
pub const QUARANTINE_BYTES_MAX: usize = 512 << 10;
/// Maximum number of lost ranges in one report, and in one request to accept their loss.
pub const LOST_RANGES_MAX: usize = 4_096;

/// The progress of a node's scrub, which reads all stored records to find corruption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// Number of scrub passes that operators have requested.
    #[serde(rename = "wished")]
    pub requested: u64,
    /// The sequence number of the latest operator request for a scrub that a complete pass has fulfilled.
    pub fulfilled: u64,
    /// Scrub passes completed since the node started.
    pub passes: u64,
    /// True if a pass is in progress.
    pub running: bool,
    /// The part of the token space that this pass has covered, in millionths.
    #[serde(rename = "reached_millionths")]
    pub progress_ppm: u32,
    /// Records read by this pass, or by the last one if none is in progress.
    pub records: u64,
    /// Total size of the records read, in bytes.
    pub bytes: u64,
    /// Corrupt records found.
    #[serde(rename = "damaged")]
    pub corrupt: u64,
    /// Time since the last pass ended, in milliseconds.
    pub ended_ms_ago: Option<u64>,
    /// The rate and the time left of the running pass.
    pub job: Option<JobProgress>,
}

/// A request for the progress of a node's scrub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskScrub {
    /// True to request a scrub pass now.
    pub begin: bool,
}

/// A request for the progress of a node's compaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskCompaction {
    /// True to request a compaction now.
    pub begin: bool,
}

/// A request to begin or end draining.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// True to stop serving client requests, false to resume.
    pub on: bool,
}

/// A request to delete quarantined records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardQuarantined {
    /// The store keys of the records to delete.
    pub keys: Vec<Bytes>,
}

/// A request for a node's slow and failed requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskSlowLog {
    /// Maximum number of requests to report.
    pub limit: u32,
}

/// A request to accept that records are permanently lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptDataLoss {
    /// The token ranges to stop recovering. If empty, the node only reports its losses.
    pub ranges: Vec<LostRange>,
}

/// Requests and responses about maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceMessage {
    /// Asks for the progress of the scrub.
    Scrub(AskScrub),
    /// The response to `Scrub`.
    Scrubbing(ScrubProgress),
    /// Asks a node to stop or resume serving client requests.
    Drain(Drain),
    /// Confirms a `Drain`.
    Drained {
        /// True if the request was to stop serving clients, false if it was to resume.
        on: bool,
    },
    /// Asks a node to delete these quarantined records.
    Discard(DiscardQuarantined),
    /// Confirms that the records are durably deleted.
    Discarded {
        /// Number of deleted records.
        count: u64,
    },
    /// Asks for the progress of the compaction that an operator has requested.
    Compact(AskCompaction),
    /// The response to `Compact`.
    Compacting(Box<CompactionStatus>),
    /// Sets the minimum share of the node's time for transfers, unless the node has a newer setting.
    SetShare(TransferShare),
    /// The response to `SetShare`: the setting that the node now has on disk.
    #[serde(rename = "ShareIs")]
    CurrentShare(TransferShare),
    /// Asks which credentials have connections to the receiver.
    ListCredentials,
    /// The response to `ListCredentials`.
    Credentials(Vec<quorate_wire::CredentialUse>),
    /// Asks for the receiver's busiest keys, buckets and users, and its largest keys.
    AskTop,
    /// The response to `AskTop`.
    Top(Box<TopReport>),
    /// Asks for the receiver's slow and failed requests.
    AskSlow(AskSlowLog),
    /// The response to `AskSlowLog`.
    Slow(Vec<SlowRequest>),
    /// Asks a node to stop trying to recover the records that it has lost.
    AcceptLoss(AcceptDataLoss),
    /// The response to `AcceptDataLoss`.
    Losses(LossReport),
}

impl MaintenanceMessage {
    /// Approximate size of the message in bytes.
    #[must_use]
    pub fn estimated_size(&self) -> usize {
        20 + match self {
            Self::Scrubbing(_)
            | Self::Compacting(_)
            | Self::SetShare(_)
            | Self::CurrentShare(_) => 60,
            Self::Discard(DiscardQuarantined { keys }) => {
                keys.iter().map(|key| 4 + key.len()).sum()
            }
            Self::Scrub(_)
            | Self::Compact(_)
            | Self::Drain(_)
            | Self::ListCredentials
            | Self::AskTop
            | Self::AskSlow(_)
            | Self::Drained { .. }
            | Self::Discarded { .. } => 2,
            Self::Credentials(credentials) => 256 * credentials.len(),
            Self::Top(top) => {
                64 * (top.keys.len() + top.buckets.len() + top.users.len() + top.largest.len())
            }
            Self::AcceptLoss(AcceptDataLoss { ranges })
            | Self::Losses(LossReport { lost: ranges, .. }) => 96 * ranges.len(),
            Self::Slow(requests) => 192 * requests.len(),
        }
    }
}

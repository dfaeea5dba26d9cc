//! The commands between a node and its store, and the formats of stored data.
//!
//! `quorate-store` has the engines that execute a [`Command`] and return a [`Completion`].

use bytes::Bytes;

pub mod change_log;
pub mod cluster_state;
mod command;
pub mod data_dir_identity;
pub mod expiry_gc_schedule;
pub mod format;
pub mod gc_epochs;
pub mod json_pointer;
pub mod lost_log_tail;
pub mod lost_range;
pub mod merkle_format;
pub mod merkle_trie;
pub mod metadata_framing;
pub mod record_chunks;
pub mod scan;
pub mod secondary_index;
pub mod stale_record_quarantine;
pub mod transfer_checkpoint;

pub use crate::key::{BucketId, RecordKey};
pub use command::{
    Command, CompactionProgress, Completion, DATA_LOSS_MARKER_KEY, IoId, KEY_BYTES_MAX,
    MERKLE_VALID_MARKER_KEY, Table, UnreadableError, Write,
};
pub use scan::ScanBounds;

/// The result of a scan.
pub type ScanResult<'a> = &'a Result<Vec<(Bytes, Bytes)>, UnreadableError>;

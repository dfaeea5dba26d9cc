//! The commands between a node and its store, and the formats of stored data.
//!
//! `quorate-store` has the engines that execute a [`Command`] and return a [`Completion`].

use bytes::Bytes;

pub mod chunks;
mod command;
pub mod due_work;
pub mod feed;
pub mod format;
pub mod gap;
pub mod gc_epochs;
pub mod identity;
pub mod index;
pub mod json_pointer;
pub(crate) mod merkle_format;
pub mod merkle_trie;
pub(crate) mod metadata;
pub mod quarantine;
pub mod ring;
pub mod scan;
pub(crate) mod transfer_checkpoint;

pub use crate::model::key::{BucketId, RecordKey};
pub use command::{
    Command, Completion, DATA_LOSS_KEY, IoId, KEY_BYTES_MAX, MERKLE_SEAL_KEY, Table, Unreadable,
    Write,
};
pub use scan::ScanBounds;

/// The result of a scan.
pub(crate) type ScanResult<'a> = &'a Result<Vec<(Bytes, Bytes)>, Unreadable>;

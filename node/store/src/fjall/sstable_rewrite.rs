//! Writes a *draft*, a copy of one SSTable without some of its entries, and puts it in the SSTable's place.
//!
//! fjall can only compact tables that it chooses itself, or all of them, and no corrupt ones. A draft
//! has the id of its table and no keys outside of its range, so it fits the same place in the tree.
//! Renaming it while the database is closed is atomic. After a crash, either file is there.
#![expect(clippy::disallowed_types, reason = "adapters of the real disk may touch files")]

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use lsm_tree::{CompressionType, InternalValue, Table, TableId, table::Writer};
use tempfile::TempPath;

/// A finished copy of an SSTable, not yet installed in its place. Dropping it deletes its file.
#[derive(Debug)]
pub(super) struct RewrittenSstable {
    path: TempPath,
    /// The SSTable file that this copy replaces.
    pub(super) original: PathBuf,
}

/// The properties that a copy takes over from its SSTable.
#[derive(Clone, Copy)]
pub(super) struct SstableFormat {
    pub(super) id: TableId,
    pub(super) compression: CompressionType,
    pub(super) is_partitioned: bool,
}

impl RewrittenSstable {
    /// Writes `entries`, a sorted subset of the SSTable `table`, to a durable file in the folder
    /// `drafts`. The next start removes any such file that a crash has left there.
    pub(super) fn write(
        drafts: &Path,
        table: &Table,
        entries: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
    ) -> lsm_tree::Result<Self> {
        let format = SstableFormat {
            id: table.id(),
            compression: table.metadata.data_block_compression,
            is_partitioned: table.regions.index.is_some(),
        };
        let mut entries = entries.peekable();
        // An SSTable cannot be empty, so write a tombstone for its first key. That hides nothing: the key has
        // a newer entry, or is reported as lost.
        let first = table.metadata.key_range.min().clone();
        let filler = entries.peek().is_none().then(|| Ok(InternalValue::new_tombstone(first, 0)));
        Self::write_with_format(drafts, &table.path, format, entries.chain(filler))
    }

    /// Like [`write`](Self::write), for an SSTable that is not open. `entries` must not be empty.
    pub(super) fn write_with_format(
        drafts: &Path,
        original: &Path,
        format: SstableFormat,
        entries: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
    ) -> lsm_tree::Result<Self> {
        fs::create_dir_all(drafts)?;
        let draft = Self {
            path: TempPath::try_from_path(drafts.join(format.id.to_string()))?,
            original: original.to_owned(),
        };
        let mut writer = Writer::new(draft.path.to_path_buf(), format.id, 0)?
            .use_data_block_compression(format.compression);
        if format.is_partitioned {
            writer = writer.use_partitioned_index().use_partitioned_filter();
        }
        for entry in entries {
            writer.write(entry?)?;
        }
        writer.finish()?;
        Ok(draft)
    }

    /// Renames this copy over the original SSTable, unless a compaction has removed the original since.
    /// The database must be closed.
    pub(super) fn replace_original_sstable(self) -> io::Result<()> {
        if self.original.try_exists()? {
            self.path.persist(&self.original)?;
            self.original.parent().map_or(Ok(()), |tables| File::open(tables)?.sync_all())?;
        }
        Ok(())
    }
}

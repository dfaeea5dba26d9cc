//! Writes a *draft*, a copy of one SSTable without some of its entries, and puts it in the SSTable's place.
//!
//! fjall can only compact tables that it chooses itself, or all of them, and no damaged ones. A draft
//! has the id of its table and no keys outside of its range, so it fits the same place in the tree.
//! Renaming it while the database is closed is atomic. After a crash, either file is there.
#![expect(
    clippy::disallowed_types,
    reason = "adapters of the real disk may touch files"
)]

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use lsm_tree::{InternalValue, Table, table::Writer};
use tempfile::TempPath;

/// A finished copy of an SSTable, not yet installed in its place. Dropping it deletes its file.
#[derive(Debug)]
pub(super) struct Draft {
    path: TempPath,
    /// The SSTable file that this copy replaces.
    pub(super) original: PathBuf,
}

impl Draft {
    /// Writes `entries`, a sorted subset of the SSTable `table`, to a durable file in the folder
    /// `drafts`. The next start removes any such file that a crash has left there.
    pub(super) fn write(
        drafts: &Path,
        table: &Table,
        entries: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
    ) -> lsm_tree::Result<Self> {
        fs::create_dir_all(drafts)?;
        let draft = Self {
            path: TempPath::try_from_path(drafts.join(table.id().to_string()))?,
            original: table.path.to_path_buf(),
        };
        let mut writer = Writer::new(draft.path.to_path_buf(), table.id(), 0)?
            .use_data_block_compression(table.metadata.data_block_compression);
        if table.regions.index.is_some() {
            writer = writer.use_partitioned_index().use_partitioned_filter();
        }
        let mut entries = entries.peekable();
        if entries.peek().is_none() {
            // An SSTable cannot be empty, so write a tombstone for its first key. That hides nothing:
            // the key has a newer entry, or is reported as damaged.
            let first = table.metadata.key_range.min().clone();
            writer.write(InternalValue::new_tombstone(first, 0))?;
        }
        for entry in entries {
            writer.write(entry?)?;
        }
        writer.finish()?;
        Ok(draft)
    }

    /// Renames this copy over the original SSTable, unless a compaction has removed the original since.
    /// The database must be closed.
    pub(super) fn install(self) -> io::Result<()> {
        if self.original.try_exists()? {
            self.path.persist(&self.original)?;
            self.original
                .parent()
                .map_or(Ok(()), |tables| File::open(tables)?.sync_all())?;
        }
        Ok(())
    }
}

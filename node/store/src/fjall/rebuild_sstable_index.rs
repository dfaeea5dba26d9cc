//! Rebuilds the index and the Bloom filter of an SSTable that does not open.
//!
//! fjall reads some of those blocks when it opens the database, and fails if one is corrupt. They are derived
//! from the data blocks, so nothing is lost.

use std::{fs, io::BufRead as _, path::Path, sync::Arc};

use fjall::{Database, Keyspace};
use lsm_tree::{
    Cache, Checksum, CompressionType, Table,
    table::{Block, Scanner},
};

use super::{
    database::{self, is_corruption},
    sstable_rewrite::{RewrittenSstable, SstableFormat},
};
use crate::{data_directory::DataDirectory, disk::block_loss, options::DiskOptions};

/// Like [`database::open`], but rebuilds any corrupt indexes and filters that prevent opening.
pub(super) fn open_and_rebuild_bad_indexes(
    directory: &DataDirectory,
    options: DiskOptions,
    workers: usize,
) -> Option<fjall::Result<(Database, Keyspace)>> {
    let engine = directory.engine_path();
    let error = match database::open(&engine, options, workers)? {
        Err(error) if is_corruption(&error) => error,
        opened => return Some(opened),
    };
    let entries = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let tables =
        entries(engine.join("keyspaces")).flat_map(|keyspace| entries(keyspace.join("tables")));
    let mut has_repaired = false;
    for table in tables.filter(|table| !can_open(table)) {
        match rebuild_from_data_blocks(directory, &table).map_err(fjall::Error::Storage) {
            Ok(()) => has_repaired = true,
            // A crash leaves unfinished SSTables, which the database does not need.
            Err(error) if is_corruption(&error) => {}
            Err(error) => return Some(Err(error)),
        }
    }
    if has_repaired { database::open(&engine, options, workers) } else { Some(Err(error)) }
}

fn can_open(table: &Path) -> bool {
    let cache = Arc::new(Cache::with_capacity_bytes(0));
    Table::recover(table.to_owned(), Checksum::from_raw(0), 0, 0, cache, None, true, true).is_ok()
}

/// Replaces an SSTable by one that is built from its data blocks. Fails unless all of those are readable.
fn rebuild_from_data_blocks(directory: &DataDirectory, table: &Path) -> lsm_tree::Result<()> {
    let id = table.file_name().and_then(|name| name.to_str()?.parse().ok());
    let sections = sfa::Reader::new(table)?;
    let (id, data) =
        id.zip(sections.toc().section(b"data")).ok_or(lsm_tree::Error::Unrecoverable)?;
    let count_blocks = |compression| {
        let mut reader = data.buf_reader(table)?;
        let mut blocks = 0;
        while !reader.fill_buf()?.is_empty() {
            Block::from_reader(&mut reader, compression)?;
            blocks += 1;
        }
        Ok((compression, blocks))
    };
    let (compression, blocks) = match count_blocks(CompressionType::Lz4) {
        Err(lsm_tree::Error::Decompress(_)) => count_blocks(CompressionType::None)?,
        counted => counted?,
    };
    let is_partitioned = sections.toc().section(b"index").is_some();
    let format = SstableFormat { id, compression, is_partitioned };
    let entries = Scanner::new(table, blocks, compression, 0)?;
    let draft = RewrittenSstable::write_with_format(
        &directory.repair_staging_path(),
        table,
        format,
        entries,
    )?;
    let saved_as = directory.preserve_corrupt_sstable(table)?;
    draft.replace_original_sstable()?;
    block_loss::log_repair(table, &saved_as, 0);
    Ok(())
}

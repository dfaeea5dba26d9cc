//! Reads a backup without a cluster, for the fuzzer.

use std::{cell::RefCell, path::Path};

use super::{
    read::{RecordReadResult, check_backup_files_intact},
    series::BackupChoice,
    storage::BackupStorage,
};
use crate::environment::Silent;

/// Reads the backup in `directory` as `restore` and an incremental `backup` do. Returns the names of the
/// files that its manifest lists, and the number of intact records. `None` if the manifest is invalid.
pub fn read_backup_offline(directory: &Path) -> Option<(Vec<String>, usize)> {
    let storage =
        BackupStorage { identities: Vec::new(), bases: Vec::new(), retry_for: None, env: &Silent };
    let chain = storage.open(directory, BackupChoice::NewestFinished).ok()?;
    let (folder, manifest) = &chain.layers[0];
    let _ = (manifest.key_count(), manifest.check_no_bucket_missing(""));
    let _ = check_backup_files_intact(folder, manifest, "");
    let corruption = RefCell::default();
    let mut intact = 0;
    for part in &manifest.buckets {
        let records = chain.newest_records(&part.settings.name, &corruption);
        intact += records.filter(|(_, found)| *found != RecordReadResult::Corrupt).count();
        chain.index_entries(&part.settings.name).for_each(drop);
    }
    Some((manifest.file_names().collect(), intact))
}

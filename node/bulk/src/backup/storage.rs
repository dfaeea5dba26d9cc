//! Finds, opens and checks existing backups. None of this needs a cluster.

use std::{
    cell::RefCell,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    encryption::EncryptionKeys,
    folder::BackupFolder,
    manifest::Manifest,
    read::{BackupChain, BackupCorruption, RecordReadResult},
    series::{BackupChoice, BackupSeries, select_backup},
    totals::BackupTotals,
};
use crate::{environment::Environment, error::BulkError};

/// How to reach and decrypt backups. A target is a directory, or the URL of an object store.
#[derive(Clone, Debug)]
pub struct BackupStorage {
    /// Files with private keys, as `age-keygen` writes them.
    pub identities: Vec<PathBuf>,
    /// The targets of base backups that are not beside the backups that build on them.
    pub bases: Vec<PathBuf>,
    /// How long a request to an object store, or to the cluster, is retried. Each has its own default.
    pub retry_for: Option<Duration>,
    /// Receives notes and progress.
    pub env: &'static dyn Environment,
}

impl BackupStorage {
    /// Returns the manifest of a backup, or of the newest complete backup of a series.
    pub fn manifest(&self, target: &Path) -> Result<Manifest, BulkError> {
        let choice = BackupChoice::NewestComplete { before_ms: None };
        Manifest::open(&select_backup(self.locate_folder(target)?.open()?, choice)?)
    }

    /// Reads the manifests of a series, and warns of those that are unusable.
    pub fn series(&self, root: &Path) -> Result<BackupSeries, BulkError> {
        let series = BackupSeries::read(&self.locate_folder(root)?)?;
        series.warn_of_unusable_manifests(self.env);
        Ok(series)
    }

    /// Reads every record of a backup, or of the newest finished backup of a series.
    pub fn verify(&self, target: &Path) -> Result<BackupTotals, BulkError> {
        let chain = self.open(target, BackupChoice::NewestFinished)?;
        let began = Instant::now();
        let mut totals = BackupTotals::default();
        for part in &chain.newest_manifest().buckets {
            let bucket = &part.settings.name;
            let corruption = RefCell::new(BackupCorruption::default());
            for ((_, key), found) in chain.newest_records(bucket, &corruption) {
                match found {
                    RecordReadResult::Intact(record) if record.siblings.is_empty() => {}
                    RecordReadResult::Intact(record) => totals.count_record(&record),
                    RecordReadResult::Corrupt => totals.count_corrupt_key(bucket, key),
                }
            }
            chain.fail_if_unreadable("the backup could not be verified")?;
            totals.add_corruption(corruption.into_inner());
            totals.add_unreadable_keys(part, |_| true);
        }
        if !totals.has_corruption() {
            chain
                .newest_manifest()
                .check_no_bucket_missing("The other buckets are intact; take a new backup")?;
        }
        totals.took = began.elapsed();
        Ok(totals)
    }

    pub(super) fn locate_folder(&self, target: &Path) -> Result<BackupFolder, BulkError> {
        let keys = EncryptionKeys::read(&[], &[], &self.identities)?;
        BackupFolder::from_path_or_url(target, Arc::new(keys), self.retry_for, self.env)
    }

    /// Opens a finished backup and all its base backups. If `target` is a series, selects a backup by time.
    pub(super) fn open(
        &self,
        target: &Path,
        choice: BackupChoice,
    ) -> Result<BackupChain, BulkError> {
        let folder = select_backup(self.locate_folder(target)?.open()?, choice)?;
        let manifest = Manifest::open(&folder)?;
        let bases = BackupChain::open_base_backups(&folder, &manifest, &self.bases)?;
        let mut layers = vec![(folder, manifest)];
        layers.extend(bases.into_iter().flat_map(|chain| chain.layers));
        Ok(BackupChain::new(layers))
    }
}

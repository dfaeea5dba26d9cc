//! The manifest of a backup, `backup.json`. It is written last, and lists all other files.
//!
//! A backup is a directory. Each bucket has numbered pairs of files: `carts.1.jsonl.gz` holds the records,
//! one per line, and the index `carts.1.keys.gz` holds their keys, so that corrupt records can be identified.
//! While a backup is being written, its manifest is called `unfinished.json`, and records where to resume
//! after an interruption.
//!
//! A manifest is untrusted input. [`Manifest::parse`] validates every field that is used in a file name,
//! printed or summed.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use quorate_model::bucket_rules::BUCKETS_MAX;
use quorate_ring::Token;
use quorate_view::escape::{escape_line, needs_escape};
use quorate_wire::{AccessRules, BucketInfo, Name};
use serde::{Deserialize, Serialize};

use super::folder::{BackupFolder, FINISHED_MANIFEST, UNFINISHED_MANIFEST};
use crate::error::{BulkError, ErrorKind, QUOTED_BYTES_MAX};

/// The version number of the backup format. Increase it for a change that older releases would misread.
const FORMAT_VERSION: u32 = 1;
/// The size limit for reading a manifest. A manifest grows by about 300 bytes per 16 MiB of records.
const MANIFEST_READ_BYTES_MAX: u64 = 64 << 20;
/// The size limit for writing a manifest. It is lower, to allow for the overhead of encryption.
const MANIFEST_WRITE_BYTES_MAX: usize = 63 << 20;
/// The maximum length of a name in a manifest, which is that of a file name.
const NAME_BYTES_MAX: usize = 255;
/// The maximum length of any other text that commands show, such as an id or a public key.
const SHOWN_TEXT_BYTES_MAX: usize = 4 << 10;
/// The limit on the total of all counts in a manifest, which prevents arithmetic overflow.
const SUM_OF_COUNTS_MAX: u64 = 1 << 52;

/// The table of contents of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// The version of Quorate that wrote the backup.
    #[serde(rename = "quorate")]
    pub(super) quorate_version: String,
    /// A unique id, by which incremental backups refer to this one.
    pub(super) id: String,
    /// The id of the cluster.
    pub cluster: String,
    /// The ring's hash seed. It determines the ring tokens of keys, and so their order in the files.
    pub(super) seed: u32,
    /// When the backup began, in the format of RFC 3339.
    pub began: String,
    /// When it was finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// True if the backup was taken without `--auto`, so that `prune` never deletes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) named: bool,
    /// The earlier backup that this one builds on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<BaseBackupRef>,
    /// The public keys to which the files are encrypted. Resuming a backup requires the same keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recipients: Vec<String>,
    /// The names of all buckets to copy. An interrupted backup continues with the same buckets.
    #[serde(rename = "chosen")]
    pub(super) selected_buckets: Vec<String>,
    /// The buckets that have been copied.
    pub buckets: Vec<BucketBackup>,
    /// The buckets of earlier backups in the series that the cluster confirmed to be dropped. `prune` assumes
    /// that any other bucket still exists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "dropped")]
    pub(super) dropped_buckets: Vec<String>,
    /// The grants and revocations when the backup ended. Absent up to release 0.3.0, and if the backup was
    /// taken without the role `admin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<AccessRules>,
}

/// The reference from an incremental backup to its base, the earlier backup that it builds on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseBackupRef {
    /// The base's directory or URL. Only its last component if both backups have the same parent.
    pub target: String,
    pub(super) id: String,
}

/// The settings, counts and files of one bucket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BucketBackup {
    /// The name and the settings.
    pub settings: BucketInfo,
    /// The number of keys in the bucket, including unchanged keys that are stored only in a base backup.
    pub keys: u64,
    /// The number of keys whose values were read. The other keys were unchanged since the base backup.
    #[serde(rename = "read")]
    pub(super) keys_read: u64,
    /// The number of values.
    pub siblings: u64,
    /// The total size of the keys and values in bytes.
    pub bytes: u64,
    pub(super) files: Vec<RecordAndIndexFiles>,
    /// The keys that the backup lacks because no replica could read them; see [`encode_key_and_sort`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unreadable: Vec<String>,
    /// Why the backup may lack acknowledged writes of this bucket; absent if it has them all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<String>,
    /// Where an interrupted backup of this bucket continues; absent if the bucket is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "next")]
    pub(super) resume_at: Option<ResumePoint>,
    /// The change feed's position before the bucket was read, where the next incremental backup starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "feed")]
    pub(super) feed_cursor: Option<String>,
}

/// The position in a bucket's key listing up to which the backup has been written.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ResumePoint {
    cursor: String,
    /// The last key that the backup has covered; empty if there was none yet.
    key: String,
}

/// A file of records, and the index file with their keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RecordAndIndexFiles {
    /// The common name of the record file and its index file, without the extension.
    pub(super) name: String,
    pub(super) records: u64,
    /// The size of the record file in bytes, as it is stored. The hashes are of the files before encryption.
    pub(super) bytes: u64,
    /// The BLAKE3 hash of the record file.
    pub(super) blake3: String,
    /// The BLAKE3 hash of the index file, which lists the keys.
    pub(super) keys_blake3: String,
}

impl BucketBackup {
    /// The number of keys that this backup stores itself, because they have changed since its base.
    pub fn changed_key_count(&self) -> u64 {
        self.files.iter().map(|pair| pair.records).sum()
    }
}

impl RecordAndIndexFiles {
    pub(super) fn records_file_name(&self) -> String {
        format!("{}.jsonl.gz", self.name)
    }

    pub(super) fn index_file_name(&self) -> String {
        format!("{}.keys.gz", self.name)
    }
}

impl ResumePoint {
    pub(super) fn new(cursor: &[u8], key: &Name) -> Self {
        Self { cursor: encode_base64(cursor), key: encode_key_and_sort(key) }
    }

    pub(super) fn cursor(&self) -> Bytes {
        decode_base64(&self.cursor)
    }

    pub(super) fn key(&self) -> Name {
        decode_key_and_sort(&self.key)
    }
}

/// Returns the id of this instance of the bucket's cluster. `None` before the first configuration change.
pub(super) fn cluster_instance_id(bucket: &BucketInfo) -> Option<u64> {
    bucket.version_bound.map(|bound| bound.incarnation).filter(|id| *id != 0)
}

/// Encodes a name as `KEY` or `KEY:SORT_KEY`, with both parts in base64.
pub(super) fn encode_key_and_sort(name: &Name) -> String {
    let both = format!("{}:{}", encode_base64(&name.key), encode_base64(&name.sort));
    both.trim_end_matches(':').to_owned()
}

pub(super) fn decode_key_and_sort(text: &str) -> Name {
    let (key, sort) = text.split_once(':').unwrap_or((text, ""));
    Name::new(decode_base64(key), decode_base64(sort))
}

fn encode_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

fn decode_base64(text: &str) -> Bytes {
    STANDARD.decode(text).unwrap_or_default().into()
}

/// The position of a key in a backup. Files have the same order as listings: by ring token, then by key
/// length (only in sorted buckets), then by key and sort key.
pub(super) type KeySortPosition = ((Token, usize), Name);

impl Manifest {
    /// Returns the id of the client's cluster, as a manifest stores it.
    pub(super) fn cluster_id_text(client: &quorate_client::Client) -> String {
        format!("{:032x}", client.cluster())
    }

    pub(super) fn new(id: String, cluster: String, seed: u32, began: String) -> Self {
        Self {
            format: FORMAT_VERSION,
            quorate_version: env!("CARGO_PKG_VERSION").to_owned(),
            id,
            cluster,
            seed,
            began,
            ..Self::default()
        }
    }

    /// Reads the manifest of a finished backup.
    pub(super) fn open(folder: &BackupFolder) -> Result<Self, BulkError> {
        let at = folder.name();
        match Self::read(folder, FINISHED_MANIFEST)? {
            Some(manifest) => Ok(manifest),
            None if Self::read_unfinished(folder)?.is_some() => Err(BulkError::invalid(format!(
                "the backup in {at} is not finished; run `quorate backup {at}` again to finish it"
            ))),
            None => Err(BulkError::new(ErrorKind::NoBackup, format!("there is no backup in {at}"))),
        }
    }

    /// Whether the directory has a finished backup.
    pub(super) fn finished_backup_exists(folder: &BackupFolder) -> Result<bool, BulkError> {
        Ok(folder.file_size(FINISHED_MANIFEST)?.is_some())
    }

    /// Reads the manifest of an interrupted backup, if there is one.
    pub(super) fn read_unfinished(folder: &BackupFolder) -> Result<Option<Self>, BulkError> {
        Self::read(folder, UNFINISHED_MANIFEST)
    }

    pub(super) fn read(folder: &BackupFolder, name: &str) -> Result<Option<Self>, BulkError> {
        /// The fields that all formats of the manifest share.
        #[derive(Deserialize)]
        struct FormatHeader {
            format: u32,
            /// The manifest's checksum. Absent if an operator has repaired the file by hand.
            checksum: Option<String>,
        }
        let Some(bytes) = folder.read(name, MANIFEST_READ_BYTES_MAX)? else {
            return Ok(None);
        };
        let at = folder.display_path(name);
        let corrupt = |error: String| {
            let message = format!("{at} is corrupt: {}", escape_line(error, QUOTED_BYTES_MAX));
            BulkError::new(ErrorKind::Corrupt, message)
        };
        let FormatHeader { format, checksum } =
            serde_json::from_slice(&bytes).map_err(|error| corrupt(error.to_string()))?;
        if format > FORMAT_VERSION {
            return Err(BulkError::invalid(format!(
                "{at} has format {format} and was written by a newer release; this release reads \
                 format {FORMAT_VERSION}. Use a newer quorate binary"
            )));
        }
        let rest = bytes.splitn(3, |byte| *byte == b'\n').last().unwrap_or_default();
        if checksum.is_some_and(|checksum| checksum != blake3::hash(rest).to_string()) {
            let message = format!(
                "{at} is corrupt: its checksum does not match. If you can repair the file by \
                 hand, also delete the line with the checksum"
            );
            return Err(BulkError::new(ErrorKind::Corrupt, message));
        }
        Self::parse(&bytes).map_err(corrupt).map(Some)
    }

    /// Parses a manifest, and rejects unsafe names, control characters and implausible counts.
    fn parse(bytes: &[u8]) -> Result<Self, String> {
        let manifest: Self = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        // Buckets are looked up by a linear search.
        if manifest.buckets.len().max(manifest.selected_buckets.len()) > BUCKETS_MAX {
            return Err(format!("it lists more than {BUCKETS_MAX} buckets"));
        }
        let names = manifest.buckets.iter().map(|part| &part.settings.name);
        let files = manifest.buckets.iter().flat_map(|part| &part.files);
        check_names_unique_and_safe(manifest.selected_buckets.iter())?;
        check_names_unique_and_safe(names)?;
        check_names_unique_and_safe(files.clone().map(|pair| &pair.name))?;
        if let Some(rules) = &manifest.access {
            check_names_unique_and_safe(rules.grants.keys())?;
            check_names_unique_and_safe(rules.revoked_users.iter())?;
        }
        let shown = [&manifest.cluster, &manifest.began, &manifest.id, &manifest.quorate_version]
            .into_iter()
            .chain(&manifest.ended)
            .chain(manifest.since.iter().map(|base| &base.id))
            .chain(manifest.buckets.iter().flat_map(|part| &part.gap))
            .chain(&manifest.dropped_buckets)
            .chain(&manifest.recipients);
        for text in shown {
            check_printable(text)?;
        }
        for BucketBackup { settings, .. } in &manifest.buckets {
            check_names_unique_and_safe(settings.indexes.iter().map(|index| &index.name))?;
            if let Some(rule) = settings.named_placement() {
                check_printable(&format!("{} {}", rule.name, rule.counts))?;
            }
        }
        let counts = manifest
            .buckets
            .iter()
            .flat_map(|part| [part.keys, part.keys_read, part.siblings, part.bytes]);
        let counts = counts.chain(files.flat_map(|pair| [pair.records, pair.bytes]));
        if counts.fold(0, u64::saturating_add) > SUM_OF_COUNTS_MAX {
            return Err("its key or byte counts are too large to be valid".to_owned());
        }
        Ok(manifest)
    }

    /// Writes the manifest as `unfinished.json`.
    pub(super) fn save_unfinished(&self, folder: &BackupFolder) -> Result<(), BulkError> {
        folder.write(UNFINISHED_MANIFEST, &self.to_json()?).map(drop)
    }

    /// Writes the manifest as `backup.json`, which marks the backup as finished.
    pub(super) fn save_finished(&self, folder: &BackupFolder) -> Result<(), BulkError> {
        folder.write(FINISHED_MANIFEST, &self.to_json()?)?;
        folder.remove_best_effort(UNFINISHED_MANIFEST);
        Ok(())
    }

    /// Removes a bucket and its files from a backup that is being written.
    pub(super) fn remove_bucket(
        &mut self,
        folder: &BackupFolder,
        bucket: &str,
    ) -> Result<(), BulkError> {
        let parts = self.buckets.extract_if(.., |part| part.settings.name == bucket);
        let files: Vec<RecordAndIndexFiles> = parts.flat_map(|part| part.files).collect();
        self.save_unfinished(folder)?;
        for pair in files {
            folder.remove_best_effort(&pair.records_file_name());
            folder.remove_best_effort(&pair.index_file_name());
        }
        Ok(())
    }

    /// Returns the text of the manifest. Its second line holds the BLAKE3 hash of all following
    /// lines.
    fn to_json(&self) -> Result<Vec<u8>, BulkError> {
        let json = serde_json::to_string_pretty(self);
        let json = json.map_err(|error| BulkError::invalid(error.to_string()))?;
        if json.len() > MANIFEST_WRITE_BYTES_MAX {
            return Err(BulkError::invalid(
                "the backup has too many files; use --bucket to split it into several backups",
            ));
        }
        let rest = json.trim_start_matches("{\n");
        let checksum = blake3::hash(rest.as_bytes());
        Ok(format!("{{\n  \"checksum\": \"{checksum}\",\n{rest}").into_bytes())
    }

    pub(super) fn file_names(&self) -> impl Iterator<Item = String> {
        let pairs = self.buckets.iter().flat_map(|part| &part.files);
        pairs.flat_map(|pair| [pair.records_file_name(), pair.index_file_name()])
    }

    /// The number of keys in all buckets.
    pub fn key_count(&self) -> u64 {
        self.buckets.iter().map(|part| part.keys).sum()
    }

    /// Returns the id that distinguishes the cluster from another one with the same certificates.
    pub(super) fn cluster_instance_id(&self) -> Option<u64> {
        self.buckets.iter().find_map(|part| cluster_instance_id(&part.settings))
    }

    /// Whether the backup may have been taken from a cluster with these ids.
    pub(super) fn may_be_from_cluster(&self, cluster: &str, instance: Option<u64>) -> bool {
        self.cluster == cluster && self.cluster_instance_id().is_none_or(|id| Some(id) == instance)
    }

    pub(super) fn bucket(&self, bucket: &str) -> Option<&BucketBackup> {
        let mut parts = self.buckets.iter();
        parts.find(|part| part.settings.name == bucket)
    }

    /// Returns the buckets that a finished backup lacks, because they could not be read.
    pub fn missing_buckets(&self) -> Vec<&str> {
        let selected = self.selected_buckets.iter().map(String::as_str);
        selected.filter(|name| self.ended.is_some() && self.bucket(name).is_none()).collect()
    }

    /// Whether the backup may lack a write that was acknowledged before it began.
    pub fn is_partial(&self) -> bool {
        !self.missing_buckets().is_empty()
            || self.buckets.iter().any(|part| part.gap.is_some() || !part.unreadable.is_empty())
    }

    /// Fails if the backup lacks a bucket that could not be read. `outcome` says what the command has done.
    pub(super) fn check_no_bucket_missing(&self, outcome: &str) -> Result<(), BulkError> {
        let missing = self.missing_buckets().join(", ");
        if missing.is_empty() {
            return Ok(());
        }
        let message = format!(
            "the backup lacks buckets that could not be read when it was taken: {missing}. {outcome}"
        );
        Err(BulkError::new(ErrorKind::Incomplete, message))
    }

    /// Returns the settings that determine key order: the ring's seed, and whether the bucket is sorted.
    pub(super) fn key_order_settings(&self, bucket: &str) -> (u32, bool) {
        (self.seed, self.bucket(bucket).is_some_and(|part| part.settings.sorted))
    }

    pub(super) fn key_sort_position(&self, bucket: &str, name: Name) -> KeySortPosition {
        let (seed, is_sorted) = self.key_order_settings(bucket);
        let length = if is_sorted { name.key.len() } else { 0 };
        ((Token::for_key(seed, bucket, &name.key), length), name)
    }
}

/// Checks that the names are unique and safe to use in file names.
fn check_names_unique_and_safe<'a>(names: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let mut seen = BTreeSet::new();
    for name in names {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
            return Err(format!("{name:?} is not a valid name"));
        }
        if !seen.insert(name) {
            return Err(format!("it lists {name} twice"));
        }
    }
    Ok(())
}

fn check_printable(text: &str) -> Result<(), String> {
    if text.len() > SHOWN_TEXT_BYTES_MAX {
        return Err(format!("a field has more than {SHOWN_TEXT_BYTES_MAX} bytes"));
    }
    if text.contains(needs_escape) {
        return Err(format!("{text:?} has control characters"));
    }
    Ok(())
}

impl BaseBackupRef {
    /// Creates the reference from the backup in `folder` to the finished backup in `base`.
    pub(super) fn new(folder: &BackupFolder, base: &BackupFolder) -> Result<Self, BulkError> {
        Ok(Self { target: folder.base_backup_reference(base)?, id: Manifest::open(base)?.id })
    }

    /// Opens the base backup beside `folder`, and checks by its id that no other backup has replaced it.
    pub(super) fn open(
        &self,
        folder: &BackupFolder,
    ) -> Result<(BackupFolder, Manifest), BulkError> {
        let missing = |failure: BulkError| {
            if matches!(failure.kind, ErrorKind::Corrupt | ErrorKind::Io) {
                // The base has not moved, but is unreadable or corrupt.
                return failure;
            }
            let failure = escape_line(failure, 2 * QUOTED_BYTES_MAX);
            BulkError::invalid(format!(
                "the backup in {} is incremental, and its base backup cannot be opened: \
                 {failure}. If the base backup has moved, specify its location with --base",
                folder.name()
            ))
        };
        let base = folder.open_base_backup(&self.target).map_err(missing)?;
        let manifest = Manifest::open(&base).map_err(missing)?;
        if manifest.id == self.id {
            return Ok((base, manifest));
        }
        Err(BulkError::invalid(format!(
            "the backup in {} is incremental, but the backup in {} is not its base; specify the \
             correct one with --base",
            folder.name(),
            base.name()
        )))
    }
}

//! Finds the files that past corruption has left in a data directory. They survive restarts and rebuilds
//! until an operator deletes them.

use std::{
    fs, io,
    path::{self, Path, PathBuf},
};

use quorate_view::text_formats::format_size;
use quorate_wire::{ConditionKind, NodeCondition};

use crate::config::files::write_durably;

/// Holds the number of records that have failed their checksum. Their repair leaves no other trace.
const CORRUPT_RECORD_COUNT_FILE: &str = "engine.corrupt-records";
const CORRUPT_FILE_PREFIX: &str = "engine.damaged-";
const SET_ASIDE_STORE_PREFIX: &str = "engine.refused-";
const LISTED_NAMES_MAX: usize = 4;

/// The entries of a data directory that corruption has left.
#[derive(Clone, Debug, Default)]
pub(crate) struct CorruptionEvidence {
    /// The number of corrupt records, files and stores.
    pub(crate) findings: u64,
    dir: PathBuf,
    names: Vec<String>,
    bytes: u64,
}

impl CorruptionEvidence {
    pub(crate) fn from_data_dir(dir: &Path) -> Self {
        let mut evidence =
            Self { dir: path::absolute(dir).unwrap_or_else(|_| dir.to_owned()), ..Self::default() };
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name == CORRUPT_RECORD_COUNT_FILE {
                evidence.findings += u64::from(read_corrupt_record_count(dir).max(1));
            } else if name.starts_with(CORRUPT_FILE_PREFIX)
                || name.starts_with(SET_ASIDE_STORE_PREFIX)
            {
                evidence.findings += 1;
            } else {
                continue;
            }
            evidence.bytes += total_bytes(&entry);
            evidence.names.push(name);
        }
        // Reverse order lists whole stores first, as `health_condition` expects.
        evidence.names.sort_by(|a, b| b.cmp(a));
        evidence
    }

    /// Returns the warning for node `name`. `lacks_space` is true if it is rebuilding on a nearly full disk.
    pub(crate) fn health_condition(&self, name: &str, lacks_space: bool) -> Option<NodeCondition> {
        let has_store = self.names.first()?.starts_with(SET_ASIDE_STORE_PREFIX);
        let mut names = self.names[..self.names.len().min(LISTED_NAMES_MAX)].join(", ");
        if self.names.len() > LISTED_NAMES_MAX {
            names.push_str(" and others");
        }
        let advice = match (has_store, lacks_space) {
            (true, true) => {
                "The rebuild needs that space: move them to another disk, or delete them and lose any \
                 records that no other replica has"
            }
            (true, false) => &format!(
                "Check the disk, look for missing records with `quorate salvage {}` after the rebuild, and \
                 then delete them to clear this warning",
                self.dir.join(&self.names[0]).display()
            ),
            (false, _) => {
                "Check the disk, run quorate verify, and then delete them to clear this warning"
            }
        };
        let message = format!(
            "{name} has found corrupt data, and keeps these files in {}: {names} ({}). \
             {advice}",
            self.dir.display(),
            format_size(self.bytes)
        );
        Some(NodeCondition::warning(ConditionKind::CorruptionFound, message))
    }
}

/// Adds to the stored number of corrupt records.
pub(crate) fn add_to_corrupt_record_count(dir: &Path, count: u64) -> io::Result<()> {
    let text = format!("{}\n", u64::from(read_corrupt_record_count(dir)) + count);
    write_durably(&dir.join(CORRUPT_RECORD_COUNT_FILE), text.as_bytes(), 0o600)
}

fn read_corrupt_record_count(dir: &Path) -> u32 {
    let text = fs::read_to_string(dir.join(CORRUPT_RECORD_COUNT_FILE)).unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}

fn total_bytes(entry: &fs::DirEntry) -> u64 {
    match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => {
            let entries = fs::read_dir(entry.path()).into_iter().flatten().flatten();
            entries.map(|entry| total_bytes(&entry)).sum()
        }
        metadata => metadata.map_or(0, |metadata| metadata.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_health_warning_counts_corrupt_records_files_and_stores() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        fs::write(dir.join("engine.tail-1"), "a power cut is not corruption").unwrap();
        assert_eq!(CorruptionEvidence::from_data_dir(dir).health_condition("n1", true), None);

        add_to_corrupt_record_count(dir, 2).unwrap();
        add_to_corrupt_record_count(dir, 3).unwrap();
        fs::write(dir.join("engine.damaged-1"), "").unwrap();
        fs::create_dir(dir.join("engine.refused-1")).unwrap();
        fs::write(dir.join("engine.refused-1/table"), [0; 100]).unwrap();
        let evidence = CorruptionEvidence::from_data_dir(dir);
        assert_eq!((evidence.findings, evidence.bytes), (7, 102));
        let message = evidence.health_condition("n1", true).unwrap().message;
        assert!(message.contains("rebuild needs that space"), "{message}");
    }
}

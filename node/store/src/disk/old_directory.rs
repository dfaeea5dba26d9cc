//! Rejects a data directory of an unsupported cluster version, before any of its files is changed.
//!
//! The FORMAT file alone cannot tell. Release 0.5.0 creates a directory with the previous format, and raises
//! that only when the node learns the cluster version. Such a directory has no stored configuration yet.
//! Opening an engine rewrites some of its files, so this module looks for a configuration without doing so.

use std::path::Path;

use bytes::Bytes;
use quorate_model::storage::{Table, cluster_state::META_CONFIG_KEY};

use super::key_layout::engine_key;
use crate::{
    data_directory::{OpenError, engine_of_unversioned_directory},
    last_commit_marker::{CommitMarker, MarkerReadResult},
    options::{DiskOptions, EngineKind},
};

/// Fails if `dir` holds, or may hold, the data of a cluster whose version is no longer supported.
pub(super) fn check(dir: &Path, options: DiskOptions) -> Result<(), OpenError> {
    let engine = dir.join("engine");
    let Some(kind) = engine_of_unversioned_directory(dir, options)?.filter(|_| engine.exists())
    else {
        return Ok(());
    };
    match read_stored_config(kind, &engine, options) {
        Ok(None) => Ok(()),
        Ok(Some(_)) => Err(OpenError::NotFinalized { dir: dir.to_owned() }),
        // A crash during the engine's creation leaves files that cannot be read, and that hold no data.
        Err(_) if has_no_commits(dir) => Ok(()),
        Err(reason) => Err(OpenError::io(
            &engine,
            &format!(
                "{reason}. The directory is unchanged. It may belong to a cluster that is older than a \
                 finalized 0.5.0, so start it with 0.5.0 first"
            ),
        )),
    }
}

fn has_no_commits(dir: &Path) -> bool {
    matches!(CommitMarker::open(&dir.join("mark")), Ok((_, MarkerReadResult::Sequence(0))))
}

#[cfg_attr(
    not(feature = "rocksdb"),
    expect(unused_variables, reason = "only RocksDB needs options")
)]
fn read_stored_config(
    kind: EngineKind,
    engine: &Path,
    options: DiskOptions,
) -> Result<Option<Bytes>, String> {
    let key = engine_key(Table::Meta, META_CONFIG_KEY);
    match kind {
        EngineKind::Fjall => {
            crate::salvage::fjall::find_any_value(engine, &key).map_err(|error| error.to_string())
        }
        #[cfg(feature = "rocksdb")]
        EngineKind::RocksDb => {
            crate::rocks::get_read_only(engine, options, &key).map_err(|error| error.to_string())
        }
        #[cfg(not(feature = "rocksdb"))]
        EngineKind::RocksDb => unreachable!("only an engine of this build is chosen"),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use quorate_model::storage::Write;

    use super::*;
    use crate::{
        disk::DiskEngine,
        engine::{Engine as _, SyncMode},
    };

    /// Returns the names and contents of all files below `dir`.
    fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
        let mut all = Vec::new();
        for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                all.extend(files(&path));
            } else {
                all.push((path.clone(), fs::read(&path).unwrap()));
            }
        }
        all.sort();
        all
    }

    #[test]
    fn directory_of_format_4_is_rejected_unchanged_only_if_it_has_a_configuration() {
        for kind in EngineKind::ALL.into_iter().filter(|kind| kind.is_compiled_in()) {
            let dir = tempfile::tempdir().unwrap();
            let options = DiskOptions { engine: Some(kind), ..DiskOptions::default() };
            fs::write(dir.path().join("FORMAT"), format!("quorate store 4 {kind}\n")).unwrap();
            for key in [&b"identity"[..], META_CONFIG_KEY] {
                let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
                let write =
                    Write::Put { table: Table::Meta, key: key.into(), value: "value".into() };
                engine.commit(&[write], SyncMode::Now).unwrap();
            }
            let before = files(dir.path());
            let error = DiskEngine::open(dir.path(), options).unwrap_err();
            assert!(matches!(error, OpenError::NotFinalized { .. }), "{error}");
            assert!(files(dir.path()) == before);
        }
    }

    #[test]
    fn unreadable_directory_of_format_4_opens_only_if_it_never_had_a_commit() {
        for kind in EngineKind::ALL.into_iter().filter(|kind| kind.is_compiled_in()) {
            for commits in [0, 7] {
                let dir = tempfile::tempdir().unwrap();
                let options = DiskOptions { engine: Some(kind), ..DiskOptions::default() };
                fs::write(dir.path().join("FORMAT"), format!("quorate store 4 {kind}\n")).unwrap();
                CommitMarker::create(&dir.path().join("mark")).unwrap().write(commits).unwrap();
                let tables = dir.path().join("engine/keyspaces/1/tables");
                fs::create_dir_all(&tables).unwrap();
                fs::write(tables.join("1"), "torn").unwrap();
                let before = files(dir.path());
                match DiskEngine::open(dir.path(), options) {
                    Ok(_) => assert_eq!(commits, 0, "{kind}"),
                    Err(error) => {
                        assert_eq!(commits, 7, "{kind}: {error}");
                        assert!(error.to_string().contains("start it with 0.5.0"), "{error}");
                        assert!(files(dir.path()) == before);
                    }
                }
            }
        }
    }
}

//! Finds the files of a node's storage engine.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::DevCluster;

/// Returns the sizes in bytes and the paths of a node's engine files that match `filter`, the largest last.
pub fn list_files(dev: &DevCluster, number: u16, filter: fn(&Path) -> bool) -> Vec<(u64, PathBuf)> {
    let engine = dev.path(&format!("node{number}/data/engine"));
    let folders = [engine.join("keyspaces/1/tables"), engine].map(fs::read_dir);
    let paths = folders.into_iter().flatten().flatten().map(|file| file.unwrap().path());
    // Ignore missing files, because a compaction may remove one at any time.
    let mut files: Vec<_> = paths
        .filter(|path| filter(path))
        .filter_map(|path| Some((path.metadata().ok()?.len(), path)))
        .collect();
    files.sort();
    files
}

/// Returns the sizes in bytes and the paths of a node's sorted tables, the largest last.
pub fn sstables(dev: &DevCluster, number: u16) -> Vec<(u64, PathBuf)> {
    list_files(dev, number, |path| {
        path.extension().is_some_and(|kind| kind == "sst")
            || path.parent().unwrap().ends_with("tables")
    })
}

//! Finds the files of a node's storage engine.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::Dev;

/// Returns the sizes and paths of a node's engine files that `is_wanted`, the largest last.
pub fn files(dev: &Dev, number: u16, is_wanted: fn(&Path) -> bool) -> Vec<(u64, PathBuf)> {
    let engine = dev.path(&format!("node{number}/data/engine"));
    let folders = [engine.join("keyspaces/1/tables"), engine].map(fs::read_dir);
    let paths = folders
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.unwrap().path());
    // A compaction may remove a file at any time.
    let mut files: Vec<_> = paths
        .filter(|path| is_wanted(path))
        .filter_map(|path| Some((path.metadata().ok()?.len(), path)))
        .collect();
    files.sort();
    files
}

/// Returns the sizes and paths of a node's sorted tables, the largest last.
pub fn tables(dev: &Dev, number: u16) -> Vec<(u64, PathBuf)> {
    files(dev, number, |path| {
        path.extension().is_some_and(|kind| kind == "sst")
            || path.parent().unwrap().ends_with("tables")
    })
}

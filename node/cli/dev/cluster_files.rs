//! The files that belong to a dev cluster. Its directory may also hold the user's, which are never removed.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use quorate_store::own_files_in_data_directory;

use super::network_partition::{NETWORK_PARTITION_FILE, SITES_FILE};
use crate::failure::Failure;

pub(super) const PROFILE_FILE: &str = "client.toml";
pub(super) const TOKEN_FILE: &str = "http.token";
const CA_FILES: &[&str] = &[
    ".gitignore",
    "ca.key",
    "ca.pem",
    "cluster.key",
    "cluster.toml",
    "next.key",
    "node-names",
    "token.key",
];
const CLIENT_FILES: &[&str] = &[".gitignore", "ca.pem", "client.key", "client.pem"];
const NODE_FILES: &[&str] = &[
    "data/.gitignore",
    "node.joined",
    "node.log",
    "node.pid",
    "node.toml",
    "tls/.gitignore",
    "tls/ca.pem",
    "tls/cluster.key",
    "tls/node.key",
    "tls/node.pem",
];

/// Returns the file name of the profile for the clients of a site.
pub(super) fn site_profile_file_name(site: &str) -> String {
    format!("client-{site}.toml")
}

/// The names that a cluster uses at the top of its directory.
pub(super) struct ClusterFiles(BTreeSet<String>);

impl ClusterFiles {
    /// Takes the site of each node, and whether latency is simulated.
    pub(super) fn new<'a>(node_sites: impl Iterator<Item = &'a str>, has_delay: bool) -> Self {
        let always = [PROFILE_FILE, TOKEN_FILE, NETWORK_PARTITION_FILE, "ca", "client"];
        let mut names = BTreeSet::from(always.map(str::to_owned));
        let mut profiles = BTreeSet::new();
        for (index, site) in node_sites.enumerate() {
            names.insert(format!("node{}", index + 1));
            profiles.insert(site_profile_file_name(site));
        }
        if profiles.len() > 1 {
            names.extend(profiles);
        }
        names.extend(has_delay.then(|| SITES_FILE.to_owned()));
        Self(names)
    }

    /// Reads the result of [`to_lines`](Self::to_lines).
    pub(super) fn from_lines(text: &str) -> Self {
        Self(text.lines().map(str::to_owned).collect())
    }

    pub(super) fn to_lines(&self) -> String {
        self.0.iter().flat_map(|name| [name, "\n"]).collect()
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        Self(&self.0 - &other.0)
    }

    /// Fails if creating these files would replace one of the user's, or make it look like the cluster's.
    pub(super) fn check_unused(&self, dir: &Path) -> Result<(), Failure> {
        for name in &self.0 {
            if let Some(path) = existing_paths(dir, name)?.first() {
                return Err(Failure::usage(format!(
                    "{} exists, but does not belong to the dev cluster; nothing was changed. Move it, \
                     or run `quorate dev --dir` with another directory",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Removes these files, and their directories unless they hold other files.
    pub(super) fn remove(&self, dir: &Path) -> io::Result<()> {
        for name in self.0.iter().filter(|name| !name.contains('/')) {
            for path in existing_paths(dir, name)? {
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
            }
            let top = dir.join(name);
            for folder in [top.join("data"), top.join("tls"), top] {
                let _ = fs::remove_dir(folder);
            }
        }
        Ok(())
    }
}

/// Returns what exists of the cluster's files at or below `name`. An unknown name has none.
fn existing_paths(dir: &Path, name: &str) -> io::Result<Vec<PathBuf>> {
    let top = dir.join(name);
    let below = |files: &[&str]| files.iter().map(|file| top.join(file)).collect::<Vec<_>>();
    let is_node = name.strip_prefix("node").is_some_and(|number| number.parse::<u16>().is_ok());
    let is_site_profile =
        name.strip_prefix("client-").and_then(|it| it.strip_suffix(".toml")).is_some();
    let mut paths = match name {
        "ca" => below(CA_FILES),
        "client" => below(CLIENT_FILES),
        PROFILE_FILE | TOKEN_FILE | NETWORK_PARTITION_FILE | SITES_FILE => vec![top.clone()],
        _ if is_site_profile => vec![top.clone()],
        _ if is_node => below(NODE_FILES),
        _ => Vec::new(),
    };
    let data = top.join("data");
    if is_node && data.is_dir() {
        paths.extend(own_files_in_data_directory(&data)?);
    }
    paths.retain(|path| path.symlink_metadata().is_ok());
    Ok(paths)
}

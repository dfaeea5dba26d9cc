//! The file beside a node's configuration that records its cluster and the addresses of its members.
//!
//! A data directory may be lost, or its volume not mounted, possibly on all machines simultaneously. The node
//! then fetches the ring from the members in this file, instead of bootstrapping a second cluster.

use std::{fs, path::PathBuf};

use quorate_ring::check_address;

use crate::config::{NodeConfig, error::ServeError, files::write_durably};

/// The file beside the node's configuration that records its cluster and the members' addresses,
/// outside the data directory.
#[derive(Debug)]
pub(crate) struct MembershipFile {
    /// The path of the membership file; `None` for a node without a configuration file.
    path: Option<PathBuf>,
    cluster: u128,
    node: String,
    text: Option<String>,
}

impl MembershipFile {
    /// Reads the membership file. A file that names another cluster is treated as absent.
    pub(super) fn read(config: &NodeConfig, cluster: u128) -> Self {
        let path = config.file.as_ref();
        let path = path.map(|file| file.with_extension("joined"));
        let text = path.as_ref().and_then(|path| fs::read_to_string(path).ok());
        Self {
            path,
            cluster,
            node: config.name.clone(),
            text: text.filter(|text| text.contains(&format!("{cluster:032x}"))),
        }
    }

    /// True if this node was a member of the cluster before.
    pub(super) const fn exists(&self) -> bool {
        self.text.is_some()
    }

    /// Deletes the file, which allows this node to bootstrap a new cluster.
    pub(super) fn delete(&mut self) -> Result<(), ServeError> {
        if let (Some(path), Some(_)) = (&self.path, self.text.take()) {
            fs::remove_file(path).map_err(|error| ServeError::io(path, error))?;
        }
        Ok(())
    }

    pub(super) fn path(&self) -> PathBuf {
        self.path.clone().unwrap_or_default()
    }

    /// The addresses of the other members when the file was written.
    pub(super) fn addresses(&self) -> impl Iterator<Item = String> {
        let lines = self.text.iter().flat_map(|text| text.lines());
        let addresses = lines.filter(|line| check_address(line).is_ok());
        addresses.map(str::to_owned)
    }

    /// Writes the members' addresses to the membership file, if they have changed. Call this only after the
    /// data directory has stored the membership, so that a failed first start leaves no such file.
    pub(crate) fn save(&mut self, others: &[String]) {
        let Some(path) = &self.path else {
            return;
        };
        let text = format!(
            "# Node {} is a member of cluster {:032x}. If its data directory is empty, it gets the\n\
             # ring from the members below, and creates no second cluster. If the data of all members\n\
             # is permanently lost, remove this file on one of them to create a new cluster.\n{}\n",
            self.node,
            self.cluster,
            others.join("\n"),
        );
        if self.text.as_ref() == Some(&text) {
            return;
        }
        // Write durably: if the data volume is missing after a power cut, only this file shows that the
        // node is a member.
        if let Err(error) = write_durably(path, text.as_bytes(), 0o644) {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot save the member list: if this node loses its \
                 data directory, it will not find the other members");
        }
        self.text = Some(text);
    }
}

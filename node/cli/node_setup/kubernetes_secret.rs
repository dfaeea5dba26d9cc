//! `quorate tls secret`: prints the files of several nodes as one Kubernetes Secret.
//!
//! A Secret has no directories. So it has `ca.pem` and `cluster.key` once, and `NAME.pem` and `NAME.key` for
//! each node. The Helm chart expects these names.

use std::{collections::BTreeMap, fs, path::PathBuf};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::json;

use super::pki::IssuedCert;
use crate::{failure::Failure, terminal::output::print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct SecretArgs {
    /// Name of the Secret; use the name of the Helm release.
    #[arg(long)]
    name: String,
    /// The directories with the certificates of all nodes.
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
}

impl SecretArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let mut data = BTreeMap::new();
        for dir in &self.dirs {
            let node = IssuedCert::read(dir)?.identity.name;
            for (file, key) in [
                ("ca.pem", "ca.pem".to_owned()),
                ("cluster.key", "cluster.key".to_owned()),
                ("node.pem", format!("{node}.pem")),
                ("node.key", format!("{node}.key")),
            ] {
                let path = dir.join(file);
                let bad = |why: String| Failure::usage(format!("{}: {why}", path.display()));
                let content = fs::read(&path).map_err(|error| bad(error.to_string()))?;
                let content = STANDARD.encode(content);
                if *data.entry(key).or_insert_with(|| content.clone()) != content {
                    let why = "the file differs from another node's copy; update the directories \
                        with `quorate tls renew`";
                    return Err(bad(why.to_owned()));
                }
            }
        }
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": { "name": self.name }, "type": "Opaque",
            "data": data,
        });
        print_line(&secret.to_string())
    }
}

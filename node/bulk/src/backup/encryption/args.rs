//! The command-line options for encryption, which every build accepts.

use std::path::PathBuf;

/// The options that encrypt a new backup.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct RecipientArgs {
    /// Encrypt the backup to this public key, from `age-keygen -pq`; may be given several times.
    #[arg(short = 'r', long, value_name = "KEY")]
    pub(super) recipient: Vec<String>,
    /// Encrypt the backup to the public keys in this file, one per line; may be given several times.
    #[arg(short = 'R', long, value_name = "FILE")]
    pub(super) recipients_file: Vec<PathBuf>,
}

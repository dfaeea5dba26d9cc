//! Encrypts and decrypts the files of a backup, in the format of the tool `age`.
//!
//! Recipients come only from the command line. If a resumed or incremental backup took them from a manifest,
//! whoever can write that file could add a key of their own.

#[cfg(not(feature = "encryption"))]
mod disabled;
#[cfg(feature = "encryption")]
mod enabled;

use std::path::PathBuf;

#[cfg(not(feature = "encryption"))]
pub(super) use self::disabled::BackupKeys;
#[cfg(feature = "encryption")]
pub(super) use self::enabled::BackupKeys;

/// The options that encrypt a new backup.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct RecipientArgs {
    /// Encrypt the backup to this public key of `age-keygen`; may be given several times.
    #[arg(short = 'r', long, value_name = "KEY")]
    recipient: Vec<String>,
    /// Encrypt the backup to the public keys in this file, one per line; may be given several times.
    #[arg(short = 'R', long, value_name = "FILE")]
    recipients_file: Vec<PathBuf>,
}

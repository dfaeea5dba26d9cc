//! Rejects encryption keys and encrypted backups, in a build without the feature `encryption`.

use std::{io, path::PathBuf};

use quorate_view::text_formats::missing_feature_message;

use crate::error::BulkError;

/// An always empty set of encryption keys, because this build does not support encryption.
#[derive(Debug, Default)]
pub(crate) struct EncryptionKeys;

#[expect(clippy::unused_self, reason = "the methods mirror those of a build with the feature")]
impl EncryptionKeys {
    /// Fails if any key is given, so that a request for encryption never produces a plaintext backup.
    pub(crate) fn read(
        recipients: &[String],
        recipient_files: &[PathBuf],
        identities: &[PathBuf],
    ) -> Result<Self, BulkError> {
        if recipients.is_empty() && recipient_files.is_empty() && identities.is_empty() {
            return Ok(Self);
        }
        Err(BulkError::invalid(format!("nothing was read or written: {}", unsupported_message())))
    }

    pub(crate) fn has_encryption_keys(&self) -> bool {
        false
    }

    pub(crate) fn has_decryption_keys(&self) -> bool {
        false
    }

    pub(crate) fn recipients(&self) -> Vec<String> {
        Vec::new()
    }

    pub(crate) fn encrypt(&self, _: &[u8]) -> io::Result<Vec<u8>> {
        Err(io::Error::other(unsupported_message()))
    }

    pub(crate) fn decrypt(&self, at: &str, _: &[u8]) -> Result<Vec<u8>, BulkError> {
        Err(BulkError::invalid(format!("{at} is encrypted, but {}", unsupported_message())))
    }
}

fn unsupported_message() -> String {
    missing_feature_message("backup encryption", "encryption")
}

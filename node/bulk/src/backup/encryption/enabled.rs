//! The keys of an encrypted backup, in a build with the feature `encryption`.

use std::{
    collections::BTreeMap,
    fmt, fs,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient};

use crate::error::{BulkError, ErrorKind};

const RECIPIENTS_MAX: usize = 32;
/// Limits on a file's header, because `age` parses it in quadratic time. A post-quantum recipient is 1.6 kB.
const HEADER_BYTES_MAX: usize = RECIPIENTS_MAX * (2 << 10);
const HEADER_LINES_MAX: usize = RECIPIENTS_MAX * 8;

/// The public keys to which a command encrypts, and the private keys with which it decrypts.
#[derive(Default)]
pub(crate) struct EncryptionKeys {
    recipients: BTreeMap<String, Box<dyn Recipient + Send + Sync>>,
    identities: Vec<Box<dyn Identity + Send + Sync>>,
}

impl EncryptionKeys {
    /// Reads and validates all keys. Error messages never include a key, because it may be private.
    pub(crate) fn read(
        recipients: &[String],
        recipient_files: &[PathBuf],
        identities: &[PathBuf],
    ) -> Result<Self, BulkError> {
        let mut keys = Self::default();
        for key in recipients {
            keys.add_recipient(key)
                .map_err(|error| BulkError::invalid(format!("--recipient: {error}")))?;
        }
        let bad = |path: &Path, error: io::Error| {
            BulkError::invalid(format!("{}: {error}", path.display()))
        };
        for path in recipient_files {
            keys.add_recipients_from_file(path).map_err(|error| bad(path, error))?;
        }
        for path in identities {
            keys.add_private_keys_from_file(path).map_err(|error| bad(path, error))?;
        }
        if keys.recipients.len() > RECIPIENTS_MAX {
            return Err(BulkError::invalid(format!(
                "a backup can have at most {RECIPIENTS_MAX} recipients"
            )));
        }
        if keys.has_encryption_keys() {
            // Fail early with a trial encryption: `age` cannot mix post-quantum and other recipients.
            keys.encrypt(&[]).map_err(|error| BulkError::invalid(error.to_string()))?;
        }
        Ok(keys)
    }

    #[expect(deprecated, reason = "`age-keygen` makes X25519 keys by default")]
    fn add_recipient(&mut self, key: &str) -> io::Result<()> {
        let recipient: Box<dyn Recipient + Send + Sync> = if let Ok(key) =
            key.parse::<age::x25519::Recipient>()
        {
            Box::new(key)
        } else if let Ok(key) = key.parse::<age::pq::Recipient>() {
            Box::new(key)
        } else {
            return Err(io::Error::other(
                "expected a public key as `age-keygen -y` prints it; SSH keys and plugins are not supported",
            ));
        };
        self.recipients.insert(key.to_owned(), recipient);
        Ok(())
    }

    fn add_recipients_from_file(&mut self, path: &Path) -> io::Result<()> {
        let text = fs::read_to_string(path)?;
        let lines = text.lines().map(str::trim);
        let mut keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
        if keys.peek().is_none() {
            return Err(io::Error::other("the file has no public key"));
        }
        keys.try_for_each(|key| self.add_recipient(key))
    }

    fn add_private_keys_from_file(&mut self, path: &Path) -> io::Result<()> {
        let file = IdentityFile::from_buffer(io::BufReader::new(fs::File::open(path)?))?;
        let identities = file.into_identities().map_err(io::Error::other)?;
        if identities.is_empty() {
            return Err(io::Error::other("the file has no private key"));
        }
        self.identities.extend(identities);
        Ok(())
    }

    pub(crate) fn has_encryption_keys(&self) -> bool {
        !self.recipients.is_empty()
    }

    pub(crate) fn has_decryption_keys(&self) -> bool {
        !self.identities.is_empty()
    }

    /// Returns the public keys, sorted.
    pub(crate) fn recipients(&self) -> Vec<String> {
        self.recipients.keys().cloned().collect()
    }

    pub(crate) fn encrypt(&self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let recipients = self.recipients.values().map(|key| key.as_ref() as &dyn Recipient);
        let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        let mut writer = encryptor.wrap_output(Vec::new())?;
        writer.write_all(bytes)?;
        writer.finish()
    }

    /// Decrypts the content of a file. `at` is its path, for error messages.
    pub(crate) fn decrypt(&self, at: &str, bytes: &[u8]) -> Result<Vec<u8>, BulkError> {
        if !self.has_decryption_keys() {
            return Err(BulkError::invalid(format!(
                "{at} is encrypted; give a private key with --identity FILE"
            )));
        }
        self.decrypt_until_corrupt_chunk(bytes).map_err(|error| {
            if matches!(error, DecryptError::NoMatchingKeys) {
                BulkError::invalid(format!(
                    "{at} is encrypted to other keys than those in --identity; use the private \
                     key of one of the backup's recipients"
                ))
            } else {
                BulkError::new(ErrorKind::Corrupt, format!("{at} is corrupt: {error}"))
            }
        })
    }

    /// Returns the plaintext up to the first corrupt chunk. Callers detect the truncation by checksum.
    fn decrypt_until_corrupt_chunk(&self, bytes: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let header =
            bytes[..bytes.len().min(HEADER_BYTES_MAX)].split_inclusive(|byte| *byte == b'\n');
        if !header
            .take(HEADER_LINES_MAX)
            .any(|line| line.starts_with(b"--- ") && line.ends_with(b"\n"))
        {
            return Err(DecryptError::InvalidHeader);
        }
        let identities = self.identities.iter().map(|key| key.as_ref() as &dyn Identity);
        let mut reader = Decryptor::new_buffered(bytes)?.decrypt(identities)?;
        let mut content = Vec::new();
        let _ = reader.read_to_end(&mut content);
        Ok(content)
    }
}

impl fmt::Debug for EncryptionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.recipients.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decrypt_reads_largest_header_and_truncated_prefix() {
        let mut keys = EncryptionKeys::default();
        for _ in 0..RECIPIENTS_MAX {
            let identity = age::pq::Identity::generate();
            keys.add_recipient(&identity.to_public().to_string()).unwrap();
            keys.identities = vec![Box::new(identity)];
        }
        let content = vec![7; 100 << 10];
        let mut file = keys.encrypt(&content).unwrap();
        assert!(keys.decrypt_until_corrupt_chunk(&file).unwrap() == content);
        file.pop();
        assert!(keys.decrypt_until_corrupt_chunk(&file).unwrap() == content[..64 << 10]);
    }
}

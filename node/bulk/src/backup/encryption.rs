//! Encrypts and decrypts the files of a backup, in the format of the tool `age`.
//!
//! Recipients come only from the caller. If a resumed or incremental backup took them from a manifest,
//! whoever can write that file could add a key of their own.

#[cfg(not(feature = "encryption"))]
mod disabled;
#[cfg(feature = "encryption")]
mod enabled;

#[cfg(not(feature = "encryption"))]
pub(super) use self::disabled::EncryptionKeys;
#[cfg(feature = "encryption")]
pub(super) use self::enabled::EncryptionKeys;

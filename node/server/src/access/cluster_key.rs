//! The file `cluster.key`, with the cluster's secret and the keys that check tokens.

use std::path::Path;

use data_encoding::HEXLOWER_PERMISSIVE;

use super::bearer_token::VerifyingKey;
use crate::config::{error::ServeError, files::parse_private_file};

/// The content of `cluster.key`.
pub(crate) struct KeyFile {
    /// The secret on the file's first line.
    pub(crate) secret: [u8; 32],
    /// The other lines: the keys that check tokens.
    pub(crate) token_keys: Vec<VerifyingKey>,
}

/// Reads `cluster.key`, whose lines consist of words of 64 hex digits.
pub(crate) fn read_key_file(path: &Path) -> Result<KeyFile, ServeError> {
    let decode = |word: &str| HEXLOWER_PERMISSIVE.decode(word.as_bytes()).ok()?.try_into().ok();
    let parse = |text: &str| {
        let text = text.trim_start();
        let (secret, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let lines = rest.lines().filter(|line| !line.trim().is_empty());
        let keys = lines.map(|line| {
            let words: Vec<_> = line.split_whitespace().map(decode).collect::<Option<_>>()?;
            VerifyingKey::from_words(&words)
        });
        Some(KeyFile { secret: decode(secret)?, token_keys: keys.collect::<Option<_>>()? })
    };
    parse_private_file(path, parse, "it does not hold 64 hex digits, followed by one key per line")
}

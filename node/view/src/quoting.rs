//! Splits and quotes words as a shell does, so that printed commands can be typed again.
//!
//! Keys are arbitrary bytes. A key that is not printable text is written as `$'…'`, which bash, zsh
//! and the prompts of `quorate` understand. Arguments of a process cannot contain NUL, so a key
//! with a NUL byte is written in hex, with the option `--hex`.

use std::{ffi::OsString, fmt::Write as _, os::unix::ffi::OsStringExt as _};

use quorate_wire::{Name, Version, record_name::KEY_BYTES_MAX};

use crate::{
    escape::{TRUNCATION_MARK, needs_escape},
    text_formats::{format_value, hex},
};

/// How much is shown of a key that is too long to exist.
const OVERSIZED_KEY_BYTES_SHOWN: usize = 64;

/// Splits a line into words. `None` if a quote is not closed.
pub fn split_words(line: &[u8]) -> Option<Vec<OsString>> {
    let mut bytes = line.iter().copied().peekable();
    let mut words = Vec::new();
    let mut word = None::<Vec<u8>>;
    while let Some(byte) = bytes.next() {
        match byte {
            b' ' | b'\t' | b'\n' => {
                words.extend(word.take());
                continue;
            }
            b'#' if word.is_none() => break,
            _ => {}
        }
        let word = word.get_or_insert_default();
        match byte {
            b'\'' => read_quoted(&mut bytes, b'\'', |_, _| false, word)?,
            b'"' => read_quoted(&mut bytes, b'"', unescape_double_quoted, word)?,
            b'$' if bytes.next_if_eq(&b'\'').is_some() => {
                read_quoted(&mut bytes, b'\'', unescape_ansi_c_quoted, word)?;
            }
            b'\\' => word.push(bytes.next()?),
            other => word.push(other),
        }
    }
    words.extend(word);
    Some(words.into_iter().map(OsString::from_vec).collect())
}

/// Reads up to the closing quote. `escape` gets the bytes after a backslash, and returns whether
/// they form an escape sequence.
fn read_quoted(
    bytes: &mut (impl Iterator<Item = u8> + Clone),
    end: u8,
    escape: impl Fn(&mut dyn Iterator<Item = u8>, &mut Vec<u8>) -> bool,
    word: &mut Vec<u8>,
) -> Option<()> {
    loop {
        let byte = bytes.next()?;
        if byte == end {
            return Some(());
        }
        let mut after = bytes.clone();
        if byte == b'\\' && escape(&mut after, word) {
            *bytes = after;
        } else {
            word.push(byte);
        }
    }
}

fn unescape_double_quoted(after: &mut dyn Iterator<Item = u8>, word: &mut Vec<u8>) -> bool {
    let escaped = after.next().filter(|byte| b"\"\\$`".contains(byte));
    word.extend(escaped);
    escaped.is_some()
}

fn unescape_ansi_c_quoted(after: &mut dyn Iterator<Item = u8>, word: &mut Vec<u8>) -> bool {
    let escaped = match after.next() {
        Some(b'n') => Some(b'\n'),
        Some(b'r') => Some(b'\r'),
        Some(b't') => Some(b'\t'),
        Some(b'x') => {
            let digits = [after.next(), after.next()];
            let digit = |digit: Option<u8>| char::from(digit?).to_digit(16);
            let byte = digit(digits[0]).zip(digit(digits[1]));
            byte.and_then(|(high, low)| u8::try_from(16 * high + low).ok())
        }
        other => other.filter(|byte| b"'\"\\".contains(byte)),
    };
    word.extend(escaped);
    escaped.is_some()
}

/// Quotes bytes as `$'…'`.
fn ansi_c_quote(bytes: &[u8]) -> String {
    let mut text = "$'".to_owned();
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\t' => text.push_str("\\t"),
                '\'' | '\\' => text.extend(['\\', char]),
                char if needs_escape(char) => {
                    let mut buffer = [0; 4];
                    push_hex_escapes(char.encode_utf8(&mut buffer).as_bytes(), &mut text);
                }
                char => text.push(char),
            }
        }
        push_hex_escapes(chunk.invalid(), &mut text);
    }
    text.push('\'');
    text
}

fn push_hex_escapes(bytes: &[u8], text: &mut String) {
    for byte in bytes {
        let _ = write!(text, "\\x{byte:02x}");
    }
}

/// The text, if it is printable UTF-8.
fn as_printable_text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    (!text.contains(needs_escape)).then_some(text)
}

/// Formats a key for display. It is quoted only if it is not printable, or could be mistaken for a
/// quoted key. A file can contain a key that is too long to exist, of which only the start is shown.
pub fn format_key(key: &[u8]) -> String {
    if key.len() > KEY_BYTES_MAX {
        return format_key(&key[..OVERSIZED_KEY_BYTES_SHOWN]) + TRUNCATION_MARK;
    }
    match as_printable_text(key) {
        Some(text) if !text.starts_with("$'") && !text.starts_with("--hex ") => text.to_owned(),
        _ if key.contains(&0) => format!("--hex {}", hex(key)),
        _ => ansi_c_quote(key),
    }
}

/// Formats a key for display, and after a tab its sort key, if it has one.
pub fn format_key_and_sort(name: &Name) -> String {
    match &name.sort[..] {
        [] => format_key(&name.key),
        sort => format!("{}\t{}", format_key(&name.key), format_key(sort)),
    }
}

/// Quotes a key or a bucket as an argument of a command.
pub fn quote_shell_argument(bytes: &[u8]) -> String {
    match as_printable_text(bytes).map(shlex::try_quote) {
        Some(Ok(text)) => text.into_owned(),
        _ => ansi_c_quote(bytes),
    }
}

/// Describes each conflicting field of a document, with the concurrent values that did not win.
pub fn format_field_conflicts(version: &Version) -> impl Iterator<Item = String> {
    let omitted = version.omitted_conflicts;
    let more =
        (omitted > 0).then(|| format!("conflicts in {omitted} more fields; use get to list them"));
    let listed = version.conflicts.iter().map(|(pointer, values)| {
        let values: Vec<_> = values.iter().map(|value| format_value(value)).collect();
        format!("conflict in {}: also {}", format_value(pointer.as_bytes()), values.join(", "))
    });
    listed.chain(more)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
        let words = split_words(line)?;
        Some(words.into_iter().map(OsString::into_vec).collect())
    }

    #[test]
    fn split_matches_shell_quoting_rules() {
        for line in [
            &b"put default k v"[..],
            b"  put 'two words' \"a \\\"b\\\" \\n\" c\\ d # a comment",
            b"''",
            b"a''b\"c\"#d \xff '\xfe'",
            b"",
            b"'open",
            b"\"open",
            b"open\\",
        ] {
            assert_eq!(words(line), shlex::bytes::split(line), "{line:?}");
        }
    }

    #[test]
    fn only_key_that_cannot_exist_is_truncated() {
        let [longest, oversized] =
            [0, 1].map(|extra| format_key(&vec![b'k'; KEY_BYTES_MAX + extra]));
        assert_eq!(longest.len(), KEY_BYTES_MAX);
        assert_eq!(oversized, "k".repeat(OVERSIZED_KEY_BYTES_SHOWN) + TRUNCATION_MARK);
    }

    #[test]
    fn displayed_keys_parse_back_to_same_bytes() {
        let keys: [&[u8]; 11] = [
            b"plain",
            b"two words",
            b"it's",
            "caf\u{e9} \u{85}".as_bytes(),
            b"caf\xe9",
            b"a\nb\tc\\d'e\x7f",
            b"$'a'",
            b"--hex 61",
            b"\xff0",
            b"a\0b",
            "a\u{202e}b".as_bytes(),
        ];
        for key in keys {
            assert_eq!(words(quote_shell_argument(key).as_bytes()), Some(vec![key.to_vec()]));
            let shown = format_key(key);
            let typed = match shown.strip_prefix("--hex ") {
                Some(hex) => crate::text_formats::unhex(hex).unwrap(),
                None if shown.starts_with("$'") => words(shown.as_bytes()).unwrap().remove(0),
                None => shown.into_bytes(),
            };
            assert_eq!(typed, key);
        }
        assert_eq!(format_key(b"caf\xe9"), "$'caf\\xe9'");
        assert_eq!(format_key(b"two words"), "two words");
    }
}

//! Makes text from clients, peers and files safe to show in a log or on a terminal.
//!
//! The escape sequences are those of JSON, so escaping a JSON text on one line does not change its meaning.

use std::fmt::{self, Display, Write as _};

/// Ends a text that was too long.
pub const TRUNCATION_MARK: &str = "…[truncated]";

/// True for a character that can control a terminal, break a line, or reorder the text around it.
pub fn needs_escape(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats `text` as one line. The result has at most `bytes_max` bytes, plus [`TRUNCATION_MARK`].
pub fn escape_line(text: impl Display, bytes_max: usize) -> String {
    Escaper { out: String::new(), bytes_max, kept: &[] }.format(text)
}

/// Like [`escape_line`], but keeps line feeds and tabs.
pub fn escape_text(text: impl Display, bytes_max: usize) -> String {
    Escaper { out: String::new(), bytes_max, kept: &['\n', '\t'] }.format(text)
}

/// Like [`escape_text`] without a limit, for bytes that need not be UTF-8. Invalid bytes become `\xNN`.
pub fn escape_bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        out += &escape_text(chunk.valid(), usize::MAX);
        let _ = write!(out, "{}", chunk.invalid().escape_ascii());
    }
    out
}

/// A writer that fails at its limit, so that the rest of a huge text is not even formatted.
struct Escaper {
    out: String,
    bytes_max: usize,
    kept: &'static [char],
}

impl Escaper {
    fn format(mut self, text: impl Display) -> String {
        if write!(self, "{text}").is_err() {
            self.out += TRUNCATION_MARK;
        }
        self.out
    }
}

impl fmt::Write for Escaper {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for char in text.chars() {
            let before = self.out.len();
            match char {
                _ if !needs_escape(char) || self.kept.contains(&char) => self.out.push(char),
                '\n' | '\r' | '\t' => self.out.extend(char.escape_default()),
                _ => write!(self.out, "\\u{:04x}", u32::from(char))?,
            }
            if self.out.len() > self.bytes_max {
                self.out.truncate(before);
                return Err(fmt::Error);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_and_invalid_bytes_are_escaped() {
        let text = "é\n\t\r\x1b[2J\u{9b}\u{202e}";
        assert_eq!(escape_line(text, 99), r"é\n\t\r\u001b[2J\u009b\u202e");
        assert_eq!(escape_text(text, 99), "é\n\t\\r\\u001b[2J\\u009b\\u202e");
        assert_eq!(escape_bytes(b"a\x9b\x07\n"), "a\\x9b\\u0007\n");
    }

    #[test]
    fn limit_applies_to_escaped_text_and_splits_no_character() {
        assert_eq!(escape_line("éé", 4), "éé");
        assert_eq!(escape_line("éé", 3), format!("é{TRUNCATION_MARK}"));
        assert_eq!(escape_line("\0\0", 11), format!("\\u0000{TRUNCATION_MARK}"));
    }

    #[test]
    fn escaped_json_keeps_its_meaning() {
        let text: String = ('\0'..'\u{2100}').collect();
        let shown = escape_bytes(&serde_json::to_vec(&text).unwrap());
        assert!(!shown.contains(needs_escape));
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), text);
    }
}

//! Detects input formats that could be mistaken for TSV lines of key and value.
//!
//! The checks are heuristics on the beginning of the file. Only a Redis snapshot is detected reliably enough
//! to be imported automatically. The other checks stop the import, so that the user can specify the format.

use serde::de::IgnoredAny;

use super::row_parser::BYTE_ORDER_MARK;

/// The number of rows that are sampled to guess whether the first line is a header.
const SAMPLE_ROWS: usize = 20;

/// Whether `head` is long enough for format detection: one line, or two if the first may be a header.
pub(super) fn can_detect_format(head: &[u8]) -> bool {
    match head.split(|byte| *byte == b'\n').take(3).count() - 1 {
        0 => false,
        1 => !has_header_row(&[head, b"row"].concat()),
        _ => true,
    }
}

/// Whether the file begins with a JSON value that spans several lines.
pub(super) fn is_pretty_json(head: &[u8]) -> bool {
    let head = head.strip_prefix(BYTE_ORDER_MARK).unwrap_or(head).trim_ascii();
    let mut values = serde_json::Deserializer::from_slice(head).into_iter::<IgnoredAny>();
    match values.next() {
        Some(Ok(_)) => head[..values.byte_offset()].contains(&b'\n'),
        // Require three lines: a truncated JSON line followed by a valid one can also parse this far.
        Some(Err(error)) => error.is_eof() && error.line() > 2,
        None => false,
    }
}

/// Whether the file begins with an RDB header followed by binary data.
pub(super) fn is_redis_snapshot(head: &[u8]) -> bool {
    quorate_redis::rdb::is_snapshot(head) && !is_text(head)
}

/// Whether the file is a Redis append-only file (AOF), or the manifest of a multi-part AOF.
pub(super) fn is_redis_aof(head: &[u8]) -> bool {
    let text = String::from_utf8_lossy(head);
    let mut lines = text.lines().filter(|line| !line.starts_with("#TS:"));
    let first = lines.next().unwrap_or_default();
    let is_length =
        |line: &str, mark| line.strip_prefix(mark).is_some_and(|rest| rest.parse::<u32>().is_ok());
    let words: Vec<_> = first.split(' ').collect();
    matches!(words[..], ["file", _, "seq", _, "type", ..])
        || is_length(first, '*') && lines.next().is_some_and(|line| is_length(line, '$'))
}

/// Whether the bytes are UTF-8 without NUL bytes. The last character may be incomplete.
pub(super) fn is_text(head: &[u8]) -> bool {
    let invalid = std::str::from_utf8(head).err();
    invalid.is_none_or(|error| error.error_len().is_none()) && !head.contains(&0)
}

/// Whether the first line seems to name the columns: all its fields are words, and one field is a
/// common name for a key column or has numbers below it.
pub(super) fn has_header_row(head: &[u8]) -> bool {
    let text = String::from_utf8_lossy(head).to_lowercase();
    let lines = text.trim_start_matches(['\u{feff}', '#', ' ']).lines();
    let lines = lines.filter(|line| !line.is_empty()).take(1 + SAMPLE_ROWS);
    let table: Vec<Vec<&str>> = lines.map(|line| line.split('\t').collect()).collect();
    let [names, rows @ ..] = &table[..] else {
        return false;
    };
    let is_word = |name: &&str| name.starts_with(|c: char| c.is_alphabetic() || c == '_');
    let names_keys = |name: &&str| matches!(*name, "id" | "key" | "name") || name.ends_with("_id");
    let is_number =
        |field: &str| field.starts_with(|c: char| c.is_ascii_digit() || "+-".contains(c));
    let has_numbers = |column: usize| {
        let mut fields = rows.iter().filter_map(|row| row.get(column));
        fields.clone().count() > 1 && fields.all(|field| is_number(field))
    };
    !rows.is_empty()
        && names.iter().all(is_word)
        && (names.iter().any(names_keys) || (0..names.len()).any(has_numbers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_detection_distinguishes_column_names_from_data() {
        for (text, is_header) in [
            ("Key\tValue\na\tb\n", true),
            ("user_id\tcity\r\nu1\tOslo\r\n", true),
            ("#code\tplace\nAD\t+4230\nAE\t-2518\n", true),
            ("fruit\tprice\napple\t12\npear\t7\n", true),
            ("apple\t12\npear\t7\nplum\t3\n", false),
            ("anna\tmilk\nben\ttea\ncarl\t2 eggs\n", false),
            ("key\tvalue\n", false),
        ] {
            assert_eq!(has_header_row(text.as_bytes()), is_header, "{text:?}");
        }
    }

    #[test]
    fn text_detection_allows_cut_utf8_and_redis_prefix() {
        assert!(is_text(b"k\t\xc3") && !is_text(b"k\t\xc3v") && !is_text(b"k\t\0"));
        assert!(!is_redis_snapshot(b"REDIS2026\tv\n"));
    }
}

//! Converts the numbers in a file to JSON, and to sort keys whose bytewise order is their numeric order.

use quorate_model::storage::secondary_index;
use quorate_wire::TermKind;

/// Converts a cell to a JSON number without rounding. Normalises `+5`, `05` and `.5`, which JSON forbids.
pub(super) fn cell_to_json_number(cell: &str) -> Option<String> {
    if cell.is_empty() {
        return Some("null".to_owned());
    }
    cell.parse::<f64>().ok()?;
    let sign = if cell.starts_with('-') { "-" } else { "" };
    let digits = cell.trim_start_matches(['+', '-', '0']).trim_end_matches('.');
    let has_whole_part = digits.starts_with(|first: char| first.is_ascii_digit());
    let json = [sign, if has_whole_part { "" } else { "0" }, digits].concat();
    secondary_index::encode_term(TermKind::Number, json.as_bytes()).map(|_| json)
}

/// Pads a number to `width` digits before the decimal point. Returns `None` if it is too wide, has an
/// exponent, or is not a number.
pub(super) fn padded_sort_key(text: &[u8], width: usize) -> Option<String> {
    let json = cell_to_json_number(str::from_utf8(text).ok()?.trim())?;
    let magnitude = json.trim_start_matches('-');
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
    if whole.len() > width || json.contains(char::is_alphabetic) {
        return None;
    }
    let key = format!("{whole:0>width$}.{}", fraction.trim_end_matches('0'));
    let key = key.trim_end_matches('.');
    if !json.starts_with('-') || key.bytes().all(|digit| digit == b'0') {
        return Some(key.to_owned());
    }
    // For negative numbers, the nines' complement reverses the order, and a final `~` sorts -1 after -1.5.
    let complement = |byte| char::from(if byte == b'.' { byte } else { b'9' - byte + b'0' });
    Some(format!("-{}~", key.bytes().map(complement).collect::<String>()))
}

/// Detects numeric sort keys whose bytewise order may differ from their numeric order.
#[derive(Default)]
pub(super) struct NumericSortOrderCheck {
    /// The number of digits before the point of the first number.
    width: Option<usize>,
}

impl NumericSortOrderCheck {
    /// Returns whether `sort` is a number that may be out of order with the earlier ones.
    pub(super) fn text_order_may_differ(&mut self, sort: &[u8]) -> bool {
        let text = str::from_utf8(sort).unwrap_or_default().trim();
        if !text.parse().is_ok_and(f64::is_finite) {
            return false;
        }
        let width = text.find('.').unwrap_or(text.len());
        text.contains(['-', 'e', 'E']) || *self.width.get_or_insert(width) != width
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_sort_keys_are_in_numeric_order() {
        let key = |text: &str| padded_sort_key(text.as_bytes(), 3);
        let numbers = "-999 -10 -9 -1.55 -1.5 -1.05 -1 -0.5 0 0.05 .5 1 1.5 9 10 999.9";
        let keys: Vec<_> = numbers.split(' ').map(|text| key(text).unwrap()).collect();
        assert!(keys.is_sorted_by(|a, b| a < b), "{keys:?}");
        for (text, expected) in [("+0070.0", "070"), ("-0.0", "000"), ("-1.5", "-998.4~")] {
            assert_eq!(key(text).unwrap(), expected);
        }
        for text in ["1000", "1e2", " ", "x"] {
            assert_eq!(key(text), None, "{text}");
        }
    }
}

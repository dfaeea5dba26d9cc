//! The index terms that simulated clients write, and a model of how an index must treat them.

use bytes::Bytes;
use quorate_wire::{QueryRange, TermKind};

/// Texts in ascending order. Some are prefixes of others.
const TEXTS: [&str; 7] = ["", "a", "a\0", "a\0b", "ab", "b", "é"];
/// Numbers in ascending order. Some neighbours are equal as floats.
const NUMBERS: [&str; 7] = [
    "-0.10000000000000000001",
    "-0.1",
    "0",
    "25e-1",
    "89490200001234567891",
    "89490200001234567892",
    "1e20",
];
/// An array element that neither a text index nor a number index accepts.
const UNINDEXABLE: &str = "true";

/// Returns all terms of a kind, in ascending order.
pub(crate) const fn all(kind: TermKind) -> &'static [&'static str] {
    match kind {
        TermKind::Text => &TEXTS,
        TermKind::Number => &NUMBERS,
    }
}

/// Returns the JSON value that operation `op` writes. Every eighth also contains an unindexable element, and
/// every fifth repeats its first term 70 times before the others.
pub(crate) fn json(kind: TermKind, op: u32, terms: &[&str]) -> String {
    let repeated = terms.iter().take(1).cycle().take(if op.is_multiple_of(5) { 70 } else { 0 });
    let written = repeated.chain(terms).map(|term| match kind {
        TermKind::Text => format!("\"{}\"", term.replace('\0', "\\u0000")),
        TermKind::Number => (*term).to_owned(),
    });
    let unindexable = op.is_multiple_of(8).then(|| UNINDEXABLE.to_owned());
    let elements: Vec<_> = written.chain(unindexable).collect();
    format!(r#"{{"op":{op},"terms":[{}]}}"#, elements.join(","))
}

/// Returns whether an index must count a value as skipped: it is not JSON, or has an unindexable element.
pub(crate) fn is_skipped(value: &[u8]) -> bool {
    !value.starts_with(br#"{"op":"#) || String::from_utf8_lossy(value).contains(UNINDEXABLE)
}

/// Returns whether a term is within a query range. Terms are compared by their position in [`all`], so that
/// the check is independent of the encoding under test.
pub(crate) fn is_in_range(kind: TermKind, range: &QueryRange, term: &str) -> bool {
    let rank = |term: &[u8]| all(kind).iter().position(|known| known.as_bytes() == term);
    let order = |bound: &Bytes| rank(term.as_bytes()).cmp(&rank(bound));
    range.eq.iter().all(|eq| order(eq).is_eq())
        && range.prefix.iter().all(|prefix| term.as_bytes().starts_with(prefix))
        && range.from.iter().all(|from| order(from).is_ge())
        && range.to.iter().all(|to| order(to).is_lt())
}

//! The terms that simulated clients put into their values, and what an index must make of them.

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
/// An element that no index holds.
const UNINDEXABLE: &str = "true";

/// Returns all terms of a kind, in ascending order.
pub(crate) const fn all(kind: TermKind) -> &'static [&'static str] {
    match kind {
        TermKind::Text => &TEXTS,
        TermKind::Number => &NUMBERS,
    }
}

/// Returns the value of the operation with this number. Every eighth also has a misfit among its terms.
pub(crate) fn json(kind: TermKind, op: u32, terms: &[&str]) -> String {
    let written = terms.iter().map(|term| match kind {
        TermKind::Text => format!("\"{}\"", term.replace('\0', "\\u0000")),
        TermKind::Number => (*term).to_owned(),
    });
    let unindexable = op.is_multiple_of(8).then(|| UNINDEXABLE.to_owned());
    let elements: Vec<_> = written.chain(unindexable).collect();
    format!(r#"{{"op":{op},"terms":[{}]}}"#, elements.join(","))
}

/// True if an index must count a value as skipped: it is no JSON, or has a misfit.
pub(crate) fn is_skipped(value: &[u8]) -> bool {
    !value.starts_with(br#"{"op":"#) || String::from_utf8_lossy(value).contains(UNINDEXABLE)
}

/// True if a term meets all conditions of a range. Terms are compared by their places in [`all`], so that
/// the product's encoding does not judge itself.
pub(crate) fn is_in_range(kind: TermKind, range: &QueryRange, term: &str) -> bool {
    let rank = |term: &[u8]| all(kind).iter().position(|known| known.as_bytes() == term);
    let order = |bound: &Bytes| rank(term.as_bytes()).cmp(&rank(bound));
    range.eq.iter().all(|eq| order(eq).is_eq())
        && range
            .prefix
            .iter()
            .all(|prefix| term.as_bytes().starts_with(prefix))
        && range.from.iter().all(|from| order(from).is_ge())
        && range.to.iter().all(|to| order(to).is_lt())
}

//! Until an upgrade is finalized, nodes send and store only what the previous release understands.
//!
//! The oracle ignores the code's version gates, because a missing gate is the bug to find. It uses the frozen
//! formats in `upgrade_formats/v4.txt` and in this file, which change only after a release.

mod new_field_detection;

use bytes::Bytes;
use quorate_core::node::{META_CONFIG_KEY, Node};
use quorate_model::storage::{
    RecordKey, Table, Write, cluster_state::META_DATA_DIR_VERSION_KEY, format,
};

pub(crate) use self::new_field_detection::check_value;

pub(crate) const GUARANTEE: &str = "rolling upgrade";

/// The keys of the node's own state, each with the magic and format version that its value begins with. A key
/// that ends with a slash is a prefix. `decree` and `directory-version` include a released cluster version.
const META_FORMATS: [(&[u8], &[u8]); 21] = [
    (b"aside-run", b"\x01"),
    (b"aside/", b"\x01"),
    (b"decree", b"QDCR\x04\0\x04"),
    (b"decree-clean", b""),
    (b"decree-pulled-by", b"QTRF\x01"),
    (b"decree-staged", b""),
    (b"decree-vote", b"QACC\x01"),
    (b"directory-version", b"\x04"),
    (b"due-built", b""),
    (b"feed", b"QFED\x01"),
    (b"gap/", b""),
    (b"generations", b"QGEN\x01"),
    (b"hint-sync_marker", b""),
    (b"identity", b"QIDN\x01"),
    (b"indexes-built", b"QIDX\x02"),
    (b"members", b""),
    (b"register", b"QREG\x01"),
    (b"scrub", b"QSCR\x01"),
    (b"sites-agreed", b"QAGR\x01"),
    (b"stamps", b""),
    (b"transfer-share", b"QSHR\x01"),
];

/// Checks a write to a store. Once finalizing `has_begun`, a node may store the new version itself.
pub(crate) fn check_write(write: &Write, has_begun: bool) -> Result<(), String> {
    let Write::Put { table, key, value } = write else {
        return Ok(());
    };
    let is_known = match table {
        Table::Objects | Table::Hints => {
            !new_field_detection::is_new_record(value) && !has_counter_window_ttl(key, value)
        }
        Table::Meta
            if has_begun && [META_DATA_DIR_VERSION_KEY, META_CONFIG_KEY].contains(&&key[..]) =>
        {
            true
        }
        Table::Meta => META_FORMATS.iter().any(|(known, format)| {
            (key == known || (known.ends_with(b"/") && key.starts_with(known)))
                && value.starts_with(format)
        }),
        // Rows of derived tables carry no format version.
        Table::Trees | Table::Chunks | Table::Index | Table::Feed | Table::DueWork => true,
    };
    if is_known {
        return Ok(());
    }
    Err(format!("stores a new format under {key:?} in {table:?} before finalizing"))
}

/// True for a counter that records its bucket's TTL, which the header of its record does not show.
fn has_counter_window_ttl(store_key: &Bytes, value: &Bytes) -> bool {
    let record =
        RecordKey::parse_store_key(store_key).and_then(|key| format::decode(&key, value).ok());
    let counter = record.as_ref().and_then(|record| record.version_set.counter());
    counter.is_some_and(|counter| counter.subtotals.values().any(|part| part.window_ttl_ms != 0))
}

/// Checks the buckets and access rules that a node has adopted.
pub(crate) fn check_definitions(node: &Node) -> Result<(), String> {
    check_value(&(node.state_view().buckets(), node.state_view().access_rules().rules()))
}

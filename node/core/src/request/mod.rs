//! The operations behind client requests, and this node's answers to the operations of other nodes.

pub(crate) mod admin;
pub(crate) mod begin;
pub(crate) mod forward;
pub(crate) mod forward_dedup;
pub(crate) mod local_scan;
pub(crate) mod read;
pub(crate) mod read_repair;
pub(crate) mod recover;
pub(crate) mod replicas;
pub(crate) mod scan;
pub(crate) mod serve;
#[cfg(test)]
mod tests;
pub(crate) mod timing;
pub(crate) mod version;
pub(crate) mod write;

/// Maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 4_096;
/// Maximum number of keys in one page.
pub const KEYS_PAGE_MAX: u32 = 1_000;

//! Listings, queries and secondary indexes. All are range reads: replicas serve pages (`page_server`), and a
//! coordinator merges them.
//!
//! A coordinator sends [`ReadRange`](quorate_runtime::message::range_read::ReadRange) to some nodes. Each
//! replies with its first *rows* of the range, and the key at which it stopped. The coordinator uses the rows
//! up to the earliest of those keys, and continues from there. No node keeps state between pages.
//!
//! A *query* reads the items of one key, or the terms of a secondary index. An item is an ordinary record,
//! and the items of a key lie together on disk, in order. An index is a table on each node, with an entry
//! for each term of that node's own records. A query merges and repairs nothing itself: where the rows are
//! inconclusive, it runs an ordinary get. So each item has all the guarantees of a get.
//!
//! | file | what it does |
//! |---|---|
//! | `merge_pages.rs` | aligns the pages of several nodes, and compares their copies |
//! | `key_listing.rs` | the coordinator of a listing of keys, with or without values |
//! | `sweep.rs` | reads all hints and replicas for a backup, and decides whether a write can be missing |
//! | `swept_get.rs` | the coordinator of a backup's get |
//! | `query_plan.rs` | checks a query, and turns its range and cursor into store keys |
//! | `query.rs` | the coordinator of a query |
//! | `indexes.rs` | this node's part of each secondary index |

pub(crate) mod indexes;
pub(crate) mod key_listing;
pub(crate) mod merge_pages;
pub(crate) mod query;
mod query_plan;
mod sweep;
pub(crate) mod swept_get;

/// Maximum number of keys in one page.
pub(crate) const KEYS_PER_PAGE_MAX: u32 = 1_000;

//! Queries: a range of the items of one key, or of the terms of a secondary index.
//!
//! An item is an ordinary record, and the items of a key lie together on disk, in order. An index is a
//! table on each node, with an entry for each term of that node's own records. A query asks owners for the
//! *rows* in a range of either. It merges and repairs nothing itself: wherever the rows prove too little,
//! an ordinary read decides. So every promise of a get holds for each item.
//!
//! | file | what it does |
//! |---|---|
//! | `plan.rs` | checks a request, and turns its range and cursor into store keys |
//! | `query.rs` | the coordinator: asks the owners, reads items, and fills a page |
//! | `serve.rs` | an owner: reads rows from its store |
//! | `maintain/indexes.rs` | builds the indexes of this node, and deletes dropped ones |
//! | `storage/index.rs` | terms, and entries on disk |
//! | `replica/entries.rs` | writes entries together with their record |

pub(crate) mod listing;
pub(crate) mod local_scan;
mod plan;
pub(crate) mod query;
pub(crate) mod serve;

//! Range transfers: this node pulls token ranges from other replicas, and merges their records.
//!
//! A node pulls when a ring change gives it ranges, when it has lost its data directory (a rebuild), and
//! when it has lost a disk block (a refill). The three differ only in their ranges, and in what follows the
//! last transfer.
//!
//! - `plan` says which ranges are pulled, and from whom.
//! - `queue` says which transfers run now, and keeps their progress.
//! - `pull` runs one transfer, page by page, and keeps its position in the range.
//! - `merge` stores one page.
//!
//! Not decided here: when transfers are planned, and what follows them (`rebalance`).

mod merge;
pub(crate) mod plan;
pub(crate) mod pull;
pub(crate) mod queue;

//! Range transfers: this node pulls token ranges from other replicas, and merges their records.
//!
//! A node pulls when a ring change gives it ranges, when it has lost its data directory (a rebuild), and
//! when it has lost a disk block (a refill). The three differ only in their ranges, and in what follows the
//! last transfer.
//!
//! - `plan` says which ranges are pulled, and from whom.
//! - `queue` says which transfers run now.
//! - `progress` keeps the cursors of one plan, and says which of them outlast a restart or an epoch.
//! - `pull` runs one transfer: a pipeline of `page_fetcher`, which gets the pages, and `apply_pages`, which
//!   stores them.
//! - `stall_reports` describes what a plan without progress is waiting for.
//!
//! Not decided here: when transfers are planned, and what follows them (`rebalance`).

mod apply_pages;
mod page_fetcher;
pub(crate) mod plan;
mod progress;
pub(crate) mod pull;
pub(crate) mod queue;
pub(crate) mod stall_reports;
#[cfg(test)]
mod tests;

//! Ring changes: joins, leaves and changes of weight.
//!
//! 1. An operator stages changes, and reviews their plan (`commands`, `staging`, `planner`, `plan_reply`,
//!    `status`).
//! 2. The commit proposes a configuration with both the old and the new ring, on which the members agree
//!    (`agreement`).
//! 3. Each node pulls the ranges that it gains (`rebalance`, `transfer`), and tells the others how far it has
//!    got (`reports`).
//! 4. When the data has arrived, the next configurations switch to the new ring (`rebalance::phases`), and
//!    the former owners remove their copies.

pub(crate) mod commands;
mod plan_capacity;
mod plan_reply;
mod plan_sizes;
mod plan_warnings;
pub(crate) mod planner;
pub(crate) mod rebalance;
pub(crate) mod reports;
mod staged_changes_broadcast;
pub(crate) mod staging;
pub(crate) mod status;
pub(crate) mod transfer;

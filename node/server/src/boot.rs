//! Starts and stops a node: opens its data directory, and connects the layers below.

mod dns_cache;
mod bootstrap;
mod open;
mod membership_file;
mod rejoin;
mod reload;
pub(crate) mod run;
mod store;

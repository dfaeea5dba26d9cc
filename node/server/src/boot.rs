//! Starts and stops a node: opens its data directory, and connects the layers below.

mod bootstrap;
mod dns_cache;
mod membership_file;
mod open;
mod rejoin;
mod reload;
pub(crate) mod run;
mod store;

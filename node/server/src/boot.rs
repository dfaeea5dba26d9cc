//! Starts and stops a node: opens its data directory, and connects the layers below.

mod addresses;
mod bootstrap;
mod open;
mod record;
mod rejoin;
mod reload;
pub(crate) mod run;
mod store;

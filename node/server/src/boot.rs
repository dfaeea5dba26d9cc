//! Starts and stops a node: opens its data directory, and connects the layers below.

mod bootstrap;
mod directory_owner;
mod dns_cache;
mod membership_file;
mod old_cluster;
mod open_node;
mod open_store;
mod reload_credentials;
pub(crate) mod run;
mod run_shard;
mod split_brain_recovery;
mod waiting_shards;

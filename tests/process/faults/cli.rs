//! The command line while nodes, disks and its own processes fail, and with large inputs.

mod accept_data_loss;
mod atomic_import;
mod backup;
mod backup_coverage;
mod backup_round_trip;
mod bulk_loads;
mod cli_advice_accuracy;
mod disks;
mod feed;
mod hot_keys_and_slow_requests;
mod killed_commands;
mod lock;
mod node_environment;
mod node_failures;
mod queries;
mod removed_nodes;
mod slow_links;
mod unopenable_store;

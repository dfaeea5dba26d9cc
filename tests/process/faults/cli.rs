//! The command line while nodes, disks and its own processes fail, and with large inputs.

mod accept_loss;
mod top_and_slow;
mod operator_advice;
mod backup;
mod queries;
mod disks;
mod feed;
mod node_environment;
mod bulk_loads;
mod lock;
mod node_failures;
mod killed_commands;
mod backup_round_trip;
mod removed_nodes;
mod import_swap;
mod unopenable_store;

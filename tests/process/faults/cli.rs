//! The command line while nodes, disks and its own processes fail, and with large inputs.

mod accept_loss;
mod backup;
mod backup_round_trip;
mod bulk_loads;
mod disks;
mod feed;
mod import_swap;
mod killed_commands;
mod lock;
mod node_environment;
mod node_failures;
mod operator_advice;
mod queries;
mod removed_nodes;
mod top_and_slow;
mod unopenable_store;

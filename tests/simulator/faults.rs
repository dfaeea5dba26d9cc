//! Fault injection. The [`nemesis`] chooses faults at random times, and `injection` applies them. The other
//! modules trigger faults on specific cluster activity.

mod corruption;
mod critical_moments;
mod disk_loss;
mod injection;
pub mod nemesis;
pub(crate) mod node_loss;
mod processes;
pub(crate) mod shards;
mod site_loss;
mod sites;

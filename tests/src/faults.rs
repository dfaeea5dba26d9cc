//! The faults of a run. The [`nemesis`] chooses them at random times, and `injection` carries them out.
//! The other modules time their faults by what the cluster is doing.

mod corruption;
mod disk_loss;
mod injection;
pub mod nemesis;
pub(crate) mod node_loss;
mod site_loss;
mod sites;
mod targeted;

//! Background work, by which the cluster heals itself and changes its shape. No client waits for it.

pub(crate) mod due;
pub(crate) mod gc;
pub(crate) mod handoff;
pub(crate) mod hints;
pub(crate) mod lifecycle;
pub(crate) mod rebalance;
pub(crate) mod recover;
pub mod sync;
pub(crate) mod transfer;

//! Decides whether this node's data directory can be trusted. The process registers the directory
//! with the members, tracks its GC epochs, and quarantines the records of an outdated
//! directory.

pub(crate) mod directory_state;
mod formation;
pub(crate) mod gc_epochs;
pub(crate) mod peer_registration;
pub(crate) mod quarantine_count;
pub(crate) mod readiness;
pub(crate) mod stale_data_quarantine;
#[cfg(test)]
mod tests;

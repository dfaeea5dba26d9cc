//! The requests of operators: the status of the cluster, the replicas of one key, and maintenance.

pub(crate) mod explain_key;
pub(crate) mod maintenance;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod tests;

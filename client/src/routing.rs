//! Routes each request to a node of the cluster, and retries it on other nodes if necessary.

pub(crate) mod connection_pool;
pub(crate) mod long_poll_failover;
pub(crate) mod lost_writes;
pub(crate) mod outage_log;
pub(crate) mod retry_loop;
pub(crate) mod routing_table;
pub(crate) mod stats;

//! The QUIC front end: accepts clients, peers and joining nodes, and passes their frames to the host.

pub(crate) mod accept;
pub(crate) mod duplicate_node_detection;
pub(crate) mod join;
pub(crate) mod request_reader;

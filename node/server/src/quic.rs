//! The QUIC front end: accepts clients, peers and joining nodes, and passes their frames to the host.

pub(crate) mod accept;
pub(crate) mod clone_detection;
pub(crate) mod join;
pub(crate) mod request_reader;

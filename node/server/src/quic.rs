//! The QUIC front end: accepts clients, peers and joining nodes, and passes their frames to the host.

pub(crate) mod accept;
pub(crate) mod incumbents;
pub(crate) mod intake;
pub(crate) mod join;

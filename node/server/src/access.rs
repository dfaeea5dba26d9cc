//! Authenticates the connections on all ports of this node, and limits their number.

pub mod bearer_token;
pub(crate) mod cluster_key;
mod connection_admission;
mod connection_limits;
mod connection_registry;
pub(crate) mod plaintext_policy;
pub mod user;

pub use self::{
    connection_admission::PortFull,
    connection_limits::{ConnectionLimits, PortKind},
    connection_registry::{BusyConnectionGuard, ConnectionHandle, ConnectionRegistry},
};

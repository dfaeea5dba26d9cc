//! Authenticates the connections on all ports of this node, and limits their number.

mod admission;
mod connections;
mod limits;
pub mod token;
pub(crate) mod transport;
pub mod user;

pub(crate) use self::{
    admission::PortFull,
    connections::{BusyGuard, ConnectionHandle, Connections},
    limits::{ConnectionLimits, Port},
};

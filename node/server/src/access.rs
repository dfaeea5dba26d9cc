//! Authentication and admission: who is connected to this node, on any of its ports, and how many may be.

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

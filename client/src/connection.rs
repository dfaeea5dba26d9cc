//! The connection to a single node: its handshake, its state and its pending requests.

pub(crate) mod handshake;
pub(crate) mod io_runtime;
pub(crate) mod node_connection;
pub(crate) mod node_state;

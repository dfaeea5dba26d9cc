//! The building blocks of connections: listeners, frames, send queues, and links to peers.
//!
//! Nothing here calls the node. The host writes to these, and the front ends read from them.

pub(crate) mod advertised_address;
pub(crate) mod buffer_pools;
pub(crate) mod codec;
pub(crate) mod frames;
pub(crate) mod listener;
pub(crate) mod peer_link;
pub(crate) mod ring_push;
pub(crate) mod send_queue;

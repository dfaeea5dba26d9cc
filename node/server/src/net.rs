//! The building blocks of connections: listeners, frames, send queues, and links to peers.
//!
//! Nothing here calls the node. The host writes to these, and the front ends read from them.

pub(crate) mod address;
pub(crate) mod buffers;
pub(crate) mod codec;
pub(crate) mod frames;
pub(crate) mod link;
pub(crate) mod listener;
pub(crate) mod ring_push;
pub(crate) mod send_queue;

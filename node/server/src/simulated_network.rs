//! Network faults for `quorate dev`: partitions and delays, injected at the UDP socket.

pub(crate) mod delay;
pub mod partition;

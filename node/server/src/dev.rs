//! Network faults for `quorate dev`: partitions and delays, injected at the UDP socket.

pub mod partition;
pub(crate) mod delay;

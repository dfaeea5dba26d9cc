//! What the server takes from the operating system: the time, random bytes, and facts about its process.

pub(crate) mod clock;
pub(crate) mod host_limits;
pub(crate) mod pacer;
pub(crate) mod postponable_timer;
pub(crate) mod process_stats;
pub(crate) mod random;
pub(crate) mod shard_threads;

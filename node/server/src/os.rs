//! What the server takes from the operating system: the time, random bytes, and facts about its process.

pub(crate) mod clock;
pub(crate) mod process;
pub(crate) mod random;
pub(crate) mod timer;

//! Whether this process may act for its node: the registration of its `identity` with the members,
//! its write generations, and what happens to the records of an outdated directory.

pub(crate) mod directory;
pub(crate) mod generations;
pub(crate) mod quarantine;
pub(crate) mod readiness;
pub(crate) mod rebuild;
pub(crate) mod registration;
pub(crate) mod salvage;
#[cfg(test)]
mod tests;

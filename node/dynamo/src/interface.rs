//! The system interface (Dynamo, section 4.1): what a client passes to `get` and `put`, and what it receives.
//!
//! A get returns all concurrent versions of a key, and an opaque *context* that describes them. A put passes
//! the context back, and replaces exactly those versions. [`validate`] checks the arguments and decodes the
//! context, and [`client_version`] converts the stored versions for the response.

pub mod client_version;
pub mod timestamp_and_expiry;
pub mod validate;

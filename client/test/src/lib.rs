//! Runs a real Quorate cluster inside a test process, so that an application can be tested against network
//! partitions, stopped nodes and unknown outcomes. Add this crate to `[dev-dependencies]`.
//!
//! ```
//! use quorate_client::admin::BucketSettings;
//! use quorate_test::TestCluster;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = TestCluster::start(3).await?;
//! // With quorums of one, both sides of a partition accept writes.
//! let carts = cluster.create_bucket("carts", BucketSettings::new().r(1).w(1)).await?;
//!
//! cluster.cut(&["n3"]).await;
//! cluster.client_via(&["n1", "n2"]).bucket("carts").put("anna", "milk").await?;
//! cluster.client_via(&["n3"]).bucket("carts").put("anna", "tea").await?;
//! cluster.heal().await;
//!
//! assert_eq!(carts.get("anna").await?.siblings.len(), 2);
//! # Ok(())
//! # }
//! ```
//!
//! The nodes are the same code as `quorate serve`. They run on threads of their own, talk QUIC on loopback,
//! and store their data in a temporary directory. The system chooses their ports, so tests can run in
//! parallel. Dropping the [`TestCluster`] removes all of this, also when a test panics.
//!
//! Every fault returns once the nodes have noticed it, so a test needs no sleeps.
//!
//! # Unknown outcomes
//!
//! A write whose outcome is unknown may or may not have been applied. Test both cases, with
//! [`lose_next_response`](TestCluster::lose_next_response) and
//! [`lose_next_request`](TestCluster::lose_next_request).
//!
//! # Without async code
//!
//! ```no_run
//! use quorate_client::blocking::Client;
//! use quorate_test::TestCluster;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = TestCluster::start_blocking(3)?;
//! let client = Client::connect_with(cluster.builder())?;
//! cluster.wait(cluster.stop("n3"));
//! # Ok(())
//! # }
//! ```
//!
//! # Requirements
//!
//! The crate runs on Unix, and needs a C and a C++ compiler to build. The temporary directory needs 1 GiB of
//! free space, below which nodes reject writes. Tests must not pause tokio's clock, because the nodes use the
//! real one. To see the nodes' logs, install a global `tracing` subscriber.

mod cluster;
#[doc(hidden)]
pub mod embedded;
mod error;
mod node;
mod settle;

pub use crate::{cluster::TestCluster, error::StartError};

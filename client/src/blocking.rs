//! The client for programs without async code.
//!
//! It builds operations as the async client does, and [`Client::wait`] blocks until one has ended. Methods
//! that do not wait, such as [`stats`](crate::Client::stats), are those of the async client.
//!
//! ```no_run
//! # fn main() -> quorate_client::Result<()> {
//! use quorate_client::{Profile, Update, blocking::Client};
//!
//! let client = Client::connect(&Profile::find()?)?;
//! let scores = client.bucket("default").json::<u32>().merge_with(u32::max);
//! client.wait(scores.update("anna", |score| Update::Put(score.unwrap_or(0).max(17))))?;
//! for entry in client.iterate(scores.scan().stream()) {
//!     println!("{}", entry?.value);
//! }
//! for score in client.iterate(scores.watch("anna")) {
//!     println!("{:?}", score?.value);
//! }
//! # Ok(())
//! # }
//! ```

use std::ops::Deref;

use futures_util::{Stream, StreamExt as _};

use crate::{api::client::ClientBuilder, error::ConnectError, profile::Profile};

/// A blocking wrapper around the [async client](crate::Client). It is thread-safe, and cheap to clone.
///
/// # Panics
///
/// Every method that blocks panics when it is called from within async code.
#[derive(Clone, Debug)]
pub struct Client {
    inner: crate::Client,
}

impl Client {
    /// Connects to the cluster of a profile, with the default settings.
    ///
    /// # Errors
    ///
    /// As [`ClientBuilder::connect`].
    pub fn connect(profile: &Profile) -> Result<Self, ConnectError> {
        Self::connect_with(crate::Client::builder(profile))
    }

    /// Connects with the settings of a builder.
    ///
    /// # Errors
    ///
    /// As [`ClientBuilder::connect`].
    pub fn connect_with(builder: ClientBuilder) -> Result<Self, ConnectError> {
        let runtime = builder.io_runtime()?;
        let inner = runtime.handle.block_on(builder.connect_on_runtime(&runtime))?;
        Ok(Self { inner })
    }

    /// Blocks until an operation of this client has ended, and returns its result.
    pub fn wait<F: IntoFuture>(&self, operation: F) -> F::Output {
        self.inner.pool.runtime.handle.block_on(operation.into_future())
    }

    /// Turns a stream, such as a watch or a scan, into an iterator that blocks until each item has arrived.
    pub fn iterate<S: Stream + Unpin>(&self, mut stream: S) -> impl Iterator<Item = S::Item> {
        std::iter::from_fn(move || self.wait(stream.next()))
    }

    /// Closes all connections, including those of clones, and notifies the nodes.
    pub fn close(self) {
        self.wait(self.inner.clone().close());
    }
}

/// Wraps an async client, such as one from [`ClientBuilder::connect_lazy`], which does not wait for the
/// cluster.
impl From<crate::Client> for Client {
    fn from(inner: crate::Client) -> Self {
        Self { inner }
    }
}

impl Deref for Client {
    type Target = crate::Client;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

//! The client for programs without async code.
//!
//! It builds operations as the async client does, and [`Client::wait`] blocks until one has ended.
//!
//! ```no_run
//! # fn main() -> quorate_client::Result<()> {
//! use quorate_client::{Profile, blocking::Client};
//!
//! let client = Client::connect(&Profile::find()?)?;
//! let bucket = client.bucket("default");
//! client.wait(bucket.put("k", "v").w(3).send())?;
//! for key in client.iterate(bucket.keys().stream()) {
//!     println!("{:?}", client.wait(bucket.get(key?).send())?.value()?);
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
    pub fn wait<F: Future>(&self, operation: F) -> F::Output {
        self.inner.pool.runtime.handle.block_on(operation)
    }

    /// Turns a stream of keys into an iterator, which blocks while each page is fetched.
    pub fn iterate<S: Stream + Unpin>(&self, mut stream: S) -> impl Iterator<Item = S::Item> {
        std::iter::from_fn(move || self.wait(stream.next()))
    }

    /// Closes all connections, including those of clones, and notifies the nodes.
    pub fn close(self) {
        self.wait(self.inner.clone().close());
    }
}

impl Deref for Client {
    type Target = crate::Client;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

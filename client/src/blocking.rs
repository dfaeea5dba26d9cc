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

use std::{ops::Deref, sync::Arc, thread};

use futures_util::{Stream, StreamExt as _};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};
use tokio_util::sync::DropGuard;

use crate::{client::ClientBuilder, error::ConnectError, profile::Profile};

/// An [async client](crate::Client) with a thread that runs its connections. Clones are cheap; dropping
/// the last one closes the connections.
///
/// # Panics
///
/// Every method that blocks panics when it is called from within async code.
#[derive(Clone, Debug)]
pub struct Client {
    inner: crate::Client,
    runtime: Handle,
    /// Guards that close the client and end its IO thread when dropped, even if bucket handles still exist.
    _alive: Arc<(DropGuard, oneshot::Sender<()>)>,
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
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, dropped) = oneshot::channel();
        thread::Builder::new()
            .name("quorate-client".to_owned())
            .spawn(move || runtime.block_on(dropped))?;
        let inner = handle.block_on(builder.connect())?;
        Ok(Self {
            _alive: Arc::new((inner.pool.stop.clone().drop_guard(), alive)),
            inner,
            runtime: handle,
        })
    }

    /// Blocks until an operation of this client has ended, and returns its result.
    pub fn wait<F: Future>(&self, operation: F) -> F::Output {
        self.runtime.block_on(operation)
    }

    /// Turns a stream of keys into an iterator, which blocks while each page is fetched.
    pub fn iterate<S: Stream + Unpin>(&self, mut stream: S) -> impl Iterator<Item = S::Item> {
        std::iter::from_fn(move || self.wait(stream.next()))
    }

    /// Closes all connections, also those of clones. Returns once the nodes have been told.
    pub fn close(self) {
        self.runtime.block_on(self.inner.close());
    }
}

impl Deref for Client {
    type Target = crate::Client;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

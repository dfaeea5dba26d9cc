//! The connection to a cluster, and its builder.

use std::{mem, sync::Arc, time::Duration};

use quorate_wire::{ErrorBody, ErrorCode, Limit, Request, Response};
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument as _, field};

use crate::{
    call::{self, Effect},
    error::ConnectError,
    ids::OpId,
    pool::Pool,
    profile::Profile,
};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The upper limit of all timeouts, so that a timeout such as `Duration::MAX` cannot overflow a deadline.
const TIMEOUT_MAX: Duration = Duration::from_hours(30 * 24);

/// A connection to a cluster. Clones are cheap and share their connections; dropping the last clone
/// closes them. It needs a tokio runtime with IO and timers.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) pool: Arc<Pool>,
    timeout: Duration,
}

/// The settings of a client that is not yet connected.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example() -> Result<(), ConnectError> {
/// let profile = Profile::load("quorate-dev/client.toml")?;
/// let client = Client::builder(&profile).timeout(std::time::Duration::from_secs(1)).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is connected until `connect` is called"]
pub struct ClientBuilder {
    profile: Profile,
    timeout: Duration,
    pin: Option<String>,
}

impl ClientBuilder {
    /// Sets the timeout of connecting, and the default timeout of each operation with all its retries.
    ///
    /// The default, five seconds, outlasts the two seconds in which nodes notice a failure. With a shorter
    /// timeout, more writes end as *unknown* when a node dies. A timeout above 30 days is cut to 30 days.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sends every request to the node at this `HOST:PORT`. The client then fails whenever that node
    /// does, so this is for tests and diagnosis.
    pub fn pin(mut self, node: impl Into<String>) -> Self {
        self.pin = Some(node.into());
        self
    }

    /// Sets the site whose nodes the client uses, instead of the profile's [`site`](Profile::site).
    ///
    /// A client never changes its site by itself, even if all nodes there are down. Another site may lack
    /// its newest writes, so its reads would go back.
    pub fn site(mut self, site: impl Into<String>) -> Self {
        self.profile.site = Some(site.into());
        self
    }

    /// Connects to the first node of the profile that answers, and learns the ring from it.
    ///
    /// # Errors
    ///
    /// If the certificates cannot be read or are refused, or no node answers within the timeout. Also if
    /// the nodes are not in the client's site.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let credentials = self.profile.credentials()?;
        let timeout = self.timeout;
        let pool = Pool::connect(credentials, &self.profile, self.pin.as_deref(), timeout).await?;
        Ok(Client { pool, timeout })
    }
}

impl Client {
    /// Connects to the cluster of a profile, with the default settings.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example() -> Result<(), ConnectError> {
    /// let client = Client::connect(&Profile::find()?).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`ClientBuilder::connect`].
    pub async fn connect(profile: &Profile) -> Result<Self, ConnectError> {
        Self::builder(profile).connect().await
    }

    /// Returns a builder for a client with other settings.
    pub fn builder(profile: &Profile) -> ClientBuilder {
        ClientBuilder {
            profile: profile.clone(),
            timeout: TIMEOUT,
            pin: None,
        }
    }

    /// Returns the id of the cluster, from the client's certificate.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.pool.cluster()
    }

    /// Returns the site whose nodes this client uses. A cluster without sites has the one site `main`.
    #[must_use]
    pub fn site(&self) -> &str {
        self.pool.site()
    }

    /// Returns a new operation id. Store it before the write, if another process may have to repeat that
    /// write; see [`Write::op_id`](crate::Write::op_id).
    #[must_use]
    pub fn op_id(&self) -> OpId {
        self.pool.op_id()
    }

    /// Closes all connections, also those of clones. Returns once the nodes have been told. Later
    /// operations fail at once.
    pub async fn close(self) {
        self.pool.close().await;
    }

    /// Returns the timeout of an operation: `wanted` if given, else the client's default.
    pub(crate) fn timeout(&self, wanted: Option<Duration>) -> Duration {
        wanted.map_or(self.timeout, |wanted| wanted.min(TIMEOUT_MAX))
    }

    /// Sends a write under a new operation id of this client, which it returns with the answer.
    pub(crate) async fn call_with_new_id(
        &self,
        mut request: Request,
        timeout: Option<Duration>,
    ) -> (OpId, Result<Response, ErrorBody>) {
        let begun = Instant::now();
        let timeout = self.timeout(timeout);
        if !self.pool.clock.is_fresh(begun) {
            Box::pin(self.learn_time(begun, timeout / 2)).await;
        }
        let mut is_first = true;
        loop {
            let id = self.pool.begin_write();
            if let Request::Put(write) | Request::Delete(write) = &mut request {
                write.op_id = id.to_bytes();
            }
            let left = Some(timeout.saturating_sub(begun.elapsed()));
            let answer = self.run(&mut request, Effect::Idempotent, left).await;
            let number = u128::from_be_bytes(*id.as_bytes());
            self.pool.writers().end(number, answer.as_ref());
            let is_early = answer.as_ref().is_err_and(|error| {
                error.code == ErrorCode::InvalidArgument && error.limit == Some(Limit::FutureDate)
            });
            if !(is_early && mem::take(&mut is_first)) {
                return (id, answer);
            }
            // The cluster's time was set back. The node dates this write, and its answer has the time.
            self.pool.clock.forget();
        }
    }

    /// Asks a node for the cluster's time. If none answers, writes go without a date.
    async fn learn_time(&self, begun: Instant, timeout: Duration) {
        let ask = async {
            let _turn = self.pool.asking_time.lock().await;
            if !self.pool.clock.is_fresh(begun) {
                // The write itself will report why no node answers.
                let _ = self.call(Request::Ring, Effect::Read, Some(timeout)).await;
            }
        };
        let _ = timeout_at(begun + timeout, ask).await;
        if !self.pool.clock.is_fresh(begun) {
            self.pool.clock.forget();
        }
    }

    pub(crate) async fn call(
        &self,
        mut request: Request,
        effect: Effect,
        timeout: Option<Duration>,
    ) -> Result<Response, ErrorBody> {
        self.run(&mut request, effect, timeout).await
    }

    async fn run(
        &self,
        request: &mut Request,
        effect: Effect,
        timeout: Option<Duration>,
    ) -> Result<Response, ErrorBody> {
        // Keep keys and values out of the tracing span, because they may be secret.
        let span = {
            let (op, bucket) = request.named();
            tracing::debug_span!("quorate", op, bucket, tries = field::Empty)
        };
        let call = call::run(&self.pool, request, effect, self.timeout(timeout));
        call.instrument(span).await
    }
}

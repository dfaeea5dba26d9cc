//! The client: the handle that a program uses.
//!
//! Every operation on keys is a builder, in `ops`: set the options that differ from the bucket's
//! settings, then call `send`. The modules `pool` and `call` decide which node gets a request, and how often
//! it is retried.

use std::{sync::Arc, time::Duration};

use quorate_ring::Ring;
use tokio::time::Instant;
use tracing::{Instrument as _, field};

use crate::{
    OpId, call,
    call::{Effect, Operation, unexpected},
    error::{ConnectError, ReadError, WriteError},
    options::Options,
    pool::Pool,
    profile::Profile,
};
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, BucketRequest, ErrorBody, ErrorCode, MaintenanceReply,
    MaintenanceRequest, PlanReply, Request, Response, RingAnswer, RingRequest, StatusReply,
};

/// The ring, as a node reports it.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), ReadError> {
/// for member in client.ring().await?.ring.members() {
///     println!("{} in {}", member.name, member.zone);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RingInfo {
    /// Members and preference lists.
    pub ring: Ring,
    /// `stable`, or the current step of a ring change.
    pub state: quorate_ring::Phase,
}

/// A connection to a cluster. Clones are cheap and share their connections; dropping the last clone
/// closes them.
#[derive(Clone, Debug)]
pub struct Client {
    pool: Arc<Pool>,
    timeout: Duration,
}

impl Client {
    /// Connects to the cluster of a profile and learns its ring.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use quorate_client::{Client, Profile};
    ///
    /// let client = Client::connect(&Profile::find()?).await?;
    /// let written = client.put("default", "greeting", "hello").send().await?;
    /// println!("durable on {}", written.durable_on.join(", "));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect(profile: &Profile) -> Result<Self, ConnectError> {
        Self::connect_with(profile, &Options::default()).await
    }

    /// Connects with options.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::{path::Path, time::Duration};
    /// use quorate_client::{Client, Options, Profile};
    ///
    /// let profile = Profile::load(Path::new("quorate-dev/client.toml"))?;
    /// let options = Options {
    ///     timeout: Duration::from_secs(1),
    ///     pin: Some("127.0.0.1:7401".to_owned()),
    ///     ..Options::default()
    /// };
    /// let client = Client::connect_with(&profile, &options).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect_with(profile: &Profile, options: &Options) -> Result<Self, ConnectError> {
        let credentials = profile.credentials()?;
        let pool = Pool::connect(credentials, &profile.nodes, options).await?;
        Ok(Self {
            pool,
            timeout: options.timeout,
        })
    }

    /// The id of the cluster, from the client's certificate.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(client: &Client) {
    /// println!("{:032x}", client.cluster());
    /// # }
    /// ```
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.pool.cluster()
    }

    /// Closes all connections, also those of all clones. Returns once the nodes have been told.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) {
    /// client.close().await;
    /// # }
    /// ```
    pub async fn close(self) {
        self.pool.close().await;
    }

    /// Creates a bucket.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), WriteError> {
    /// use quorate_wire::BucketOptions;
    ///
    /// let options = BucketOptions { n: Some(3), w: Some(3), ..BucketOptions::default() };
    /// let bucket = client.create_bucket("carts", options).await?;
    /// assert_eq!(bucket.w, 3);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_bucket(
        &self,
        name: &str,
        options: BucketOptions,
    ) -> Result<BucketInfo, WriteError> {
        let buckets = self
            .bucket_call(BucketChange::Create(options).of(name), Effect::Once)
            .await;
        Ok(buckets.and_then(the_one)?)
    }

    /// Changes settings of a bucket; absent settings stay as they are.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), WriteError> {
    /// use quorate_wire::BucketOptions;
    ///
    /// let options = BucketOptions { sloppy: Some(false), ..BucketOptions::default() };
    /// client.set_bucket("carts", options).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_bucket(
        &self,
        name: &str,
        options: BucketOptions,
    ) -> Result<BucketInfo, WriteError> {
        // Applying the same settings twice has no further effect.
        let effect = Effect::Idempotent;
        let buckets = self
            .bucket_call(BucketChange::Set(options).of(name), effect)
            .await;
        Ok(buckets.and_then(the_one)?)
    }

    /// Drops a bucket and all its keys.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), WriteError> {
    /// client.drop_bucket("carts").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn drop_bucket(&self, name: &str) -> Result<(), WriteError> {
        self.bucket_call(BucketChange::Drop.of(name), Effect::Once)
            .await?;
        Ok(())
    }

    /// The settings of a bucket.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// println!("n is {}", client.bucket("default").await?.n);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn bucket(&self, name: &str) -> Result<BucketInfo, ReadError> {
        let name = name.to_owned();
        let buckets = self
            .bucket_call(BucketRequest::Show { name }, Effect::Read)
            .await;
        Ok(buckets.and_then(the_one)?)
    }

    /// The settings of all buckets.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// for bucket in client.buckets().await? {
    ///     println!("{}", bucket.name);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn buckets(&self) -> Result<Vec<BucketInfo>, ReadError> {
        Ok(self.bucket_call(BucketRequest::List, Effect::Read).await?)
    }

    /// The ring, as one node knows it.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// let info = client.ring().await?;
    /// println!("{} members, {}", info.ring.members().len(), info.state);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn ring(&self) -> Result<RingInfo, ReadError> {
        let response = self.call(Request::Ring, Effect::Read, None).await?;
        let Response::Ring(reply) = response else {
            return Err(unexpected(&response).into());
        };
        let ring = Ring::from_bytes(&reply.ring)
            .map_err(|error| ErrorBody::new(ErrorCode::Internal, error.to_string()))?;
        self.pool.install(ring.clone());
        self.pool.clock.heard(reply.time_ms, Instant::now());
        let state = reply.state;
        Ok(RingInfo { ring, state })
    }

    /// The state of the cluster, as one node knows it.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// for node in client.status().await?.nodes {
    ///     println!("{} is {}", node.name, node.state);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn status(&self) -> Result<StatusReply, ReadError> {
        let response = self.call(Request::Status, Effect::Read, None).await?;
        let Response::Status(reply) = response else {
            return Err(unexpected(&response).into());
        };
        Ok(reply)
    }

    /// Sends any [`MaintenanceRequest`].
    ///
    /// ```no_run
    /// # use quorate_client::{*, wire::MaintenanceRequest};
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// let reply = client.maintain(MaintenanceRequest::Hints).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn maintain(
        &self,
        request: MaintenanceRequest,
    ) -> Result<MaintenanceReply, ReadError> {
        let request = request.within(0);
        let response = self.call(request, Effect::Read, None).await?;
        let Response::Maintenance(reply) = response else {
            return Err(unexpected(&response).into());
        };
        Ok(reply)
    }

    /// Returns the plan for the staged changes of the ring.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// println!("{} replicas would move", client.plan().await?.moves.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn plan(&self) -> Result<PlanReply, ReadError> {
        let response = self
            .call(RingRequest::Plan.within(0), Effect::Read, None)
            .await?;
        let Response::Plan(plan) = response else {
            return Err(unexpected(&response).into());
        };
        Ok(*plan)
    }

    /// Queries or changes the ring. The client's timeout applies.
    ///
    /// ```no_run
    /// # use quorate_client::{*, wire::RingRequest};
    /// # async fn example(client: Client) -> Result<(), WriteError> {
    /// let answer = client.change_ring(RingRequest::Transfers).await?;
    /// println!("{} changes are staged", answer.staged.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn change_ring(&self, request: RingRequest) -> Result<RingAnswer, WriteError> {
        let effect = if request.is_query() {
            Effect::Read
        } else {
            Effect::Once
        };
        let response = self.call(request.within(0), effect, None).await?;
        let Response::RingChange(answer) = response else {
            return Err(unexpected(&response).into());
        };
        Ok(*answer)
    }

    /// A new operation id, for a write that another process may have to repeat. It is unique, and
    /// contains the time.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), WriteError> {
    /// let id = client.op_id();
    /// client.put("default", "greeting", "hello").op_id(id).send().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn op_id(&self) -> OpId {
        self.pool.op_id()
    }

    /// The cluster's time in Unix milliseconds, by which values expire. Zero if no node has told it
    /// within the last minutes. Answers to writes and to [`ring`](Self::ring) tell it.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(client: Client, version: wire::Version) -> bool {
    /// version.expires_at_ms.is_some_and(|at| at <= client.time_ms())
    /// # }
    /// ```
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.pool.clock.time_ms(Instant::now())
    }

    async fn bucket_call(
        &self,
        request: BucketRequest,
        effect: Effect,
    ) -> Result<Vec<BucketInfo>, ErrorBody> {
        let response = self.call(request.within(0), effect, None).await?;
        if let Response::Bucket(bucket) = response {
            return Ok(vec![bucket]);
        }
        let Response::Buckets(buckets) = response else {
            return Err(unexpected(&response));
        };
        Ok(buckets)
    }

    pub(crate) async fn call(
        &self,
        request: Request,
        effect: Effect,
        timeout: Option<Duration>,
    ) -> Result<Response, ErrorBody> {
        // The span contains neither keys nor values, which may be secret.
        let span = {
            let (op, bucket) = request.named();
            tracing::debug_span!("quorate", op, bucket, tries = field::Empty)
        };
        let operation = Operation {
            request,
            effect,
            timeout: timeout.unwrap_or(self.timeout),
        };
        call::run(&self.pool, operation).instrument(span).await
    }

    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }
}

fn the_one(buckets: Vec<BucketInfo>) -> Result<BucketInfo, ErrorBody> {
    buckets.into_iter().next().ok_or_else(|| {
        let message = "the node answered without the bucket";
        ErrorBody::new(ErrorCode::UnknownOutcome, message)
    })
}

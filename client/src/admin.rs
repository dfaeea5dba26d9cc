//! Administration: buckets, the state of the cluster, ring changes and maintenance.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! use quorate_client::admin::{BucketSettings, Mode, StagedChange};
//!
//! let admin = client.admin();
//! admin.create_bucket("locks", BucketSettings::new().mode(Mode::Strong)).await?;
//!
//! let nodes = vec!["n4".to_owned(), "n5".to_owned()];
//! admin.stage(StagedChange::Join { nodes, zone: None, weight: None }).await?;
//! let plan = admin.plan().await?;
//! println!("{} replicas move; {:?}", plan.moves.len(), plan.warnings);
//! admin.commit(&plan.digest).await?;
//! # Ok(())
//! # }
//! ```

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_ring::Ring;
pub use quorate_ring::{
    BadCounts, BadShardCount, ClusterVersion, Phase, PlacementRule, ShardCount, SiteCounts, Target,
};
pub use quorate_wire::{
    AccessChange, AccessReply, AccessRules, BadCredentialId, BucketInfo, BucketPlacement, BusyKey,
    BusyName, ClusterStatus, CompactionStatus, CopyState, CredentialId, CredentialUse, Explanation,
    GcBlocker, Grant, HintStatus, HintsReport, IndexBuild, IndexInfo, JobKind, JobProgress,
    LargeKey, Mode, NodeJob, NodeState, NodeStatus, PairStatus, PlanMove, PlanNode, RepairReport,
    ReplicaReport, RingPlan, RingStatus, ScrubStatus, SiteLag, SlowReport, SlowRequest,
    StagedChange, Subject, TermKind, TopReport, TransferRow, UnderReplicated,
    bulk_load::{BulkLoad, BulkLoads, KeptContents},
    upgrade::UpgradeState,
};
use quorate_wire::{
    AccessRequest, BucketChange, BucketOptions, BucketRequest, ErrorBody, ErrorCode,
    ExplainRequest, MaintenanceReply, MaintenanceRequest, Request, Response, RingRequest,
};

use crate::{
    api::{client::Client, ops::millis_ceil},
    error::{Error, Result},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// How often `wait_for_index` checks whether the index is built.
const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The handle for administrative operations, returned by [`Client::admin`].
///
/// Queries need the role `read`; whatever changes the cluster or starts work needs `admin`. Each call has
/// the client's timeout.
///
/// # Errors of every operation
///
/// The errors of [all operations](Error#errors-of-every-operation), and
/// [`Unavailable`](crate::ErrorCode::Unavailable) if no node responds. A change of buckets or of the ring
/// also needs a majority of the members. After [`UnknownOutcome`](crate::ErrorCode::UnknownOutcome),
/// query the state before you repeat the change.
#[derive(Clone, Debug)]
pub struct Admin(Client);

impl Client {
    /// Returns the operations on buckets and on the cluster.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin(self.clone())
    }
}

/// Sends a request, and extracts the result from the response by matching it against the given pattern.
macro_rules! send_request {
    ($admin:expr, $request:expr, $idempotency:expr, $pattern:pat => $result:expr) => {{
        let to_error =
            if $idempotency == Idempotency::Read { Error::from_failed_read } else { Error::from };
        let response =
            $admin.0.send_request($request, $idempotency, None).await.map_err(to_error)?;
        let $pattern = response else {
            return Err(to_error(unexpected_response_error(&response)));
        };
        Ok($result)
    }};
}

mod bulk_load;

/// Sends a maintenance request, and returns its report.
macro_rules! send_maintenance {
    ($admin:expr, $kind:ident $($fields:tt)?) => {
        send_request!(
            $admin,
            MaintenanceRequest::$kind $($fields)?.with_timeout(0),
            Idempotency::Read,
            Response::Maintenance(MaintenanceReply::$kind(report)) => report
        )
    };
}

#[expect(clippy::missing_errors_doc, reason = "the type lists the common errors")]
impl Admin {
    /// Creates a bucket, and returns all its settings. Every live node knows it when this returns.
    ///
    /// # Errors
    ///
    /// [`Conflict`](crate::ErrorCode::Conflict) if the bucket exists.
    pub async fn create_bucket(&self, name: &str, settings: BucketSettings) -> Result<BucketInfo> {
        let request = BucketChange::Create(settings.into_options()?).for_bucket(name);
        send_request!(
            self,
            request.with_timeout(0),
            Idempotency::AtMostOnce,
            Response::Bucket(bucket) => bucket
        )
    }

    /// Changes the given settings of a bucket, and returns all of them.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::ErrorCode::InvalidArgument) if the settings would change the mode, n or
    /// the placement. The last two are ring changes: [stage](Self::stage) [`StagedChange::Bucket`].
    pub async fn set_bucket(&self, name: &str, settings: BucketSettings) -> Result<BucketInfo> {
        let request = BucketChange::Set(settings.into_options()?).for_bucket(name);
        send_request!(
            self,
            request.with_timeout(0),
            Idempotency::Idempotent,
            Response::Bucket(bucket) => bucket
        )
    }

    /// Permanently drops a bucket and all its keys. The bucket `default` cannot be dropped.
    pub async fn drop_bucket(&self, name: &str) -> Result<()> {
        let request = BucketChange::Drop.for_bucket(name);
        send_request!(self, request.with_timeout(0), Idempotency::AtMostOnce, Response::Bucket(_) => ())
    }

    /// Creates an index on the field that a JSON pointer such as `/address/city` names, and returns the
    /// bucket's settings. The nodes build the index in the background.
    ///
    /// ```no_run
    /// # async fn example(admin: quorate_client::admin::Admin) -> quorate_client::Result<()> {
    /// use quorate_client::admin::TermKind;
    ///
    /// admin.create_index("users", "by-email", "/email", TermKind::Text).await?;
    /// admin.wait_for_index("users", "by-email").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Conflict`](crate::ErrorCode::Conflict) if the bucket has an index of this name, and
    /// [`InvalidArgument`](crate::ErrorCode::InvalidArgument) if it has eight indexes or is a counter bucket.
    pub async fn create_index(
        &self,
        bucket: &str,
        name: &str,
        pointer: &str,
        kind: TermKind,
    ) -> Result<BucketInfo> {
        let index = IndexInfo { name: name.to_owned(), pointer: pointer.to_owned(), kind, id: 0 };
        let request = BucketChange::CreateIndex(index).for_bucket(bucket);
        send_request!(
            self,
            request.with_timeout(0),
            Idempotency::AtMostOnce,
            Response::Bucket(bucket) => bucket
        )
    }

    /// Waits, without a timeout, until enough nodes have built the index to serve queries.
    pub async fn wait_for_index(&self, bucket: &str, name: &str) -> Result<()> {
        loop {
            match self.0.bucket(bucket).find(name).limit(1).page().await {
                Err(error) if error.code() == ErrorCode::IndexBuilding => {
                    tokio::time::sleep(INDEX_POLL_INTERVAL).await;
                }
                page => return page.map(drop),
            }
        }
    }

    /// Drops an index. The nodes delete its entries in the background.
    pub async fn drop_index(&self, bucket: &str, name: &str) -> Result<()> {
        let request = BucketChange::DropIndex(name.to_owned()).for_bucket(bucket);
        send_request!(self, request.with_timeout(0), Idempotency::AtMostOnce, Response::Bucket(_) => ())
    }

    /// Returns the settings of a bucket.
    pub async fn bucket(&self, name: &str) -> Result<BucketInfo> {
        let request = BucketRequest::Show { name: name.to_owned() };
        send_request!(self, request.with_timeout(0), Idempotency::Read, Response::Bucket(bucket) => bucket)
    }

    /// Returns the settings of all buckets, ordered by name.
    pub async fn buckets(&self) -> Result<Vec<BucketInfo>> {
        send_request!(
            self,
            BucketRequest::List.with_timeout(0),
            Idempotency::Read,
            Response::Buckets(all) => all
        )
    }

    /// Returns the grants, the revocations, and the credentials in use. Needs the role `admin`.
    pub async fn access(&self) -> Result<AccessReply> {
        send_request!(
            self,
            AccessRequest::List.with_timeout(0),
            Idempotency::Read,
            Response::Access(reply) => *reply
        )
    }

    /// Changes a grant or a revocation. The reply names the nodes that have not confirmed the change. A grant
    /// without a pattern fails with `invalid_argument` until an upgrade from 0.6.0 is finalized.
    pub async fn change_access(&self, change: AccessChange) -> Result<AccessReply> {
        // A node of this release rejects it too, but one of 0.6.0 would apply it.
        if let AccessChange::Grant { user, grant } = &change
            && *grant == Grant::default()
            && self.status().await?.cluster_version < ClusterVersion::V5
        {
            return Err(Error::invalid_argument(format!(
                "without a pattern, nodes of 0.6.0 would let {user} reach every bucket; nothing was changed. \
                 Run `quorate cluster finalize` first, or use `quorate access revoke {user}`"
            )));
        }
        let request = AccessRequest::Change(change);
        send_request!(
            self,
            request.with_timeout(0),
            Idempotency::AtMostOnce,
            Response::Access(reply) => *reply
        )
    }

    /// Returns the state of the cluster, as one node knows it. Succeeds even if some nodes are down.
    ///
    /// ```no_run
    /// # async fn example(admin: quorate_client::admin::Admin) -> quorate_client::Result<()> {
    /// for node in admin.status().await?.nodes {
    ///     println!("{} is {}", node.name, node.state);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn status(&self) -> Result<ClusterStatus> {
        send_request!(self, Request::Status, Idempotency::Read, Response::Status(status) => status)
    }

    /// Returns where a key lives, and which versions each replica and fallback holds.
    pub async fn explain(&self, bucket: &str, key: impl AsRef<[u8]>) -> Result<Explanation> {
        self.explain_record(bucket, key.as_ref(), None).await
    }

    /// As [`explain`](Self::explain), for an item of a sorted bucket.
    pub async fn explain_item(
        &self,
        bucket: &str,
        key: impl AsRef<[u8]>,
        sort: impl AsRef<[u8]>,
    ) -> Result<Explanation> {
        self.explain_record(bucket, key.as_ref(), Some(sort.as_ref())).await
    }

    async fn explain_record(
        &self,
        bucket: &str,
        key: &[u8],
        sort: Option<&[u8]>,
    ) -> Result<Explanation> {
        let request = Request::Explain(ExplainRequest {
            bucket: bucket.to_owned(),
            key: Bytes::copy_from_slice(key),
            sort: sort.map(Bytes::copy_from_slice),
            timeout_ms: 0,
        });
        send_request!(self, request, Idempotency::Read, Response::Explained(explanation) => explanation)
    }

    /// Stages a change of the ring, such as a join. No data moves before [`commit`](Self::commit).
    pub async fn stage(&self, change: StagedChange) -> Result<RingStatus> {
        self.send_ring_request(RingRequest::Stage(change)).await
    }

    /// Returns the placements of the ring by name, each with its replicas in each site.
    ///
    /// ```no_run
    /// # async fn example(admin: quorate_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// use quorate_client::admin::StagedChange;
    ///
    /// if !admin.placements().await?.contains_key("world") {
    ///     let (name, counts) = ("world".to_owned(), "eu=3,us=3".parse()?);
    ///     admin.stage(StagedChange::Placement { name, counts }).await?;
    ///     admin.commit(&admin.plan().await?.digest).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn placements(&self) -> Result<BTreeMap<String, SiteCounts>> {
        let reply: Result<_> =
            send_request!(self, Request::Ring, Idempotency::Read, Response::Ring(reply) => reply);
        let ring = Ring::from_bytes(&reply?.ring)
            .map_err(|error| ErrorBody::new(ErrorCode::Internal, error.to_string()))?;
        let named = ring.placement_rules().values().filter(|rule| !rule.name.is_empty());
        Ok(named.map(|rule| (rule.name.clone(), rule.counts.clone())).collect())
    }

    /// Discards all staged changes of the ring.
    pub async fn unstage(&self) -> Result<RingStatus> {
        self.send_ring_request(RingRequest::Unstage).await
    }

    /// Returns the plan for the staged ring changes: which replicas would move between which nodes.
    pub async fn plan(&self) -> Result<RingPlan> {
        self.plan_by_shard().await.map(RingPlan::by_node)
    }

    pub(crate) async fn plan_by_shard(&self) -> Result<RingPlan> {
        send_request!(
            self,
            RingRequest::Plan.with_timeout(0),
            Idempotency::Read,
            Response::Plan(plan) => *plan
        )
    }

    /// Commits the staged ring changes. `digest` identifies the plan that the caller has reviewed.
    /// The data moves afterwards; see [`transfers`](Self::transfers).
    ///
    /// # Errors
    ///
    /// [`Conflict`](crate::ErrorCode::Conflict) if the plan has changed since.
    pub async fn commit(&self, digest: &str) -> Result<RingStatus> {
        let digest = digest.to_owned();
        let force = None;
        self.send_ring_request(RingRequest::Commit { digest, force }).await
    }

    /// Aborts the running ring change. This is possible only while reads still use the old ring.
    pub async fn abort(&self) -> Result<RingStatus> {
        self.send_ring_request(RingRequest::Abort).await
    }

    /// Returns the phase of the current ring change, and the progress of each node.
    pub async fn transfers(&self) -> Result<RingStatus> {
        self.send_ring_request(RingRequest::Transfers).await
    }

    pub(crate) async fn send_ring_request(&self, request: RingRequest) -> Result<RingStatus> {
        self.send_ring_request_by_shard(request).await.map(RingStatus::by_node)
    }

    pub(crate) async fn send_ring_request_by_shard(
        &self,
        request: RingRequest,
    ) -> Result<RingStatus> {
        let idempotency =
            if request.is_read_only() { Idempotency::Read } else { Idempotency::AtMostOnce };
        send_request!(self, request.with_timeout(0), idempotency, Response::RingChange(ring) => *ring)
    }

    /// Makes a node reject clients, so that it can be stopped without failing a request.
    pub async fn drain(&self, node: &str) -> Result<()> {
        self.set_draining(node, true).await
    }

    /// Makes a drained node serve clients again.
    pub async fn undrain(&self, node: &str) -> Result<()> {
        self.set_draining(node, false).await
    }

    async fn set_draining(&self, node: &str, on: bool) -> Result<()> {
        let request = MaintenanceRequest::Drain { node: node.to_owned(), on };
        send_request!(self, request.with_timeout(0), Idempotency::Idempotent, Response::Maintenance(_) => ())
    }

    /// Starts an anti-entropy comparison of all pairs of replicas, for one bucket or for all. Returns
    /// without waiting for the comparison to end.
    ///
    /// ```no_run
    /// # async fn example(admin: quorate_client::admin::Admin) -> quorate_client::Result<()> {
    /// admin.start_repair(None).await?;
    /// while admin.repairs(None).await?.pairs.iter().any(|pair| !pair.done) {
    ///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn start_repair(&self, bucket: Option<&str>) -> Result<RepairReport> {
        let bucket = bucket.map(str::to_owned);
        send_maintenance!(self, Repair { bucket, start: true })
    }

    /// Returns which pairs of replicas agree, for one bucket or for all.
    pub async fn repairs(&self, bucket: Option<&str>) -> Result<RepairReport> {
        let bucket = bucket.map(str::to_owned);
        send_maintenance!(self, Repair { bucket, start: false })
    }

    /// Starts a scrub: every node checks all its stored records for corruption. Does not wait for the end.
    pub async fn start_scrub(&self) -> Result<Vec<ScrubStatus>> {
        send_maintenance!(self, Scrub { start: true })
    }

    /// Returns the progress of each node's scrub.
    pub async fn scrubs(&self) -> Result<Vec<ScrubStatus>> {
        send_maintenance!(self, Scrub { start: false })
    }

    /// Starts a compaction: every node frees its unused disk space. Does not wait for the end.
    pub async fn start_compaction(&self) -> Result<Vec<CompactionStatus>> {
        send_maintenance!(self, Compact { start: true })
    }

    /// Returns the progress of each node's compaction.
    pub async fn compactions(&self) -> Result<Vec<CompactionStatus>> {
        send_maintenance!(self, Compact { start: false })
    }

    /// Returns the minimum percentage of a busy node's time for rebuilds, ring changes and hint delivery.
    pub async fn transfer_share(&self) -> Result<u8> {
        send_maintenance!(self, TransferShare { percent: None })
    }

    /// Sets the [transfer share](Self::transfer_share) of all nodes, 1 to 100, and returns it. Running
    /// transfers adopt the new share.
    pub async fn set_transfer_share(&self, percent: u8) -> Result<u8> {
        let request = MaintenanceRequest::TransferShare { percent: Some(percent) };
        send_request!(
            self,
            request.with_timeout(0),
            Idempotency::Idempotent,
            Response::Maintenance(_) => percent
        )
    }

    /// Completes a rolling upgrade, and returns the new cluster version. Afterwards no node can be rolled
    /// back. Repeating the call is safe, and completes an interrupted one.
    ///
    /// # Errors
    ///
    /// [`Conflict`](ErrorCode::Conflict) if a node runs an older release, and
    /// [`Unavailable`](ErrorCode::Unavailable) if one does not respond. The message names the node.
    pub async fn finalize_upgrade(&self) -> Result<ClusterVersion> {
        send_request!(
            self,
            MaintenanceRequest::Finalize.with_timeout(0),
            Idempotency::AtMostOnce,
            Response::Maintenance(MaintenanceReply::Finalize(version)) => version
        )
    }

    /// Returns which nodes store hints, and for which replicas.
    pub async fn hints(&self) -> Result<HintsReport> {
        send_maintenance!(self, Hints)
    }

    /// Returns the busiest keys, buckets and users of the cluster, and its largest keys. Needs the role
    /// `admin`.
    pub async fn top(&self) -> Result<TopReport> {
        send_maintenance!(self, Top).map(|report| *report)
    }

    /// Returns slow and failed requests of all nodes, at most `limit` (1 to 1,000). Needs the role `admin`.
    pub async fn slow(&self, limit: u32) -> Result<SlowReport> {
        send_maintenance!(self, Slow { limit })
    }
}

/// Settings for creating or changing a bucket. An unset setting gets its default in a new bucket, and
/// stays unchanged in an existing bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct BucketSettings(BucketOptions, Option<Error>);

impl BucketSettings {
    /// Returns empty settings, with no option set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the options, or the error of a builder call that could not return it.
    fn into_options(self) -> Result<BucketOptions> {
        self.1.map_or(Ok(self.0), Err)
    }

    /// Sets how concurrent writes are handled; the default keeps them as siblings. Fixed at creation.
    pub const fn mode(mut self, mode: Mode) -> Self {
        self.0.mode = Some(mode);
        self
    }

    /// Enables the bucket's [feed](crate::Feed), and keeps changes for `retention`, which limits how long a
    /// consumer may be disconnected. Zero disables the feed.
    pub fn feed(mut self, retention: Duration) -> Self {
        self.0.feed_ms = Some(if retention.is_zero() { 0 } else { millis_ceil(retention) });
        self
    }

    /// Makes each key a collection of items in the order of their sort keys. Fixed at creation.
    pub const fn sorted(mut self) -> Self {
        self.0.sorted = Some(true);
        self
    }

    /// Gives a new bucket the placement of this name, which says how many replicas each site has.
    pub fn placement(mut self, name: impl Into<String>) -> Self {
        self.0.placement = Some(name.into());
        self
    }

    /// Sets the number of replicas of each key in a new bucket; the default is 3. A ring with several sites
    /// takes a [`placement`](Self::placement) instead.
    pub const fn n(mut self, n: u8) -> Self {
        self.0.n = Some(n);
        self
    }

    /// Sets how many nodes a read waits for; the default is a majority of n. With r + w > n, a read sees
    /// the writes that replicas have acknowledged. Lower numbers are faster, and survive more failures.
    pub const fn r(mut self, r: u8) -> Self {
        self.0.r = Some(r);
        self
    }

    /// Sets how many nodes must have a write on disk; the default is a majority of n.
    pub const fn w(mut self, w: u8) -> Self {
        self.0.w = Some(w);
        self
    }

    /// Sets how many responses to a read must come from replicas instead of fallbacks; the default is 0.
    pub const fn pr(mut self, pr: u8) -> Self {
        self.0.pr = Some(pr);
        self
    }

    /// Sets how many replicas, as opposed to fallbacks, must have a write; the default is 0.
    pub const fn pw(mut self, pw: u8) -> Self {
        self.0.pw = Some(pw);
        self
    }

    /// Sets whether fallbacks may stand in for replicas, as they do by default. That keeps both sides
    /// of a network partition available, but lets a read miss the other side's writes.
    pub const fn sloppy(mut self, sloppy: bool) -> Self {
        self.0.sloppy = Some(sloppy);
        self
    }

    /// Sets the default TTL for writes that have none, rounded up to whole milliseconds. Zero is
    /// invalid; use [`never_expires`](Self::never_expires).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.1 = ttl.is_zero().then(|| {
            Error::invalid_argument(
                "the ttl of a bucket cannot be zero; nothing was applied. To keep values forever, use \
                 never_expires",
            )
        });
        self.0.ttl_ms = Some(millis_ceil(ttl));
        self
    }

    /// Keeps values forever, unless their write has a ttl. This is the default.
    pub fn never_expires(mut self) -> Self {
        self.1 = None;
        self.0.ttl_ms = Some(0);
        self
    }

    /// Sets the size of the largest value in bytes; the default is 1 MiB.
    pub const fn value_bytes_max(mut self, bytes: u32) -> Self {
        self.0.value_bytes_max = Some(bytes);
        self
    }

    /// Sets how many siblings a key may reach before nodes log a warning; the default is 25.
    pub const fn siblings_warn(mut self, siblings: u32) -> Self {
        self.0.siblings_warn = Some(siblings);
        self
    }

    /// Sets the number of siblings at which a key rejects writes without a causal context. The
    /// default is 100.
    pub const fn siblings_max(mut self, siblings: u32) -> Self {
        self.0.siblings_max = Some(siblings);
        self
    }
}

#[doc(hidden)]
impl From<BucketOptions> for BucketSettings {
    fn from(options: BucketOptions) -> Self {
        Self(options, None)
    }
}

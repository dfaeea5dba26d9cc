//! Low-level access for Quorate's own programs: the nodes' raw replies, and the options that backups
//! and imports need. Nothing here is stable.

use std::sync::Arc;

use quorate_ring::{Phase, Ring};
use quorate_wire::{
    BatchWriteOutcome, BucketInfo, Coverage, ErrorBody, ErrorCode, FeedReply, GetReply, KeysReply,
    MaintenanceReply, MaintenanceRequest, QueryReply, Request, Response, Restore, RingPlan,
    RingRequest, RingStatus, WriteBatchRequest, WriteGuard, WriteReply, WriteRequest,
    bulk_load::BulkLoad,
};
use tokio::{sync::watch, time::Instant};

pub use crate::routing::lost_writes::{Loss, LostWrites};
use crate::{
    api::{
        client::{Client, ClientBuilder},
        ops::{
            batch::send_concurrently,
            feed::Feed,
            get::{Get, WaitingGet},
            list_keys::Keys,
            lock::LockGuard,
            query::Query,
            write::{Put, Write},
        },
    },
    contexts_and_ids::OpId,
    error::{Error, Result},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// Sends a get, and returns the node's raw reply with all conflicts. Fails if they do not fit into a frame.
pub async fn get(mut get: Get) -> Result<GetReply> {
    loop {
        let reply = get.send_raw().await?;
        if reply.siblings.iter().all(|version| version.omitted_conflicts == 0) {
            return Ok(reply);
        }
        if std::mem::replace(&mut get.request.all_conflicts, true) {
            return Err(Error::invalid_argument(
                "the conflicts of the document exceed the limit response_bytes; patch or remove the \
                 conflicting fields",
            ));
        }
    }
}

/// Returns a client whose writes fail if this bucket is recreated or swapped, for writes that depend on its
/// settings. A client that already has a write guard keeps it.
#[must_use]
pub fn with_bucket_guard(client: &Client, bucket: &BucketInfo) -> Client {
    let mut client = client.clone();
    client.write_guard = client.write_guard.or_else(|| bucket.id.map(WriteGuard::BucketId));
    client
}

/// Returns a client whose timeouts do not end a request while its connection is moving data. This is for
/// commands that fill the link with their own requests.
#[must_use]
pub fn outlasting_transfers(client: &Client) -> Client {
    let mut client = client.clone();
    client.outlasts_transfers = true;
    client
}

/// Returns the size of a write's values in bytes.
#[must_use]
pub fn value_bytes<Kind>(write: &Write<Kind>) -> usize {
    let siblings = write.request.restore.iter().flat_map(|restore| &restore.siblings);
    siblings.map(|sibling| &sibling.value).chain(&write.request.value).map(bytes::Bytes::len).sum()
}

/// Returns a client whose writes fail once this bulk load ends or another client takes it over.
#[must_use]
pub fn with_bulk_load_guard(client: &Client, bulk_load: &BulkLoad) -> Client {
    let mut client = client.clone();
    client.write_guard = Some(WriteGuard::BulkLoadTicket(bulk_load.ticket));
    client
}

/// Sends a put or a delete, and returns the node's raw reply.
pub async fn write<Kind>(mut write: Write<Kind>) -> Result<WriteReply> {
    Ok(write.send_raw().await?.0)
}

/// Sends gets as one batch, and returns the nodes' raw replies in the same order.
pub async fn get_many(gets: Vec<Get>) -> Vec<Result<GetReply>> {
    send_concurrently(gets, usize::MAX, get).await
}

/// Sends puts or deletes of distinct keys as one batch, and returns the nodes' raw replies in the same order.
pub async fn write_many<Kind>(writes: Vec<Write<Kind>>) -> Vec<Result<WriteReply>> {
    send_concurrently(writes, usize::MAX, write).await
}

/// Sends puts as one [batch](WriteBatchRequest) to the first replica of the first key, and returns their
/// outcomes in order. Each put needs an operation id. A batch that may have been applied is not retried.
pub async fn write_batch(
    client: &Client,
    bucket: &str,
    puts: Vec<Put>,
) -> Result<Vec<BatchWriteOutcome>> {
    let count = puts.len();
    let writes = puts
        .into_iter()
        .map(|put| WriteRequest { op_id: put.op_id.map_or_default(OpId::to_bytes), ..put.request });
    let request = Request::WriteBatch(WriteBatchRequest {
        bucket: bucket.to_owned(),
        writes: writes.collect(),
        timeout_ms: 0,
    });
    let mut response = client.send_request(request, Idempotency::AtMostOnce, None).await?;
    if let Response::WriteBatch(reply) = &mut response
        && reply.outcomes.len() == count
    {
        return Ok(std::mem::take(&mut reply.outcomes));
    }
    Err(unexpected_response_error(&response).into())
}

/// Converts the error of the read that precedes a delete, so that its advice fits the delete.
#[must_use]
pub fn with_delete_advice(error: Error) -> ErrorBody {
    *error.reword_read_error_for_delete().body
}

/// Fetches one page of a listing.
pub async fn keys_page(keys: &Keys) -> Result<KeysReply> {
    keys.fetch_raw_page().await
}

/// Ends a key listing at this token, inclusive.
pub const fn with_last_token(mut keys: Keys, last_token: u64) -> Keys {
    keys.request.last_token = Some(last_token);
    keys
}

/// Makes the [pages](keys_page) of a listing carry the values on which the replicas agree.
pub const fn with_values(mut keys: Keys) -> Keys {
    keys.request.values = true;
    keys
}

/// Makes a listing read all reachable copies instead of a quorum.
pub const fn listing_with_coverage(mut keys: Keys, coverage: Coverage) -> Keys {
    keys.request.coverage = Some(coverage);
    keys
}

/// Makes a get read all reachable copies instead of a quorum.
pub const fn get_with_coverage(mut get: Get, coverage: Coverage) -> Get {
    get.request.coverage = Some(coverage);
    get
}

/// Marks a listing as background work, like [`background_get`].
pub const fn background_listing(mut keys: Keys) -> Keys {
    keys.request.background = true;
    keys
}

/// Waits for a change of a key.
pub async fn wait(get: WaitingGet) -> Result<Option<GetReply>> {
    get.send_raw().await
}

/// Fetches the next page of a feed.
pub async fn feed(feed: &mut Feed) -> Result<FeedReply> {
    feed.fetch_raw_page().await
}

/// Fetches one page of a query.
pub async fn query(query: &Query) -> Result<QueryReply> {
    query.fetch_raw_page().await
}

/// Sends a request that changes nothing, such as a get or a listing, and returns the node's raw response.
pub async fn read(client: &Client, request: Request) -> Result<Response, ErrorBody> {
    client.send_request(request, Idempotency::Read, None).await
}

/// Sends a maintenance request, which must not be `Drain`.
pub async fn maintenance(client: &Client, request: MaintenanceRequest) -> Result<MaintenanceReply> {
    let response = client.send_request(request.with_timeout(0), Idempotency::Read, None).await?;
    let Response::Maintenance(reply) = response else {
        return Err(unexpected_response_error(&response).into());
    };
    Ok(reply)
}

/// Sends a request about ring changes. It must not be `Plan`, which has another type of response.
pub async fn change_ring(client: &Client, request: RingRequest) -> Result<RingStatus> {
    client.admin().send_ring_request(request).await
}

/// Returns the plan of the staged changes, with a row for each shard.
pub async fn plan_by_shard(client: &Client) -> Result<RingPlan> {
    client.admin().plan_by_shard().await
}

/// Returns the progress of the ring change, with a row for each shard.
pub async fn transfers_by_shard(client: &Client) -> Result<RingStatus> {
    client.admin().send_ring_request_by_shard(RingRequest::Transfers).await
}

/// Returns a channel with the time until which the lock is safely held. It closes when the lock is lost.
#[must_use]
pub fn lock_deadline(lock: &LockGuard) -> watch::Receiver<Instant> {
    lock.held_until.clone()
}

/// Returns the error as a node would send it.
#[must_use]
pub fn error_body(error: Error) -> ErrorBody {
    *error.body
}

/// Marks a get as background work. The reply then says what fraction of the time the background job may work.
pub const fn background_get(mut get: Get) -> Get {
    get.request.background = true;
    get
}

/// Sets an operation id that has never been sent before. The coordinator can then skip its check
/// whether the write was already applied.
pub const fn with_fresh_op_id<Kind>(mut write: Write<Kind>, id: OpId) -> Write<Kind> {
    write.op_id = Some(id);
    write.request.retry = false;
    write
}

/// Backdates a write to `at_ms`, in Unix milliseconds. In a last-write-wins bucket it replaces what
/// its context covers, but loses to every later write. Other buckets may reject it.
pub const fn backdated<Kind>(mut write: Write<Kind>, at_ms: u64) -> Write<Kind> {
    write.request.issued_ms = at_ms;
    write
}

/// Makes a document put write all its fields, but replace only the versions that its context covers. Without
/// a context, the new values are concurrent with all existing ones.
pub const fn blind<Kind>(mut write: Write<Kind>) -> Write<Kind> {
    write.request.blind = true;
    write
}

/// Keeps a session, or the read before a delete, from supplying a context. Unlike `context(None)`, this sets
/// no condition on a strong key.
pub const fn without_implicit_context<Kind>(write: Write<Kind>) -> Write<Kind> {
    write.without_implicit_context()
}

/// Turns a put into a [restore request](Request::Restore).
pub fn restore(mut put: Put, restore: Restore) -> Put {
    put.request.restore = Some(Box::new(restore));
    put
}

/// Returns the cluster's time in Unix milliseconds, or zero if no node has reported it.
/// Nodes report it in replies to writes and to [`ring`].
#[must_use]
pub fn cluster_time_ms(client: &Client) -> u64 {
    client.pool.clock.time_ms(Instant::now())
}

/// The ring, as one node knows it.
#[derive(Clone, Debug)]
pub struct RingInfo {
    /// Members and preference lists.
    pub ring: Ring,
    /// Whether the ring is changing.
    pub state: Phase,
}

/// Fetches the ring.
pub async fn ring(client: &Client) -> Result<RingInfo> {
    let response = client.send_request(Request::Ring, Idempotency::Read, None).await?;
    let Response::Ring(reply) = response else {
        return Err(unexpected_response_error(&response).into());
    };
    let ring = Ring::from_bytes(&reply.ring)
        .map_err(|error| ErrorBody::new(ErrorCode::Internal, error.to_string()))?;
    client.pool.install_ring(ring.clone());
    let state = reply.state;
    Ok(RingInfo { ring, state })
}

/// Makes a client lose the writes that `losses` names.
pub fn with_lost_writes(mut builder: ClientBuilder, losses: Arc<LostWrites>) -> ClientBuilder {
    builder.settings.lost_writes = Some(losses);
    builder
}

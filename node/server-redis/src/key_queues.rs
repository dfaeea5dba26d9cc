//! Drives a `KeyQueue` for each key with waiting Redis commands, and passes its requests to the node.
//!
//! A queue has a task of its own. But the queues that a command on many keys opens share a task, so that
//! their requests reach the inbox together.

mod read_admission;

use std::{
    collections::{BTreeMap, hash_map},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_redis::{
    CommandEnv,
    command::KeyCommand,
    command_plan::BucketKind,
    key_queue::{
        AtomicCommandGroup, CommandReplies, KeyQueue, NODE_REQUEST_TIMEOUT_MS, error_reply,
        run_atomically,
    },
    resp::Reply,
    value::KeyState,
};
use quorate_runtime::message::Principal;
use quorate_server::front_end::{
    ALWAYS_GRANTED_LEASE_BYTES, BUDGET_EXEMPT_RESPONSE_BYTES, ByteLease, BytePool, FairSemaphore,
    Host, Permit, count_and_build_overload_error,
};
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, BucketRequest, ErrorBody, ErrorCode, Limit, Mode,
    Name, Request, Response, WriteGuard,
    bulk_load::{generation_name, split_generation_name},
    frame::VALUE_BYTES_MAX,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};
use tokio_util::task::TaskTracker;

use super::{
    caller_identity::RedisCaller,
    contended_key_locks::{KeyAccessKind, hash_key},
    key_tables::{BucketAndKey, KeyTables},
    reply_queue::{RepliesWithMemoryLease, into_single_reply},
    script_limits::{
        CommandResourceLimiter, SlowScriptPermit, cpu_deadline, try_reserve_reply_memory,
    },
};

/// The maximum number of queues that share a task, and so a thread.
const QUEUES_PER_TASK: usize = 64;
/// How long one step of a multi-key command waits for memory to read. The wait is long because the command's
/// other steps usually hold the memory, and a failure would leave the command half done.
const MULTI_KEY_MEMORY_WAIT: Duration = Duration::from_secs(30);
/// How many reads may bypass a full response pool at a time. See [`ReplySender::may_overdraw`].
const OVERDRAWING_READS_MAX: usize = 2;

/// A Redis database, and the bucket that stores its keys.
#[derive(Debug)]
pub(super) struct Database {
    pub(super) bucket: String,
    /// The id of the bucket whose settings these are.
    id: u64,
    pub(super) kind: BucketKind,
    /// The bucket's default time to live, in milliseconds.
    ttl_ms: Option<u64>,
    value_bytes_max: usize,
}

impl Database {
    /// Returns a database that is pinned to the bucket generation `id`, regardless of later swaps.
    pub(super) fn pinned_to_generation(&self, id: u64) -> Self {
        Self { bucket: generation_name(&self.bucket, id), id, ..*self }
    }
}

/// Where the replies to a submission go, and the memory that is counted for them.
pub(super) struct ReplySender {
    caller: Arc<RedisCaller>,
    sender: oneshot::Sender<RepliesWithMemoryLease>,
    /// The memory of the replies to a script or transaction.
    lease: ByteLease,
    /// The memory of a large reply to any other command, from the user's share of `response_pool`.
    command_lease: Option<ByteLease>,
    response_pool: Arc<BytePool>,
    /// The position of the command in its connection's pipeline.
    position: u64,
    /// For a step of a multi-key command: the deadline for obtaining memory.
    memory_deadline: Option<Instant>,
    /// The bucket's settings at submission time. They may change during the life of a busy queue.
    ttl_ms: Option<u64>,
    value_bytes_max: usize,
}

impl ReplySender {
    /// Charges the reply to a single command like the response to a read. Returns false if the pool is
    /// exhausted, in which case the user's next read waits for memory.
    fn try_charge_reply(&mut self, bytes: usize) -> bool {
        self.command_lease = None;
        if bytes <= BUDGET_EXEMPT_RESPONSE_BYTES {
            return true;
        }
        let pool = self.response_pool.sub_pool_for_user(&self.caller.user);
        if pool.is_full() && pool.is_over_hard_limit() && !self.may_overdraw() {
            return false;
        }
        self.command_lease = Some(pool.reserve_without_waiting(bytes));
        true
    }
}

fn send_replies(done: Vec<(ReplySender, CommandReplies)>) {
    for (waiter, replies) in done {
        let lease = waiter.command_lease.unwrap_or(waiter.lease);
        // Ignore a send error: the Redis client has disconnected.
        drop(waiter.sender.send((replies, Some(lease))));
    }
}

/// A queue that no task drives yet.
type NewKeyQueue = (BucketAndKey, KeyQueue<ReplySender>);

/// Separates the node's errors from its other responses. `None` means that the node has stopped.
fn node_response_to_result(response: Option<Response>) -> Result<Response, ErrorBody> {
    match response {
        Some(Response::Error(error)) => Err(error),
        Some(response) => Ok(response),
        None => {
            let message = "the node is stopping; the command may have been applied";
            Err(ErrorBody::new(ErrorCode::UnknownOutcome, message))
        }
    }
}

/// Returns the error for a response that does not fit its request.
pub(super) fn unexpected_response() -> Reply {
    Reply::error("unexpected response from the node")
}

/// Runs the queues that the connections of one shard have opened, and caches the recently used databases.
pub(super) struct KeyQueues {
    host: Arc<Host>,
    tasks: TaskTracker,
    /// The name of the bucket behind each Redis database.
    bucket_names: Vec<String>,
    pub(super) quotas: CommandResourceLimiter,
    /// Limits concurrent requests. Redis clients wait for a permit, because they do not retry rejections.
    /// They get a third of the node's request limit, which leaves capacity for the user's other clients.
    request_permits: FairSemaphore,
    overdraw_permits: FairSemaphore,
    /// The memory for the values that the queues decode and write. It is not part of the response pool,
    /// because a queue holds a response while it waits for this memory.
    value_pool: Arc<BytePool>,
    pub(super) tables: Arc<KeyTables<AtomicCommandGroup<ReplySender>>>,
    inner: Mutex<QueueTable>,
}

struct QueueTable {
    /// The databases, each with the epoch of the configuration for which it is valid.
    databases: BTreeMap<u32, (u64, Arc<Database>)>,
    env: CommandEnv,
}

impl KeyQueues {
    pub(super) fn new(
        host: Arc<Host>,
        tasks: TaskTracker,
        tables: Arc<KeyTables<AtomicCommandGroup<ReplySender>>>,
        bucket_names: Vec<String>,
        seed: u64,
    ) -> Self {
        Self {
            request_permits: FairSemaphore::new(
                host.buffers.budget.state_machine_memory_limits().requests_max / 3,
            ),
            overdraw_permits: FairSemaphore::new(OVERDRAWING_READS_MAX),
            value_pool: BytePool::new(host.buffers.budget.redis_value_bytes()),
            tables,
            quotas: CommandResourceLimiter::new(host.clone()),
            host,
            tasks,
            bucket_names,
            inner: Mutex::new(QueueTable {
                databases: BTreeMap::new(),
                env: CommandEnv::new(seed),
            }),
        }
    }

    fn lock_queue_table(&self) -> MutexGuard<'_, QueueTable> {
        self.inner.lock().expect("a panic ends the process")
    }

    /// Sends a request to the node within the quotas of the caller, whose session has checked its rights.
    pub(super) async fn send_request(
        &self,
        caller: &RedisCaller,
        request: Request,
    ) -> Result<Response, ErrorBody> {
        let _permit = self.acquire_request_permit(caller).await?;
        self.send_request_as_user(&caller.principal(), request).await
    }

    async fn acquire_request_permit(&self, caller: &RedisCaller) -> Result<Permit, ErrorBody> {
        let permit = timeout(
            Duration::from_millis(NODE_REQUEST_TIMEOUT_MS.into()),
            self.request_permits.acquire(&caller.user),
        );
        let rejected =
            |_| count_and_build_overload_error(Limit::RequestsInFlight, &self.host.metrics);
        permit.await.map_err(rejected)
    }

    /// Sends the request of a queue whose oldest submission is `first`. `is_shared` is true if the queue
    /// holds commands of several connections.
    async fn send_request_for_key_queue(
        &self,
        queue_key: &BucketAndKey,
        caller: &RedisCaller,
        first: Option<&ReplySender>,
        is_shared: bool,
        mut request: Request,
    ) -> Result<Response, ErrorBody> {
        if let Request::Put(write) | Request::Delete(write) = &mut request {
            write.guard = Some(WriteGuard::BucketId(queue_key.2));
        }
        if let Some(first) = first
            && matches!(request, Request::Get(_))
        {
            return self.send_read(queue_key, first, is_shared, &request).await;
        }
        self.send_request(caller, request).await
    }

    /// Like [`send_request`](Self::send_request), for a long poll. Takes no permit, because the node limits
    /// waiters itself.
    pub(super) async fn send_long_poll(
        &self,
        caller: &RedisCaller,
        request: Request,
    ) -> Result<Response, ErrorBody> {
        self.send_request_as_user(&caller.principal(), request).await
    }

    /// True if the database is known to keep each key in one record.
    pub(super) fn is_known_one_record_per_key(&self, number: u32) -> bool {
        let inner = self.lock_queue_table();
        inner.databases.get(&number).is_some_and(|(epoch, database)| {
            *epoch == self.host.ring_epoch() && !database.kind.is_sorted
        })
    }

    async fn send_request_as_user(
        &self,
        user: &Principal,
        request: Request,
    ) -> Result<Response, ErrorBody> {
        node_response_to_result(self.host.reserve_memory_and_submit(request, user).await.ok())
    }

    /// Queues Redis commands that are applied to one key atomically. The submissions for a key run in
    /// the order in which they were queued.
    pub(super) fn submit_key_commands(
        self: &Arc<Self>,
        caller: &Arc<RedisCaller>,
        database: &Database,
        name: Name,
        steps: Vec<KeyCommand>,
        watched: Option<u64>,
    ) -> oneshot::Receiver<RepliesWithMemoryLease> {
        let (receiver, opened) = self.enqueue(caller, database, name, steps, watched, None);
        if let Some(opened) = opened {
            self.tasks.spawn(self.clone().run_queue(opened, caller.clone()));
        }
        receiver
    }

    /// Like [`submit_key_commands`](Self::submit_key_commands) for each step, but the requests for idle keys
    /// share messages and syncs.
    pub(super) fn submit_for_many_keys(
        self: &Arc<Self>,
        caller: &Arc<RedisCaller>,
        database: &Database,
        steps: impl Iterator<Item = (Name, KeyCommand)>,
    ) -> Vec<oneshot::Receiver<RepliesWithMemoryLease>> {
        let memory_deadline = Some(Instant::now() + MULTI_KEY_MEMORY_WAIT);
        let (receivers, opened): (Vec<_>, Vec<_>) = steps
            .map(|(name, step)| {
                self.enqueue(caller, database, name, vec![step], None, memory_deadline)
            })
            .unzip();
        let mut opened = opened.into_iter().flatten().peekable();
        while opened.peek().is_some() {
            let group = opened.by_ref().take(QUEUES_PER_TASK).collect();
            self.tasks.spawn(self.clone().run_queues(group, caller.clone()));
        }
        receivers
    }

    async fn run_queues(self: Arc<Self>, group: Vec<NewKeyQueue>, opener: Arc<RedisCaller>) {
        let run = |queue| self.clone().run_queue(queue, opener.clone());
        let queues: FuturesUnordered<_> = group.into_iter().map(run).collect();
        queues.count().await;
    }

    /// Adds a submission to its key's queue. Also returns the queue if it is new; the caller must run it.
    fn enqueue(
        &self,
        caller: &Arc<RedisCaller>,
        database: &Database,
        name: Name,
        steps: Vec<KeyCommand>,
        watched: Option<u64>,
        memory_deadline: Option<Instant>,
    ) -> (oneshot::Receiver<RepliesWithMemoryLease>, Option<NewKeyQueue>) {
        let (sender, receiver) = oneshot::channel();
        let lease = caller.reply_pool.reserve_without_waiting(0);
        let job = AtomicCommandGroup {
            waiter: ReplySender {
                caller: caller.clone(),
                sender,
                lease,
                command_lease: None,
                position: caller.pipeline.next_position(),
                response_pool: self.host.buffers.responses.clone(),
                memory_deadline,
                ttl_ms: database.ttl_ms,
                value_bytes_max: database.value_bytes_max,
            },
            steps,
            watched_version: watched,
        };
        // Copy the key, so that a long-lived queue does not keep this command's buffer alive.
        let name = Name { key: Bytes::copy_from_slice(&name.key), ..name };
        let table = self.tables.for_key(hash_key(&database.bucket, &name));
        let queue_key = (Arc::from(&*database.bucket), name, database.id);
        match table.lock_submissions().entry(queue_key) {
            hash_map::Entry::Occupied(mut jobs) => jobs.get_mut().push(job),
            hash_map::Entry::Vacant(vacant) => {
                let queue_key = vacant.key().clone();
                let bucket = database.bucket.clone();
                let queue = KeyQueue::new(bucket, queue_key.1.clone(), database.kind.mode)
                    .with_reply_charger(ReplySender::try_charge_reply)
                    .with_memory_reserver(|waiter: &mut ReplySender, bytes| {
                        try_reserve_reply_memory(&mut waiter.lease, bytes)
                    });
                vacant.insert(vec![job]);
                return (receiver, Some((queue_key, queue)));
            }
        }
        (receiver, None)
    }

    /// Runs a script that has no key, and thus no queue. Returns its reply and the reply's memory lease.
    pub(super) async fn run_keyless_script(
        &self,
        caller: &RedisCaller,
        step: KeyCommand,
    ) -> Result<(Reply, ByteLease), Reply> {
        let mut lease = caller.reply_pool.reserve_without_waiting(0);
        let mut slow: Option<SlowScriptPermit> = None;
        loop {
            let steps = [step.clone()];
            let mut env = CommandEnv::new(self.random_u64());
            env.time_ms = self.host.cluster_time_ms();
            let run = move || {
                env.deadline = Some(cpu_deadline(slow.as_ref()));
                let reserve = |bytes| try_reserve_reply_memory(&mut lease, bytes);
                (run_atomically(&steps, &mut KeyState::default(), &mut env, reserve), lease, slow)
            };
            let ran;
            (ran, lease, slow) = self.quotas.run_blocking(&caller.user, run).await;
            let supplied = match ran {
                Ok(replies) => return Ok((into_single_reply(replies), lease)),
                Err(shortage) => {
                    self.quotas.wait_for_thread_or_memory(caller, shortage, &mut lease, slow).await
                }
            };
            slow = supplied.map_err(|error| error_reply(&error))?;
        }
    }

    /// Returns the share of the value pool that pays for `bytes` of this queue, or `None` for a small amount.
    fn value_pool_for(&self, queue: &KeyQueue<ReplySender>, bytes: usize) -> Option<Arc<BytePool>> {
        let user = &queue.oldest_waiter()?.caller.user;
        (ALWAYS_GRANTED_LEASE_BYTES < bytes).then(|| self.value_pool.sub_pool_for_user(user))
    }

    /// Waits for the memory to advance a queue, which must hold no lease from the value pool. This needs no
    /// timeout, because each lease lasts for only one batch or one request.
    async fn reserve_value_memory(
        &self,
        queue: &mut KeyQueue<ReplySender>,
        bytes: usize,
    ) -> Option<ByteLease> {
        let pool = self.value_pool_for(queue, bytes)?;
        let must_wait = pool.is_full() || pool.has_waiters();
        if must_wait && ALWAYS_GRANTED_LEASE_BYTES < queue.retained_memory_bytes() {
            queue.drop_cached_state();
        }
        Some(pool.reserve(bytes).await)
    }

    /// Replaces a batch's lease with one for the memory that the queue keeps during its next request.
    /// Cached state may fill only half of the pool, because the request may be slow.
    fn charge_retained_memory(
        &self,
        queue: &mut KeyQueue<ReplySender>,
        batch_lease: Option<ByteLease>,
    ) -> Option<ByteLease> {
        let bytes = queue.retained_memory_bytes();
        let pool = self.value_pool_for(queue, bytes)?;
        let batch_bytes = batch_lease.as_ref().map_or(0, ByteLease::bytes);
        if self.value_pool.used() + bytes > self.value_pool.max() / 2 + batch_bytes {
            queue.drop_cached_state();
        }
        let lease = pool.reserve_without_waiting(queue.retained_memory_bytes());
        drop(batch_lease);
        Some(lease)
    }

    /// Runs the queued Redis commands of one key until none is left.
    async fn run_queue(
        self: Arc<Self>,
        (queue_key, mut queue): NewKeyQueue,
        opener: Arc<RedisCaller>,
    ) {
        let mut env = CommandEnv::new(self.random_u64());
        let mut response = None;
        let hash = hash_key(&queue_key.0, &queue_key.1);
        let table = self.tables.for_key(hash);
        let mut contender = table.contention.lock_handle_for_key(hash, env.random());
        let mut slow: Option<SlowScriptPermit> = None;
        while let Some(jobs) = table.take_submitted_commands(&queue_key, response.is_none()) {
            for job in jobs {
                env.ttl_ms = job.waiter.ttl_ms;
                env.value_bytes_max = job.waiter.value_bytes_max;
                queue.push(job);
            }
            // Acknowledge a write before the next batch waits for memory.
            let written = queue.finish_acknowledged_write(&mut response, &mut env);
            if !written.is_empty() {
                contender.release_lock();
                send_replies(written);
            }
            let needed = queue.memory_bytes_to_advance(response.as_ref());
            let batch_lease = self.reserve_value_memory(&mut queue, needed).await;
            let keys = self.clone();
            // An expensive batch runs on a thread from the quota of the oldest submission's user.
            let is_heavy = !queue.can_advance_on_request_thread(response.as_ref());
            let payer =
                queue.oldest_waiter().filter(|_| is_heavy).map(|first| first.caller.clone());
            let advance = move || {
                env.deadline = is_heavy.then(|| cpu_deadline(slow.as_ref()));
                env.time_ms = keys.host.cluster_time_ms();
                (queue.advance(response, &mut env), queue, env, slow)
            };
            let progress;
            (progress, queue, env, slow) = match payer {
                Some(caller) => self.quotas.run_blocking(&caller.user, advance).await,
                None => advance(),
            };
            let _request_lease = self.charge_retained_memory(&mut queue, batch_lease);
            if !progress.done.is_empty() {
                contender.release_lock();
                // The submission that had the permit is done.
                slow = None;
            }
            send_replies(progress.done);
            // The permit for a slow run is valid for one run only.
            let last_permit = slow.take();
            if let Some((waiter, shortage)) = queue.take_deferred_command_group() {
                match self
                    .quotas
                    .wait_for_thread_or_memory(
                        &waiter.caller,
                        shortage,
                        &mut waiter.lease,
                        last_permit,
                    )
                    .await
                {
                    Ok(permit) => slow = permit,
                    Err(error) => {
                        response = Some(Response::Error(error));
                        continue;
                    }
                }
            }
            response = match progress.request {
                Some(mut request) => {
                    if contender
                        .wait_for_lock_if_contended(KeyAccessKind::for_request(
                            &request,
                            queue.conflict_count(),
                        ))
                        .await
                    {
                        request = queue.discard_write_and_reread().unwrap_or(request);
                    }
                    let first = queue.oldest_waiter();
                    let caller = first.map_or(&opener, |first| &first.caller);
                    let is_shared =
                        queue.waiters().any(|waiter| !Arc::ptr_eq(&waiter.caller, caller));
                    Some(
                        self.send_request_for_key_queue(
                            &queue_key, caller, first, is_shared, request,
                        )
                        .await
                        .unwrap_or_else(Response::Error),
                    )
                }
                None => None,
            };
        }
    }

    /// Returns the name of a database's bucket, which need not exist.
    pub(super) fn bucket_name(&self, number: u32) -> &str {
        &self.bucket_names[number as usize]
    }

    /// Returns the bucket of a Redis database. Creates a missing bucket in strong mode, if the user has
    /// the role admin.
    pub(super) async fn get_or_create_database(
        &self,
        user: &Principal,
        number: u32,
    ) -> Result<Arc<Database>, Reply> {
        let epoch = self.host.ring_epoch();
        if let Some((valid_in, database)) = self.lock_queue_table().databases.get(&number)
            && *valid_in == epoch
        {
            return Ok(database.clone());
        }
        let name = self.bucket_names[number as usize].clone();
        let show = || BucketRequest::Show { name: name.clone() };
        let info = match self.send_bucket_request(user, show()).await {
            Err(error) if error.code == ErrorCode::UnknownBucket => {
                let options = BucketOptions {
                    mode: Some(Mode::Strong),
                    value_bytes_max: u32::try_from(VALUE_BYTES_MAX).ok(),
                    ..BucketOptions::default()
                };
                match self
                    .send_bucket_request(user, BucketChange::Create(options).for_bucket(&name))
                    .await
                {
                    // This user may not create the bucket. Return an error instead of treating the database
                    // as empty: the bucket may exist, and this node may not know about it yet.
                    Err(error) if error.code == ErrorCode::Denied => {
                        return Err(Reply::Error(format!(
                            "NOPERM database {number} does not exist yet, and only the role admin \
                             may create it: quorate bucket create {name} --mode strong \
                             --value-bytes-max 4MiB"
                        )));
                    }
                    Err(error) if error.code != ErrorCode::Conflict => Err(error),
                    // This client or another has created the bucket. Only `Show` returns its id.
                    Ok(_) | Err(_) => self.send_bucket_request(user, show()).await,
                }
            }
            result => result,
        };
        let info = info.map_err(|error| error_reply(&error))?;
        let database = Arc::new(Database {
            bucket: name,
            id: info.id.ok_or_else(unexpected_response)?,
            kind: BucketKind { mode: info.mode, is_sorted: info.sorted },
            ttl_ms: Some(info.ttl_ms).filter(|ttl_ms| *ttl_ms > 0),
            value_bytes_max: info.value_bytes_max as usize,
        });
        let entry = (epoch, database.clone());
        self.lock_queue_table().databases.insert(number, entry);
        Ok(database)
    }

    /// Returns the current id of a database's bucket. A recreated bucket has a different id.
    pub(super) async fn bucket_id(
        &self,
        caller: &RedisCaller,
        database: &Database,
    ) -> Result<u64, Reply> {
        Ok(self.bucket_generation_ids(caller, database).await?[0])
    }

    /// Returns the id of the bucket's current generation, followed by the ids of its retained generations.
    pub(super) async fn bucket_generation_ids(
        &self,
        caller: &RedisCaller,
        database: &Database,
    ) -> Result<Vec<u64>, Reply> {
        let name = database.bucket.clone();
        let request = BucketRequest::Show { name }.with_timeout(NODE_REQUEST_TIMEOUT_MS);
        let response =
            self.send_request(caller, request).await.map_err(|error| error_reply(&error))?;
        let Response::Bucket(info) = response else {
            return Err(unexpected_response());
        };
        let mut ids = vec![info.id.ok_or_else(unexpected_response)?];
        for retained in info.kept() {
            ids.extend(split_generation_name(&retained.contents).map(|(_, id)| id));
        }
        Ok(ids)
    }

    /// Returns the numbers of the databases whose buckets exist.
    pub(super) async fn existing_databases(&self, caller: &RedisCaller) -> Result<Vec<u32>, Reply> {
        let request = BucketRequest::List.with_timeout(NODE_REQUEST_TIMEOUT_MS);
        let response =
            self.send_request(caller, request).await.map_err(|error| error_reply(&error))?;
        let Response::Buckets(buckets) = response else {
            return Err(unexpected_response());
        };
        let exists = |name: &String| buckets.iter().any(|info| info.name == *name);
        let used = (0..).zip(&self.bucket_names).filter(|(_, name)| exists(name));
        Ok(used.map(|(number, _)| number).collect())
    }

    pub(super) fn random_u64(&self) -> u64 {
        self.lock_queue_table().env.random()
    }

    async fn send_bucket_request(
        &self,
        user: &Principal,
        request: BucketRequest,
    ) -> Result<BucketInfo, ErrorBody> {
        let Response::Bucket(bucket) =
            self.send_request_as_user(user, request.with_timeout(NODE_REQUEST_TIMEOUT_MS)).await?
        else {
            return Err(ErrorBody::new(ErrorCode::Internal, "the bucket cannot be read"));
        };
        Ok(bucket)
    }
}

//! Puts and deletes of one key.

use std::{
    fmt,
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_wire::{
    BucketRequest, Condition, ContentType, GetReply, Mode, Request, Response, Sites, UpdateKind,
    Version, WriteBasis, WriteReply, WriteRequest, by_node::into_node_names,
};
use tokio::time::Instant;

use super::{CommonOpFields, get::Get, millis_ceil};
use crate::{
    api::{
        json_edit,
        sibling::{Conflict, Sibling},
    },
    contexts_and_ids::{Context, OpId},
    error::{Error, Result, UnresolvedWrite},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// The kinds of [`Write`].
pub mod kind {
    /// A write of a value.
    #[derive(Clone, Debug)]
    pub enum Value {}
    /// A write that removes values.
    #[derive(Clone, Debug)]
    pub enum Tombstone {}
}

/// A write of a value, from [`Bucket::put`](crate::Bucket::put).
pub type Put = Write<kind::Value>;
/// A delete, from [`Bucket::delete`](crate::Bucket::delete).
pub type Delete = Write<kind::Tombstone>;

/// A write that reached its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The names of the nodes that had the write on disk before this response.
    pub durable_on: Vec<String>,
    /// The names of the nodes that had the write, even if only in memory.
    pub stored_on: Vec<String>,
    /// How many of the nodes in `stored_on` are fallbacks, which keep the write as a hint for a replica.
    pub hinted: u8,
    /// The operation id.
    pub op_id: OpId,
    /// In strong buckets: the key's version after the write.
    pub version: Option<u64>,
    /// The new value after an [`increment`](crate::Bucket::increment). In a counter bucket this is one
    /// replica's view, so two increments may return the same number.
    pub sum: Option<i64>,
    /// `None` if the response omitted other writers' values because they were too large.
    context: Option<Context>,
    /// All siblings of the key if any comes from another write; otherwise empty.
    conflicting: Vec<Sibling>,
    document: Option<Box<Sibling>>,
}

impl Written {
    /// Returns the context for the next write of this key, which saves a read.
    ///
    /// # Errors
    ///
    /// If the key also has siblings from other writes. The error then holds the context together with
    /// all siblings, so that the next write does not replace values that the caller has not read.
    /// Likewise if the merged [document](Self::document) is not the value that was sent, as after a patch.
    /// If those values were too large for the response, the error has neither siblings nor a context.
    pub fn context(&self) -> Result<&Context, Conflict> {
        if let Some(context) = &self.context
            && self.conflicting.is_empty()
        {
            return Ok(context);
        }
        Err(Conflict { siblings: self.conflicting.clone(), context: self.context.clone() })
    }

    /// Returns the document after the write, merged with the other writes known to the coordinator. `None` if
    /// the document was deleted or too large for the response, or if this is not a document bucket.
    pub fn document(&self) -> Option<&Sibling> {
        self.document.as_deref()
    }

    fn new(reply: WriteReply, op_id: OpId, value: Option<Bytes>) -> Self {
        let mut conflicting = Vec::new();
        let document =
            merged_document(&reply).cloned().and_then(Sibling::from_version).map(Box::new);
        if reply_has_other_values(&reply, op_id, value.as_ref()) {
            // The reply omits the value that this write sent, so fill it in from the request.
            let versions = reply.siblings.into_iter().map(|mut version| {
                version.value = version.value.or_else(|| value.clone());
                version
            });
            conflicting.extend(versions.filter_map(Sibling::from_version));
        }
        Self {
            durable_on: into_node_names(reply.durable_on),
            stored_on: into_node_names(reply.stored_on),
            hinted: reply.hinted,
            op_id,
            version: reply.version,
            sum: reply.number.filter(|_| document.is_none()),
            context: reply.unread_context.is_none().then(|| Context::from_bytes(reply.context)),
            conflicting,
            document,
        }
    }
}

/// Returns the merged document in a reply, if any: a single JSON object with an all-zero operation id.
fn merged_document(reply: &WriteReply) -> Option<&Version> {
    let [only] = &reply.siblings[..] else {
        return None;
    };
    (only.op_id == [0_u8; 16][..] && only.value.as_ref()?.starts_with(b"{")).then_some(only)
}

/// True if the context of the reply covers anything besides the value that was `sent`.
fn reply_has_other_values(reply: &WriteReply, op_id: OpId, sent: Option<&Bytes>) -> bool {
    if let Some(merged) = merged_document(reply).and_then(|version| version.value.as_ref()) {
        return !sent.is_some_and(|sent| json_edit::is_same_json(sent, merged));
    }
    let mut values = reply.siblings.iter().filter(|version| !version.tombstone);
    reply.version.is_none()
        && reply.number.is_none()
        && values.any(|version| version.op_id != op_id.as_bytes()[..])
}

/// A [`Put`] or a [`Delete`]. Awaiting it sends the write, and returns [`Written`]. Each clone that is
/// awaited is a write of its own, unless [`op_id`](Self::op_id) is set.
///
/// # Errors
///
/// Only after [`UnknownOutcome`](crate::ErrorCode::UnknownOutcome) may the write have been applied. All
/// other errors mean that it was not:
///
/// - [`Unavailable`](crate::ErrorCode::Unavailable): too few nodes are reachable.
/// - [`Conflict`](crate::ErrorCode::Conflict): a condition does not hold.
/// - [`TooManySiblings`](crate::ErrorCode::TooManySiblings): a write must merge the siblings first.
/// - [`BadContext`](crate::ErrorCode::BadContext): the context is corrupt, or belongs to another key.
/// - [`OpIdReused`](crate::ErrorCode::OpIdReused): another write of this key had the same id.
/// - [`CounterFull`](crate::ErrorCode::CounterFull): the counter must be compacted first.
/// - The errors of [every operation](Error#errors-of-every-operation).
#[derive(Clone)]
#[must_use = "nothing is written until it is awaited"]
pub struct Write<Kind> {
    pub(super) scope: CommonOpFields,
    pub(crate) request: WriteRequest,
    pub(crate) op_id: Option<OpId>,
    /// True for a delete that reads the key if it has neither a context nor a condition.
    reads_first: bool,
    /// True if the caller has set the causal context, even to `None`. A session then does not add its own.
    has_own_context: bool,
    /// Set by a builder call that cannot return its error.
    rejection: Option<Rejection>,
    kind: PhantomData<Kind>,
}

/// Why a write must not be sent.
#[derive(Clone)]
enum Rejection {
    Always(Error),
    /// The value is not safe to merge by field. The flag is set once the bucket is known to have another
    /// mode.
    InDocuments(Error, Arc<AtomicBool>),
}

impl<Kind> fmt::Debug for Write<Kind> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WriteRequest { bucket, key, value, .. } = &self.request;
        let mut write = f.debug_struct(if value.is_some() { "Put" } else { "Delete" });
        write.field("bucket", bucket).field("key", key).finish_non_exhaustive()
    }
}

impl<Kind: Send + 'static> IntoFuture for Write<Kind> {
    type Output = Result<Written>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl Put {
    pub(crate) fn put(scope: CommonOpFields, key: &[u8], value: Bytes) -> Self {
        Self::new(scope, key, Some(value))
    }

    pub(crate) fn with_value(mut self, value: Bytes) -> Self {
        self.request.value = Some(value);
        self
    }

    /// Turns the put into a delete with the same key and quorums.
    pub(super) fn without_value(mut self) -> Self {
        self.request.value = None;
        self.content_type(None).with_expiry(None, None)
    }

    /// Makes the put fail with `error`, if there is one and the bucket holds documents.
    pub(crate) fn rejected_in_documents(
        mut self,
        error: Option<Error>,
        is_other_mode: &Arc<AtomicBool>,
    ) -> Self {
        if let Some(error) = error.filter(|_| !is_other_mode.load(Ordering::Relaxed)) {
            self.rejection = Some(Rejection::InDocuments(error, is_other_mode.clone()));
        }
        self
    }

    pub(crate) const fn with_update_kind(mut self, update: UpdateKind) -> Self {
        self.request.update = update;
        self
    }

    /// Stores a media type with the value, or with `None` no type. Reads return it, also over HTTP.
    pub fn content_type(mut self, content_type: impl Into<Option<ContentType>>) -> Self {
        self.request.content_type = content_type.into();
        self
    }

    /// Lets the value expire after this time, instead of the bucket's ttl. The time is rounded up to
    /// whole milliseconds, and to at least one. So a ttl of zero, as computed from a deadline that has
    /// passed, makes the value expire at once. To keep it forever, use
    /// [`never_expires`](Self::never_expires).
    ///
    /// The time counts from when the write is applied, which a retry may delay. For a fixed deadline, use
    /// [`expires_at`](Self::expires_at).
    ///
    /// Nodes reject a write with a ttl until a majority of them has compared their clocks.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with_expiry(Some(millis_ceil(ttl).max(1)), None)
    }

    /// Lets the value expire at this moment of the cluster's time, instead of after a ttl.
    pub fn expires_at(self, moment: SystemTime) -> Self {
        let since_epoch = moment.duration_since(SystemTime::UNIX_EPOCH);
        self.with_expiry(None, Some(millis_ceil(since_epoch.unwrap_or_default()).max(1)))
    }

    /// Keeps the value forever, even if the bucket has a ttl.
    pub const fn never_expires(self) -> Self {
        self.with_expiry(Some(0), None)
    }

    const fn with_expiry(mut self, ttl_ms: Option<u64>, at_ms: Option<u64>) -> Self {
        self.request.ttl_ms = ttl_ms;
        self.request.expires_at_ms = at_ms;
        self
    }
}

impl Delete {
    pub(crate) fn delete(scope: CommonOpFields, key: &[u8]) -> Self {
        Self::new(scope, key, None)
    }

    /// Deletes without reading the key first. That saves a round trip in buckets that keep one value
    /// for each key. Buckets with siblings or counters reject a blind delete without a context, with
    /// [`InvalidArgument`](crate::ErrorCode::InvalidArgument): it would remove nothing.
    pub const fn blind(mut self) -> Self {
        self.request.blind = true;
        self.reads_first = false;
        self
    }
}

impl<Kind> Write<Kind> {
    fn new(scope: CommonOpFields, key: &[u8], value: Option<Bytes>) -> Self {
        Self {
            reads_first: value.is_none(),
            request: WriteRequest {
                bucket: scope.bucket.clone(),
                key: Bytes::copy_from_slice(key),
                value,
                guard: scope.client.write_guard,
                ..WriteRequest::default()
            },
            scope,
            op_id: None,
            has_own_context: false,
            rejection: None,
            kind: PhantomData,
        }
    }

    /// Makes the write fail with `error`, if there is one.
    pub(crate) fn rejected(mut self, error: Option<Error>) -> Self {
        if let Some(error) = error {
            self.rejection = Some(Rejection::Always(error));
        }
        self
    }

    /// Makes the write fail if a builder call would silently cancel a condition such as `if_match`.
    fn rejected_if_conditions_conflict(self, conflict: bool) -> Self {
        self.rejected(conflict.then(|| {
            Error::invalid_argument(
                "a write can have only one condition, and if_match already sets its context; \
                 nothing was applied",
            )
        }))
    }

    /// Writes the item with this sort key, in a sorted bucket. A sort key has at most 1,024 bytes.
    pub fn sort(mut self, sort: impl AsRef<[u8]>) -> Self {
        self.request.sort = Some(Bytes::copy_from_slice(sort.as_ref()));
        self
    }

    /// Replaces exactly the values that this context covers. Pass `&got.context` directly; `None` means that
    /// the read found no key. A last-write-wins bucket replaces the value regardless of the context, so use
    /// [`if_match`](Self::if_match) there. In a strong bucket, the context is a precondition, and `None`
    /// requires that the key does not exist.
    pub fn context<'a>(mut self, context: impl Into<Option<&'a Context>>) -> Self {
        let context = context.into();
        let conflict = self.request.condition == Condition::IfMatch;
        self.request.context = context.map(|context| context.as_bytes().clone());
        self.request.basis = match context {
            None => Some(WriteBasis::MissingKey),
            Some(_) => self.request.basis.filter(|basis| *basis != WriteBasis::MissingKey),
        };
        self.without_implicit_context().rejected_if_conditions_conflict(conflict)
    }

    /// Keeps a session, or the read before a delete, from supplying a context.
    pub(crate) const fn without_implicit_context(mut self) -> Self {
        self.has_own_context = true;
        self.reads_first = false;
        self
    }

    /// Writes only if the key has exactly the values that the context covers, and replaces them. With
    /// `None`, the key must have no value.
    ///
    /// Conditions are atomic only in strong buckets; elsewhere, two racing writers may both succeed. A
    /// rejected write was certainly not applied. To check a condition, the coordinator reads from more than n
    /// - w replicas, so a lower w makes conditional writes *less* available.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(bucket: Bucket) -> Result<()> {
    /// let got = bucket.get("k").await?;
    /// match bucket.put("k", "v").if_match(&got.context).await {
    ///     Ok(_) => println!("no concurrent write"),
    ///     Err(error) if error.code() == ErrorCode::Conflict => println!("nothing was changed"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn if_match<'a>(self, context: impl Into<Option<&'a Context>>) -> Self {
        let Some(context) = context.into() else {
            return self.if_absent();
        };
        self.context(context).with_condition(Condition::IfMatch)
    }

    /// Writes only if the key has no value. The check is atomic only in strong buckets.
    pub fn if_absent(self) -> Self {
        self.with_condition(Condition::IfAbsent)
    }

    fn with_condition(mut self, condition: Condition) -> Self {
        let conflict = ![Condition::None, condition].contains(&self.request.condition);
        self.request.condition = condition;
        self.reads_first = false;
        self.rejected_if_conditions_conflict(conflict)
    }

    /// Writes only if the key has this [version](crate::Got::version). Only strong buckets have versions.
    pub const fn if_version(mut self, version: u64) -> Self {
        self.request.if_version = Some(version);
        self.reads_first = false;
        self
    }

    /// Sets how many nodes must have the write on disk: 1 to the bucket's n. Strong buckets reject
    /// this option, as well as `pw` and `sloppy`.
    pub const fn w(mut self, w: u8) -> Self {
        self.request.w = Some(w);
        self
    }

    /// Sets how many of the `w` acknowledgements must come from replicas instead of fallbacks: 0 to n.
    pub const fn pw(mut self, pw: u8) -> Self {
        self.request.pw = Some(pw);
        self
    }

    /// Sets the number of sites that must each reach the write quorum; by default, only the client's site.
    /// With two or more, the write survives the loss of a site, but costs a cross-site round trip. The read
    /// before a delete uses the same setting. Strong buckets reject this option.
    pub const fn sites(mut self, sites: Sites) -> Self {
        self.request.sites = Some(sites);
        self
    }

    /// Sets whether fallback nodes may replace unreachable replicas (a sloppy quorum).
    pub const fn sloppy(mut self, sloppy: bool) -> Self {
        self.request.sloppy = Some(sloppy);
        self
    }

    /// Sets the operation id. A write that is repeated with the same id, value and context is applied
    /// once. Take the id from [`Client::op_id`](crate::Client::op_id) or [`Error::op_id`].
    ///
    /// The coordinator first asks a quorum whether the write was applied. A delete
    /// with an id also needs a context, unless the bucket is strong.
    pub const fn op_id(mut self, id: OpId) -> Self {
        self.op_id = Some(id);
        self.request.retry = true;
        self
    }

    /// Repeats a write whose outcome was unknown, under its [operation id](Self::op_id).
    ///
    /// The key then records the id, and applies the write once even if the first attempt arrives much later.
    /// With `op_id` alone, a busy key deduplicates for only 30 seconds.
    pub const fn retry_of(mut self, id: OpId) -> Self {
        self.request.resent = true;
        self.op_id(id)
    }

    /// Sets the timeout of the write, including all retries, instead of the client's default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.scope.timeout = Some(timeout);
        self
    }

    pub(super) async fn send(self) -> Result<Written> {
        let value = self.request.value.clone();
        let (reply, op_id) = self.send_raw().await?;
        Ok(Written::new(reply, op_id, value))
    }

    pub(crate) async fn send_raw(mut self) -> Result<(WriteReply, OpId)> {
        match self.rejection.take() {
            Some(Rejection::Always(error)) => return Err(error),
            Some(Rejection::InDocuments(error, is_other_mode)) => {
                if Box::pin(self.fetch_bucket_mode()).await? == Mode::Document {
                    return Err(error);
                }
                is_other_mode.store(true, Ordering::Relaxed);
            }
            None => {}
        }
        let session = self.scope.session.clone();
        let name = |request: &WriteRequest| {
            (request.bucket.clone(), request.key.clone(), request.sort.clone().unwrap_or_default())
        };
        if session
            .as_ref()
            .is_some_and(|session| !session.is_below_context_limit(&name(&self.request)))
        {
            // The session holds too many causal contexts for this key, one for each concurrent write.
            // A read merges them into one.
            Box::pin(self.read_before_write()).await?;
        }
        let begun = session.map(|session| session.track_pending_write(name(&self.request)));
        let session_write = begun.transpose()?;
        // Patches omit the session's context, or they would conflict with writes since the session's last
        // read.
        let is_patch = self.request.update == UpdateKind::Patch;
        if !self.has_own_context
            && !is_patch
            && self.request.condition != Condition::IfAbsent
            && let Some(session_write) = &session_write
            && let Some(context) = &session_write.context_for_write(self.op_id)
        {
            self = self.context(context);
        }
        // Queue here: after taking the session's context, but before timestamping the operation id.
        let bytes = self.request.value.as_ref().map_or(0, Bytes::len);
        let _permit = self.scope.acquire_permit(bytes).await?;
        if self.reads_first {
            Box::pin(self.read_context_before_delete()).await?;
        }
        let sent = self.request.context.clone().map(Context::from_bytes);
        let value = self.request.value.clone();
        // A caller that has read nothing must not replace a document that was written meanwhile.
        let has_read_nothing = sent.is_none() && (self.has_own_context || session_write.is_some());
        self.request.blind |=
            has_read_nothing && value.is_some() && self.request.update == UpdateKind::Set;
        self.request.blind |=
            has_read_nothing && self.has_own_context && self.request.update == UpdateKind::Patch;
        let result = self.send_request().await;
        if let (Some(session_write), Err(error)) = (&session_write, &result) {
            // Remember the causal context under this operation id: if the caller repeats the failed
            // write, it must send the same context.
            session_write.context_for_write(error.op_id());
            if error.code() == crate::ErrorCode::BadContext {
                session_write.forget_rejected_context(sent.as_ref());
            }
        }
        let (reply, op_id) = result?;
        if let Some(session_write) = session_write.filter(|_| reply.version.is_none()) {
            if is_patch {
                session_write.exclude_contexts_from_writes();
            }
            session_write.record_write_ack(
                sent.as_ref(),
                &reply,
                reply_has_other_values(&reply, op_id, value.as_ref()),
            );
        }
        Ok((reply, op_id))
    }

    async fn fetch_bucket_mode(&mut self) -> Result<Mode> {
        let (scope, began) = (&mut self.scope, Instant::now());
        let show = BucketRequest::Show { name: scope.bucket.clone() }.with_timeout(0);
        let response = scope.client.send_request(show, Idempotency::Read, scope.timeout).await;
        scope.deduct_time_since(began);
        let response = response.map_err(Error::from_failed_read)?;
        let Response::Bucket(bucket) = response else {
            return Err(Error::from_failed_read(unexpected_response_error(&response)));
        };
        Ok(bucket.mode)
    }

    /// Reads the key before the write. The time that the read takes is deducted from an explicit timeout.
    async fn read_before_write(&mut self) -> Result<GetReply> {
        let began = Instant::now();
        let mut get = Get::new(self.scope.clone(), &self.request.key);
        get.request.sort.clone_from(&self.request.sort);
        get.request.sites = self.request.sites;
        let reply = get.send_raw().await?;
        drop(get.unseen_values(reply.context.clone().map(Context::from_bytes).as_ref()));
        self.scope.deduct_time_since(began);
        Ok(reply)
    }

    async fn read_context_before_delete(&mut self) -> Result<()> {
        let read = self.read_before_write().await.map_err(Error::reword_read_error_for_delete)?;
        if read.version.is_some() {
            // A key in a strong bucket has a single value, so deleting it needs no causal context.
            self.reads_first = false;
            return Ok(());
        }
        if self.request.retry {
            return Err(Error::invalid_argument(
                "a delete with an operation id needs a context, because a retry could otherwise \
                 delete a newer value; nothing was applied. Read the key, and pass the same \
                 context to every attempt",
            ));
        }
        self.request.context = read.context;
        Ok(())
    }

    async fn send_request(mut self) -> Result<(WriteReply, OpId)> {
        let client = &self.scope.client;
        self.request.op_id = self.op_id.map_or_default(OpId::to_bytes);
        // A delete that read the key first cannot be repeated exactly: the caller never sees the
        // causal context from that read.
        let is_repeatable = !self.reads_first;
        let mut request = if self.request.restore.is_some() {
            Request::Restore(self.request)
        } else if self.request.value.is_some() {
            Request::Put(self.request)
        } else {
            Request::Delete(self.request)
        };
        let (timeout, first_sent) = (self.scope.timeout, Instant::now());
        let (op_id, result) = match self.op_id {
            Some(id) => {
                let (idempotent, limit) =
                    (Idempotency::Idempotent, client.effective_timeout(timeout));
                (id, client.admit_and_send_request(&mut request, idempotent, limit).await)
            }
            None => client.send_with_new_op_id(&mut request, timeout).await,
        };
        let failure = match result {
            Ok(Response::Written(reply)) => return Ok((reply, op_id)),
            Ok(other) => unexpected_response_error(&other),
            Err(body) => body,
        };
        let error = Error::from_failed_write(failure, is_repeatable.then_some(op_id));
        Err(error.with_unresolved_write(UnresolvedWrite { request, first_sent }))
    }
}

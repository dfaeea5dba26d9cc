//! Puts and deletes of one key.

mod read_first;

use std::{
    fmt,
    marker::PhantomData,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_wire::{
    BucketRequest, Condition, ContentType, Mode, Request, Response, Sites, UpdateKind, WriteBasis,
    WriteReply, WriteRequest, by_node::into_node_names,
};
use tokio::time::Instant;

use super::{CommonOpFields, millis_ceil};
use crate::{
    api::{
        session::MISSING_STRONG_KEY,
        sibling::{Conflict, Sibling, document_of},
        unknown_fields::View,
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
    /// replica's view, so two increments may return the same number, and `None` if it exceeds 64 bits.
    pub sum: Option<i64>,
    /// Covers only what this writer has read or written.
    own_context: Option<Context>,
    /// Present if the key has anything that this writer has not seen.
    unseen: Option<Box<Conflict>>,
    document: Option<Box<Sibling>>,
}

impl Written {
    /// Returns a context for the next write of this key, which saves a read. It covers only what this writer
    /// has read or written, so the values of other writers stay.
    ///
    /// Until an upgrade from release 0.6 is finalized, this is `None` for documents and counters, and if the
    /// key has other values.
    pub const fn context_for_next_write(&self) -> Option<&Context> {
        self.own_context.as_ref()
    }

    /// Like [`context_for_next_write`](Self::context_for_next_write), for a caller that merges the values of
    /// other writers at once.
    ///
    /// # Errors
    ///
    /// If the key also has siblings from other writes, or its [document](Self::document) has fields or
    /// conflicts that this writer has not seen. The error holds all values, and a context that replaces them.
    /// If they were too large for the response, it has neither.
    pub fn context(&self) -> Result<&Context, Conflict> {
        match (&self.unseen, &self.own_context) {
            (None, Some(context)) => Ok(context),
            (Some(conflict), _) => Err(Conflict::clone(conflict)),
            (None, None) => Err(Conflict { siblings: Vec::new(), context: None }),
        }
    }

    /// Returns the document after the write, merged with the other writes known to the coordinator. `None` if
    /// the document was deleted or too large for the response, or if this is not a document bucket.
    pub fn document(&self) -> Option<&Sibling> {
        self.document.as_deref()
    }

    /// `value` is what the write has sent.
    fn new(reply: WriteReply, op_id: OpId, value: Option<&Bytes>) -> Self {
        let document =
            document_of(&reply.siblings).cloned().and_then(Sibling::from_version).map(Box::new);
        let own = reply.context_for_next_write().cloned();
        let is_listed = reply.unread_context.is_none();
        let unseen = (own.as_ref() != Some(&reply.context)).then(|| {
            // The reply omits the value that this write sent, so fill it in from the request.
            let versions = reply.siblings.into_iter().filter(|_| is_listed).map(|mut version| {
                version.value = version.value.or_else(|| value.cloned());
                version
            });
            let siblings = versions.filter_map(Sibling::from_version).collect();
            Box::new(Conflict {
                siblings,
                context: is_listed.then(|| Context::from_bytes(reply.context)),
            })
        });
        Self {
            durable_on: into_node_names(reply.durable_on),
            stored_on: into_node_names(reply.stored_on),
            hinted: reply.hinted,
            op_id,
            version: reply.version,
            sum: reply.number.filter(|_| document.is_none()),
            own_context: own.map(Context::from_bytes),
            unseen,
            document,
        }
    }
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
/// - [`Conflict`](crate::ErrorCode::Conflict): a condition does not hold, or the context saw a document that
///   has since been deleted or has expired.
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
    /// False if the request depends on a read that the caller never sees, and so cannot be built again.
    is_repeatable: bool,
    /// For a typed value: how its type sees the values that it replaces.
    view: Option<View>,
    /// The values that the context covers, if they came with it.
    replaced_values: Option<Arc<[Bytes]>>,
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

    pub(crate) const fn with_view(mut self, view: Option<View>) -> Self {
        self.view = view;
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

    /// Lets a patch of a document end the [conflicts](crate::Got::conflicts) of the fields that it names. The
    /// patch needs the context of the read that has shown them, and conflicts that arose later stay.
    ///
    /// ```no_run
    /// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let got = users.get("anna").await?;
    /// if got.conflicts().contains_key("/city") {
    ///     users.patch("anna", r#"{"city":"Oslo"}"#).context(&got.context).resolve_conflicts().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn resolve_conflicts(mut self) -> Self {
        let is_patch = self.request.update == UpdateKind::Patch;
        self.request.blind = true;
        self.rejected((!is_patch).then(|| {
            Error::invalid_argument(
                "only a patch can resolve conflicts; nothing was applied. Patch the fields that have them",
            )
        }))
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
            is_repeatable: true,
            view: None,
            replaced_values: None,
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

    /// Writes the item with this sort key, of 0 to 1,024 bytes. A sorted bucket requires one.
    pub fn sort(mut self, sort: impl AsRef<[u8]>) -> Self {
        self.request.sort = Some(Bytes::copy_from_slice(sort.as_ref()));
        self
    }

    /// Replaces exactly the values that this context covers. Pass `&got.context` directly; `None` means that
    /// the read found no key. A last-write-wins bucket replaces the value regardless of the context, so use
    /// [`if_match`](Self::if_match) there. In a strong bucket, the context is a precondition, and `None`
    /// requires that the key does not exist. So it does for a delete, unless the bucket is last-write-wins.
    pub fn context<'a>(mut self, context: impl Into<Option<&'a Context>>) -> Self {
        let context = context.into();
        let conflict = self.request.condition == Condition::IfMatch;
        self.request.context = context.map(|context| context.as_bytes().clone());
        self.replaced_values = context.and_then(|context| context.values.clone());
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
    /// Conditions are exact in strong buckets, and in others while r + w > n and no node is down or silent.
    /// During a failure, two racing writers may both succeed there. A rejected write was certainly not
    /// applied. To check a condition, the coordinator reads from more than n - w replicas, so a lower w makes
    /// conditional writes *less* available.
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
        let context = context.into();
        let earlier = self.request.context.as_ref();
        let has_context = earlier.is_some() || self.request.basis == Some(WriteBasis::MissingKey);
        let conflict = has_context && earlier != context.map(Context::as_bytes);
        let write = match context {
            Some(context) => self.context(context).with_condition(Condition::IfMatch),
            None => self.if_absent(),
        };
        write.rejected_if_conditions_conflict(conflict)
    }

    /// Writes only if the key has no value. The check is as exact as that of [`if_match`](Self::if_match).
    pub fn if_absent(self) -> Self {
        self.with_condition(Condition::IfAbsent)
    }

    /// Writes only if the key has a value. The check is as exact as that of [`if_match`](Self::if_match). It
    /// can be combined with a [context](Self::context), and with no other condition.
    pub fn if_exists(self) -> Self {
        Self { reads_first: self.reads_first, ..self.with_condition(Condition::IfExists) }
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

    pub(super) async fn send(mut self) -> Result<Written> {
        let (reply, op_id) = self.send_raw().await?;
        let value = self.request.value.take();
        let mut written = Written::new(reply, op_id, value.as_ref());
        if self.view.is_some() && self.request.update == UpdateKind::Set {
            written.own_context = written.own_context.map(|context| context.covering(value));
        }
        Ok(written)
    }

    /// Afterwards, the request still has the value and the context that were sent.
    pub(crate) async fn send_raw(&mut self) -> Result<(WriteReply, OpId)> {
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
        // Only writes that replace a value need the session's context. With it, a patch or an increment could
        // conflict with writes since the session's last read.
        let is_patch = self.request.update == UpdateKind::Patch;
        let resolves = is_patch && self.request.blind;
        let takes_context = !self.has_own_context
            && (self.request.update == UpdateKind::Set || resolves)
            && self.request.condition != Condition::IfAbsent
            && self.request.if_version.is_none();
        let session_context = (session_write.as_ref().filter(|_| takes_context))
            .and_then(|session_write| session_write.context_for_write(self.op_id));
        if let Some(context) = &session_context {
            let is_missing = *context == MISSING_STRONG_KEY;
            self.request.context = (!is_missing).then(|| context.as_bytes().clone());
            self.request.basis = is_missing.then_some(WriteBasis::MissingKey);
            self.replaced_values.clone_from(&context.values);
            self.reads_first = false;
        } else if resolves && !self.has_own_context {
            return Err(Error::invalid_argument(
                "resolve_conflicts needs the context of the read that has shown the conflicts; nothing was \
                 applied",
            ));
        }
        // Queue here: after taking the session's context, but before timestamping the operation id.
        let bytes = self.request.value.as_ref().map_or(0, Bytes::len);
        let _permit = self.scope.acquire_permit(bytes).await?;
        let result = if self.request.value.is_some() {
            self.send_value(session_write.is_some()).await
        } else {
            Box::pin(self.send_delete(session_context.is_some())).await
        };
        let Some(session_write) = session_write else { return result };
        let sent = self.request.context.clone().map(Context::from_bytes);
        match &result {
            Err(error) => {
                // Remember the causal context under this operation id: if the caller repeats the failed
                // write, it must send the same context.
                session_write.context_for_write(error.op_id());
                if error.code() == crate::ErrorCode::BadContext {
                    session_write.forget_rejected_context(sent.as_ref());
                }
            }
            Ok((reply, _)) => {
                if is_patch {
                    session_write.exclude_contexts_from_writes();
                }
                let is_whole = self.request.update == UpdateKind::Set;
                let value = self.request.value.as_ref().filter(|_| is_whole);
                session_write.record_write_ack(sent.as_ref(), reply, value);
            }
        }
        result
    }

    async fn send_value(&mut self, is_in_session: bool) -> Result<(WriteReply, OpId)> {
        let WriteRequest { context, if_version, update, .. } = &self.request;
        let update = *update;
        let (has_context, has_version) = (context.is_some(), if_version.is_some());
        if let Some(view) = self.view.filter(|_| has_context || has_version) {
            Box::pin(self.keep_unknown_fields(view)).await?;
        }
        // A caller that has read nothing must not replace a document that was written meanwhile. With a
        // context, `blind` would do the opposite.
        self.request.blind |= !has_context
            && (update == UpdateKind::Set && (self.has_own_context || is_in_session)
                || update == UpdateKind::Patch && self.has_own_context);
        let (value, context) = (self.request.value.clone(), self.request.context.clone());
        let kept = WriteRequest { value, context, update, ..WriteRequest::default() };
        let request = mem::replace(&mut self.request, kept);
        self.send_request(request).await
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

    async fn send_request(&mut self, mut write: WriteRequest) -> Result<(WriteReply, OpId)> {
        let client = &self.scope.client;
        write.op_id = self.op_id.map_or_default(OpId::to_bytes);
        let mut request = if write.restore.is_some() {
            Request::Restore(write)
        } else if write.value.is_some() {
            Request::Put(write)
        } else {
            Request::Delete(write)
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
        let error = Error::from_failed_write(failure, self.is_repeatable.then_some(op_id));
        Err(error.with_unresolved_write(UnresolvedWrite { request, first_sent }))
    }
}

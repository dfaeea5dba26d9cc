//! Sessions, which guarantee read-your-writes and monotonic reads even if some replicas are stale.
//!
//! A session remembers the context of everything it has read and written, and sends it with each
//! read. Only nodes can decode a context. The coordinator compares it with the responses of the
//! replicas. If they lack a version, it asks all other replicas, and if none has it, the read
//! fails. So a session never reads anything older than it has seen, for any r and w.

mod context_cache;

use std::{
    fmt,
    num::NonZeroUsize,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::{Bytes, BytesMut};
use quorate_wire::{ErrorBody, ErrorCode, Limit, SessionToken, WriteReply};

use self::context_cache::{BucketKey, ContextCache, ObservedContext};
use crate::{
    api::client::Client,
    contexts_and_ids::{Context, OpId, TextError},
    error::Result,
};

/// Default number of keys that a session remembers.
const DEFAULT_TRACKED_KEYS_MAX: usize = 10_000;
/// A session remembers a key's values up to this size. Larger ones cost a typed put another read.
const REMEMBERED_VALUE_BYTES_MAX: usize = 1_024;
/// Stands for a read that found no strong key, and so returned no context. Strong reads ignore contexts.
pub(crate) const MISSING_STRONG_KEY: Context = Context::from_bytes(Bytes::new());

/// Guarantees read-your-writes and monotonic reads.
///
/// The guarantees hold for each key that the session remembers:
///
/// - *read your writes*: a get returns the acknowledged writes of the session, or later versions
///   that replaced them;
/// - *monotonic reads*: a get returns everything that an earlier get of the session returned, or
///   later versions that replaced it;
/// - *writes follow reads*: a put replaces the values that the session has read or written, and no
///   others. A [delete](crate::Bucket::delete) may also remove unread values, and so may a
///   [patch](crate::Bucket::patch). Last-write-wins buckets are exempt. In a strong bucket, the put of a
///   key that the session has read fails with [`Conflict`](ErrorCode::Conflict) if the key has changed since,
///   and the put of any other key overwrites it.
///
/// This is true for every r and w, even 1, and through failures and ring changes. A get that cannot
/// guarantee it fails with [`Stale`](ErrorCode::Stale). With a sloppy quorum, a write may be stored only
/// on fallbacks, as a hint. Until the hint is delivered, reads of that key fail with `Stale` too.
/// Writes with an unknown outcome are not guaranteed to be visible. There is no order between
/// different keys.
///
/// By default a session remembers 10,000 keys, and forgets the least recently used first. Reads of
/// a forgotten key have no guarantees. Many tasks can share a session, and another process can
/// continue it from its [text](Self::to_text).
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let bucket = client.session().bucket("default");
/// bucket.put("greeting", "hello").w(1).await?;
/// let got = bucket.get("greeting").r(1).await?;
/// assert!(got.siblings.iter().any(|sibling| sibling.value == "hello"));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Session {
    pub(crate) client: Client,
    contexts: Arc<Mutex<ContextCache>>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("client", &self.client).finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a new session that remembers 10,000 keys.
    #[must_use]
    pub fn session(&self) -> Session {
        self.session_of(DEFAULT_TRACKED_KEYS_MAX)
    }

    /// Returns a new session that remembers at most `keys_max` keys, and at least one.
    #[must_use]
    pub fn session_of(&self, keys_max: usize) -> Session {
        let keys_max = NonZeroUsize::new(keys_max).unwrap_or(NonZeroUsize::MIN);
        Session {
            client: self.clone(),
            contexts: Arc::new(Mutex::new(ContextCache::new(keys_max))),
        }
    }
}

impl Session {
    /// Forgets a key, so that the next read may return older versions.
    pub fn forget(&self, bucket: &str, key: impl AsRef<[u8]>) {
        self.forget_item(bucket, key, []);
    }

    /// Forgets an item of a sorted bucket.
    pub fn forget_item(&self, bucket: &str, key: impl AsRef<[u8]>, sort: impl AsRef<[u8]>) {
        let [key, sort] = [key.as_ref(), sort.as_ref()].map(Bytes::copy_from_slice);
        self.forget_key_contexts(&(bucket.to_owned(), key, sort));
    }

    pub(crate) fn forget_key_contexts(&self, name: &BucketKey) {
        self.lock_context_cache().forget(name);
    }

    /// Returns the number of keys that the session remembers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lock_context_cache().len()
    }

    /// Returns true if the session remembers no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the state of the session as text for another process, for example in a cookie. The text
    /// contains the names of buckets and keys. Only nodes can read the contexts in it, and any
    /// client that may read the keys can use them.
    #[must_use]
    pub fn to_text(&self) -> String {
        let token = SessionToken { keys: self.lock_context_cache().export() };
        let mut out = BytesMut::new();
        token.append_to(&mut out);
        URL_SAFE_NO_PAD.encode(out)
    }

    /// Adds what another session has seen, from its [text](Self::to_text).
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(client: &Client, cookie: &str) -> Result<(), TextError> {
    /// let session = client.session();
    /// session.merge_token(cookie)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// If the text is not a valid session token. This session is then unchanged.
    pub fn merge_token(&self, text: &str) -> Result<(), TextError> {
        let bytes = URL_SAFE_NO_PAD.decode(text);
        let bytes = bytes.map_err(|_| TextError::Session)?;
        let token = SessionToken::decode(&bytes).ok_or(TextError::Session)?;
        self.lock_context_cache().import(token.keys);
        Ok(())
    }

    fn lock_context_cache(&self) -> MutexGuard<'_, ContextCache> {
        self.contexts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the causal contexts that this session has seen for a key. The next read must be at
    /// least as new as each of them.
    pub(crate) fn observed_contexts(&self, name: &BucketKey) -> Vec<ObservedContext> {
        self.lock_context_cache().contexts_for_key(name)
    }

    /// Records the causal context that a read returned. It replaces `sent`, the contexts that the
    /// session sent with that read.
    pub(crate) fn record_read(
        &self,
        name: &BucketKey,
        sent: &[ObservedContext],
        context: Option<&Context>,
    ) -> Result<()> {
        let read = self.lock_context_cache().record_read(name, sent, context);
        read.map_err(|_| {
            let message = "a write of this session is stored only as hints on fallback nodes and \
                 has not reached a replica yet; try again later";
            ErrorBody::new(ErrorCode::Stale, message).into()
        })
    }

    /// Records that the application never saw the values that this causal context covers, so that the
    /// session's writes do not replace them.
    fn mark_context_unseen_by_app(&self, name: &BucketKey, context: Option<&Bytes>) {
        self.lock_context_cache().mark_context_unseen_by_app(name, context);
    }

    /// Returns false if the session holds so many causal contexts for the key that a read must merge
    /// them before the next write.
    pub(crate) fn is_below_context_limit(&self, name: &BucketKey) -> bool {
        self.lock_context_cache().is_below_context_limit(name)
    }

    /// Counts a write to this key as in progress, until the returned guard is dropped.
    pub(crate) fn track_pending_write(self, key: BucketKey) -> Result<PendingWriteGuard> {
        let Ok(context) = self.lock_context_cache().register_pending_write(&key) else {
            let message = "this session has too many writes to this key in progress";
            return Err(ErrorBody::overloaded(Limit::SessionContexts, message).into());
        };
        Ok(PendingWriteGuard { session: self, key, context })
    }
}

/// Returns a context with the values that it covers, if they are small. They are copied, because a slice
/// would keep the whole response in memory.
pub(crate) fn context_to_remember<'a>(
    bytes: Bytes,
    values: impl Iterator<Item = &'a Bytes> + Clone,
) -> Context {
    let context = Context::from_bytes(bytes);
    if values.clone().map(Bytes::len).sum::<usize>() > REMEMBERED_VALUE_BYTES_MAX {
        return context;
    }
    context.covering(values.map(|value| Bytes::copy_from_slice(value)))
}

/// Values that a session has read, but that the application has not received. Unless they are
/// [marked as seen](Self::mark_seen), dropping this keeps the session's later puts from replacing them. That
/// covers every way in which decoding can fail, including a panic.
pub(crate) struct UnseenValues(pub(crate) Option<(Session, BucketKey, Context)>);

impl UnseenValues {
    pub(crate) fn mark_seen(mut self) {
        self.0 = None;
    }
}

impl Drop for UnseenValues {
    fn drop(&mut self) {
        if let Some((session, name, context)) = &self.0 {
            session.mark_context_unseen_by_app(name, Some(context.as_bytes()));
        }
    }
}

/// A guard for one of the session's writes that is in progress.
#[derive(Debug)]
pub(crate) struct PendingWriteGuard {
    session: Session,
    key: BucketKey,
    /// The causal context of what the session had seen of the key when the write began.
    context: Option<Context>,
}

impl PendingWriteGuard {
    /// Returns the context to send, unless the caller sets one. All attempts with one operation id get
    /// the same context; otherwise a node would take them for different operations.
    pub(crate) fn context_for_write(&self, op_id: Option<OpId>) -> Option<Context> {
        match op_id {
            Some(id) => self
                .session
                .lock_context_cache()
                .get_or_store_op_id_context(id, self.context.clone()),
            None => self.context.clone(),
        }
    }

    /// Forgets the key if a node rejected the session's context, which belongs to an old bucket generation.
    pub(crate) fn forget_rejected_context(&self, rejected: Option<&Context>) {
        if rejected == self.context.as_ref() {
            self.session.forget_key_contexts(&self.key);
        }
    }

    /// Stops later writes from using the key's cached contexts, which do not cover the patch just written.
    pub(crate) fn exclude_contexts_from_writes(&self) {
        for observed in self.session.observed_contexts(&self.key) {
            self.session.mark_context_unseen_by_app(&self.key, Some(observed.context.as_bytes()));
        }
    }

    /// Records the acknowledgement of a write that was sent with the context `sent`. `value` is the whole
    /// value that it has stored, if any.
    pub(crate) fn record_write_ack(
        &self,
        sent: Option<&Context>,
        reply: &WriteReply,
        value: Option<&Bytes>,
    ) {
        if reply.version.is_some() {
            // A strong key has a single state, which matters only if the session has read the key.
            self.session.lock_context_cache().forget_contexts(&self.key);
            if self.context.is_none() {
                return;
            }
        }
        let own = reply.context_for_next_write();
        let bytes = own.or(reply.unread_context.as_ref()).unwrap_or(&reply.context).clone();
        let observed = ObservedContext {
            context: match value {
                Some(value) => context_to_remember(bytes, [value].into_iter()),
                None => Context::from_bytes(bytes),
            },
            on_owners: reply.hinted == 0,
            has_unread_values: own.is_none(),
        };
        self.session.lock_context_cache().record_write_ack(&self.key, sent, observed);
    }
}

impl Drop for PendingWriteGuard {
    fn drop(&mut self) {
        self.session.lock_context_cache().unregister_pending_write(&self.key);
    }
}

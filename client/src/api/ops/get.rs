//! Reads of one key.

use std::{fmt, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_wire::{
    Conflicts, ErrorCode, GetReply, GetRequest, Request, Response, Sites, WatchedRead,
};

use super::{CommonOpFields, decoder::Decoder, long_poll::poll_until_changed};
use crate::{
    api::{
        format::ValueName,
        session::{MISSING_STRONG_KEY, UnseenValues, context_to_remember},
        sibling::{Conflict, Sibling, document_field_conflicts},
    },
    contexts_and_ids::Context,
    error::{Error, Result},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// The result of a get.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Got {
    /// The live values, oldest first: several if they were written concurrently, none if the key does not
    /// exist.
    pub siblings: Vec<Sibling>,
    /// The context for the next write of this key. A deleted key may have one too.
    pub context: Option<Context>,
    /// In strong buckets: a number that rises with each write of the key, and so can serve as a fencing
    /// token. It is 0 for a key that was never written. `None` in other buckets.
    pub version: Option<u64>,
    /// How many nodes responded.
    pub answered: u8,
    /// How many of the responding nodes are fallbacks for unreachable replicas. A replica whose disk is too
    /// full or too slow for repair may also count. If nonzero, the read may have missed acknowledged writes,
    /// and a later read may return older data.
    pub fallbacks: u8,
}

impl Got {
    /// Creates a result without a context, for an application's unit tests.
    pub fn new(siblings: impl IntoIterator<Item = Sibling>) -> Self {
        let siblings = siblings.into_iter().collect();
        Self { siblings, context: None, version: None, answered: 1, fallbacks: 0 }
    }

    fn from_reply(reply: GetReply) -> Self {
        Self {
            siblings: reply.siblings.into_iter().filter_map(Sibling::from_version).collect(),
            context: reply.context.map(Context::from_bytes),
            version: reply.version,
            answered: reply.responded,
            fallbacks: reply.fallbacks,
        }
    }

    /// Returns the value, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// If the key has siblings.
    pub fn value(&self) -> Result<Option<&Bytes>, Conflict> {
        if self.siblings.len() > 1 {
            return Err(Conflict {
                siblings: self.siblings.clone(),
                context: self.context.clone(),
            });
        }
        Ok(self.siblings.first().map(|sibling| &sibling.value))
    }

    /// Returns the values of document fields that lost to a concurrent write. They stay until a patch
    /// [resolves](crate::Write::resolve_conflicts) them, or a write without a context overwrites their field.
    /// Empty in other bucket modes.
    pub fn conflicts(&self) -> &Conflicts {
        document_field_conflicts(&self.siblings)
    }
}

/// A read of one key, from [`Bucket::get`](crate::Bucket::get) or
/// [`TypedBucket::get`](crate::TypedBucket::get). Awaiting it returns an `Out`.
///
/// # Errors
///
/// - [`Unavailable`](ErrorCode::Unavailable): too few nodes responded in time, or only fallbacks
///   responded and none of them has the key.
/// - [`Stale`](ErrorCode::Stale): no reachable replica has the versions that the session has seen.
/// - The errors of [every operation](Error#errors-of-every-operation), and of
///   [typed reads](crate::TypedBucket#errors-of-typed-reads).
#[must_use = "nothing is read until it is awaited"]
pub struct Get<Out = Got> {
    pub(super) scope: CommonOpFields,
    pub(crate) request: GetRequest,
    decoder: Decoder<Got, Out>,
}

impl<Out> Clone for Get<Out> {
    fn clone(&self) -> Self {
        self.untyped().decode_with(self.decoder.clone())
    }
}

impl<Out> fmt::Debug for Get<Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let GetRequest { bucket, key, .. } = &self.request;
        f.debug_struct("Get").field("bucket", bucket).field("key", key).finish_non_exhaustive()
    }
}

impl Get {
    pub(crate) fn new(scope: CommonOpFields, key: &[u8]) -> Self {
        let request = GetRequest {
            bucket: scope.bucket.clone(),
            key: Bytes::copy_from_slice(key),
            ..GetRequest::default()
        };
        Self { scope, request, decoder: Decoder::UNTYPED }
    }

    pub(crate) fn decode_with<Out>(self, decoder: Decoder<Got, Out>) -> Get<Out> {
        Get { scope: self.scope, request: self.request, decoder }
    }
}

impl<Out> Get<Out> {
    pub(super) fn untyped(&self) -> Get {
        Get { scope: self.scope.clone(), request: self.request.clone(), decoder: Decoder::UNTYPED }
    }

    pub(super) fn value_name(&self) -> ValueName<'_> {
        let GetRequest { bucket, key, sort, .. } = &self.request;
        ValueName { bucket, key, sort: sort.as_deref().unwrap_or_default() }
    }

    pub(super) fn decode(&self, got: Got) -> Result<Out> {
        self.decoder.decode(self.value_name(), got)
    }

    /// Returns a guard that keeps the session's puts from replacing the values that this read has returned.
    pub(super) fn unseen_values(&self, context: Option<&Context>) -> UnseenValues {
        let GetRequest { bucket, key, sort, .. } = &self.request;
        let read = self.scope.session.as_ref().zip(context);
        UnseenValues(read.map(|(session, context)| {
            (
                session.clone(),
                (bucket.clone(), key.clone(), sort.clone().unwrap_or_default()),
                context.clone(),
            )
        }))
    }

    /// Reads the item with this sort key, which may be empty. A sorted bucket requires one.
    pub fn sort(mut self, sort: impl AsRef<[u8]>) -> Self {
        self.request.sort = Some(Bytes::copy_from_slice(sort.as_ref()));
        self
    }

    /// Sets how many nodes must respond: 1 to the bucket's n. Strong buckets reject this option.
    pub const fn r(mut self, r: u8) -> Self {
        self.request.r = Some(r);
        self
    }

    /// Sets how many of the responses must come from replicas instead of fallbacks: 0 to n. Strong buckets
    /// reject this option.
    pub const fn pr(mut self, pr: u8) -> Self {
        self.request.pr = Some(pr);
        self
    }

    /// Sets in how many sites `r` nodes must respond; the default is one, the client's own. With
    /// [`Sites::All`], the read sees the acknowledged writes of every site. Strong buckets reject this
    /// option.
    pub const fn sites(mut self, sites: Sites) -> Self {
        self.request.sites = Some(sites);
        self
    }

    /// Sets the timeout of the read, including all retries, instead of the client's default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.scope.timeout = Some(timeout);
        self
    }

    pub(super) async fn send(self) -> Result<Out> {
        let got = Got::from_reply(self.send_raw().await?);
        let unseen = self.unseen_values(got.context.as_ref());
        let decoded = self.decode(got)?;
        unseen.mark_seen();
        Ok(decoded)
    }

    /// Turns the read into a long poll, which returns the key only if it has changed since the response with
    /// this context. With `None`, it returns the key only if it has a value. To follow a key for longer, use
    /// [`watch`](crate::Bucket::watch).
    pub fn unless(self, seen: &Option<Context>) -> WaitingGet<Out> {
        WaitingGet {
            unless: seen.as_ref().map(|seen| seen.as_bytes().clone()),
            get: self,
            wait: Duration::ZERO,
        }
    }

    pub(crate) async fn send_raw(&self) -> Result<GetReply> {
        let scope = &self.scope;
        let mut request = self.request.clone();
        let Some(session) = &scope.session else {
            return send_get(scope, request).await;
        };
        let name =
            (scope.bucket.clone(), request.key.clone(), request.sort.clone().unwrap_or_default());
        let sent = session.observed_contexts(&name);
        let seen = sent.iter().map(|observed| observed.context.as_bytes().clone());
        request.session_contexts = seen.collect();
        let reply = match send_get(scope, request.clone()).await {
            Err(error) if !sent.is_empty() && error.code() == ErrorCode::BadContext => {
                // The session's causal contexts are invalid because the bucket was dropped and
                // created again. Forget them, and read again without them.
                session.forget_key_contexts(&name);
                request.session_contexts = Vec::new();
                send_get(scope, request).await?
            }
            result => result?,
        };
        let values = reply.siblings.iter().filter_map(|version| version.value.as_ref());
        let context = reply.context.clone().map(|bytes| context_to_remember(bytes, values));
        // Only keys of strong buckets have a `version`.
        let context = context.or_else(|| reply.version.map(|_| MISSING_STRONG_KEY));
        session.record_read(&name, &sent, context.as_ref())?;
        Ok(reply)
    }
}

impl<Out: 'static> IntoFuture for Get<Out> {
    type Output = Result<Out>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A read that waits for a change, from [`Get::unless`]. It works on any bucket, and belongs to no session.
/// Awaiting it returns the key as soon as it changes, or `None` if the wait ends without a change.
///
/// # Errors
///
/// The errors of [a get](Get#errors); `Unavailable` only at the end of the wait.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct WaitingGet<Out = Got> {
    get: Get<Out>,
    unless: Option<Bytes>,
    wait: Duration,
}

impl<Out: 'static> IntoFuture for WaitingGet<Out> {
    type Output = Result<Option<Out>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let reply = self.send_raw().await?;
            reply.map(|reply| self.get.decode(Got::from_reply(reply))).transpose()
        })
    }
}

impl<Out> WaitingGet<Out> {
    /// Sets how long to wait for a write, delete or expiry. The default, zero, checks once without waiting.
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    pub(crate) async fn send_raw(&self) -> Result<Option<GetReply>> {
        let watched =
            WatchedRead::Key { get: self.get.request.clone(), unless: self.unless.clone() };
        match poll_until_changed(&self.get.scope, watched, self.wait).await? {
            Some(Response::Got(reply)) => Ok(Some(reply)),
            Some(other) => Err(Error::from_failed_read(unexpected_response_error(&other))),
            None => Ok(None),
        }
    }
}

async fn send_get(scope: &CommonOpFields, request: GetRequest) -> Result<GetReply> {
    let client = &scope.client;
    let request = Request::Get(request);
    let response = client.send_request(request, Idempotency::Read, scope.timeout).await;
    let response = response.map_err(Error::from_failed_read)?;
    let Response::Got(reply) = response else {
        return Err(Error::from_failed_read(unexpected_response_error(&response)));
    };
    Ok(reply)
}

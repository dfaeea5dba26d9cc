//! Reads of one key.

use std::time::Duration;

use bytes::Bytes;
use quorate_wire::{
    Conflicts, ErrorCode, GetReply, GetRequest, Request, Response, Sites, WatchedRead,
};
use serde::de::DeserializeOwned;

use super::{CommonOpFields, long_poll::poll_until_changed};
use crate::{
    api::sibling::{Conflict, Sibling, document_field_conflicts},
    contexts_and_ids::Context,
    error::{Error, Result},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// The result of a get.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Got {
    /// The live values: several if they were written concurrently, none if the key does not exist.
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
        Ok(self.single_sibling()?.map(|sibling| &sibling.value))
    }

    /// Decodes the value from JSON, or returns `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`Conflict`](ErrorCode::Conflict) if the key has siblings, and
    /// [`InvalidArgument`](ErrorCode::InvalidArgument) if the value is not the JSON of a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.single_sibling()?.map(Sibling::json).transpose()
    }

    /// Returns the values of document fields that lost to a concurrent write. To resolve a conflict,
    /// [patch](crate::Bucket::patch) the field with the value that you choose. Empty in other bucket modes.
    pub fn conflicts(&self) -> &Conflicts {
        document_field_conflicts(&self.siblings)
    }

    fn single_sibling(&self) -> Result<Option<&Sibling>, Conflict> {
        if self.siblings.len() > 1 {
            return Err(Conflict {
                siblings: self.siblings.clone(),
                context: self.context.clone(),
            });
        }
        Ok(self.siblings.first())
    }
}

/// A read of one key, from [`Bucket::get`](crate::Bucket::get).
#[derive(Clone, Debug)]
#[must_use = "nothing is read until it is sent"]
pub struct Get {
    pub(super) scope: CommonOpFields,
    pub(crate) request: GetRequest,
    /// True for an internal read whose values the application never sees. Later puts of the same
    /// session must not overwrite those values.
    is_internal: bool,
}

impl Get {
    pub(crate) fn new(scope: CommonOpFields, key: &[u8]) -> Self {
        let request = GetRequest {
            bucket: scope.bucket.clone(),
            key: Bytes::copy_from_slice(key),
            ..GetRequest::default()
        };
        Self { scope, request, is_internal: false }
    }

    pub(crate) const fn into_internal_read(mut self) -> Self {
        self.is_internal = true;
        self
    }

    /// Reads the item with this sort key, in a sorted bucket.
    pub fn sort(mut self, sort: impl AsRef<[u8]>) -> Self {
        self.request.sort = Bytes::copy_from_slice(sort.as_ref());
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

    /// Reads the key.
    ///
    /// # Errors
    ///
    /// - [`Unavailable`](ErrorCode::Unavailable): too few nodes responded in time, or only fallbacks
    ///   responded and none of them has the key.
    /// - [`Stale`](ErrorCode::Stale): no reachable replica has the versions that the session has seen.
    /// - The errors of [every operation](Error#errors-of-every-operation).
    pub async fn send(self) -> Result<Got> {
        self.send_raw().await.map(Got::from_reply)
    }

    /// Turns the read into a long poll, which returns the key only if it has changed since the response with
    /// this context. With `None`, it returns the key only if it has a value.
    pub fn unless(self, seen: &Option<Context>) -> WaitingGet {
        WaitingGet {
            unless: seen.as_ref().map(|seen| seen.as_bytes().clone()),
            get: self,
            wait: Duration::ZERO,
        }
    }

    pub(crate) async fn send_raw(self) -> Result<GetReply> {
        let scope = &self.scope;
        let mut request = self.request;
        let Some(session) = &scope.session else {
            return send_get(scope, request).await;
        };
        let name = (scope.bucket.clone(), request.key.clone(), request.sort.clone());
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
        // Only keys of strong buckets have a `version`. Their reads are linearizable, so the session
        // need not remember a context for them.
        if reply.version.is_none() {
            let context = reply.context.clone().map(Context::from_bytes);
            session.record_read(&name, &sent, context.as_ref())?;
            if self.is_internal {
                session.mark_context_unseen_by_app(&name, reply.context.as_ref());
            }
        }
        Ok(reply)
    }
}

/// A read that waits for a change, from [`Get::unless`]. It works on any bucket, and belongs to no session.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until it is sent"]
pub struct WaitingGet {
    get: Get,
    unless: Option<Bytes>,
    wait: Duration,
}

impl WaitingGet {
    /// Sets how long to wait for a write, delete or expiry. The default, zero, checks once without waiting.
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Returns the key as soon as it changes, or `None` if the wait ends without a change.
    ///
    /// # Errors
    ///
    /// The errors of [`Get::send`]; `Unavailable` only at the end of the wait.
    pub async fn send(self) -> Result<Option<Got>> {
        Ok(self.send_raw().await?.map(Got::from_reply))
    }

    pub(crate) async fn send_raw(self) -> Result<Option<GetReply>> {
        let watched = WatchedRead::Key { get: self.get.request, unless: self.unless };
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

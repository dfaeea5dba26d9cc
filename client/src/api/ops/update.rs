//! Reads a key, lets the application change its merged value, and writes the result.

use std::{
    fmt,
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_wire::{Condition, ContentType, ErrorCode, Sites, WriteBasis};
use tokio::time::{Instant, sleep};

use super::{
    CommonOpFields,
    get::{Get, Got},
    write::Put,
};
use crate::{
    api::{
        format::Format,
        sibling::{Sibling, latest_expiry},
    },
    error::{Error, Result},
    policy::{backpressure::OperationTimeout, retry::Backoff},
};

/// What an [update](crate::TypedBucket::update) does with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update<T> {
    /// Writes nothing. Siblings stay as they are, and a missing key stays missing.
    Keep,
    /// Replaces the value that was read. If the key already has exactly this value, and the update sets no
    /// expiry or media type, nothing is written.
    Put(T),
    /// Deletes the value that was read. If the key is missing, nothing is written.
    Delete,
}

type Change<'a, T, E> = dyn FnMut(Option<T>) -> Result<Update<T>, E> + Send + 'a;

/// A read-modify-write of one key, from [`TypedBucket::update`](crate::TypedBucket::update) or
/// [`try_update`](crate::TypedBucket::try_update). Awaiting it returns the value that it kept or wrote, or
/// `None` if the key has none.
///
/// An update detects every concurrent write in a strong bucket, and in other buckets while r + w > n and no
/// node is down or silent. During a failure, two updates may both succeed. In a siblings bucket, the next
/// read then merges their results. Documents merge field by field, and with last-write-wins, one of them is
/// lost.
///
/// An update keeps [the fields that its type does not know](crate::TypedBucket#unknown-fields), and the
/// [conflicts](crate::Got::conflicts) of a document. It writes only the fields that differ from what its
/// function was shown, so a missing field that keeps its serde default stays missing.
///
/// # Expiry
///
/// The result keeps the old value's expiry and media type, unless new ones are set. With several siblings, it
/// gets the latest expiry and the newest sibling's type. A new key gets the bucket's TTL. So does a document
/// that is updated as JSON, as after a patch.
///
/// A TTL renewal between the read and the write is preserved. In a siblings bucket, however, a renewal can be
/// lost during a failure, such as a network partition.
///
/// # Errors
///
/// The errors of [a get](Get#errors), of [typed reads](crate::TypedBucket#errors-of-typed-reads) and of
/// [a put](crate::Write#errors). [`Conflict`](ErrorCode::Conflict) also means that concurrent writes defeated
/// every attempt until the timeout. If the update's function fails or panics, nothing is written.
///
/// After [`UnknownOutcome`](ErrorCode::UnknownOutcome), **do not run the update again**: it might read its
/// own result, and apply the change twice. Pass the error to [`Client::resolve`](crate::Client::resolve).
/// Dropping the future also leaves the outcome unknown, but without an error to resolve, so prefer
/// [`timeout`](Self::timeout) to a timeout around the future.
#[must_use = "nothing is updated until it is awaited"]
pub struct UpdateBuilder<'a, T, E = Error> {
    scope: CommonOpFields,
    get: Get,
    put: Put,
    format: Format<T>,
    allows_enums: Arc<AtomicBool>,
    change: Box<Change<'a, T, E>>,
    keeps_content_type: bool,
}

impl<'a, T: Send + 'static, E: From<Error>> UpdateBuilder<'a, T, E> {
    /// `put` has the key and the media type of a new value.
    pub(crate) fn new(
        put: Put,
        format: Format<T>,
        allows_enums: Arc<AtomicBool>,
        change: Box<Change<'a, T, E>>,
    ) -> Self {
        let scope = put.scope.clone();
        let get = Get::new(scope.clone(), &put.request.key);
        Self { scope, get, put, format, allows_enums, change, keeps_content_type: true }
    }

    /// Updates the item with this sort key, in a sorted bucket.
    pub fn sort(mut self, sort: impl AsRef<[u8]>) -> Self {
        self.get = self.get.sort(&sort);
        self.put = self.put.sort(sort);
        self
    }

    /// Sets how many nodes must respond to the read, as [`Get::r`] does.
    pub fn r(mut self, r: u8) -> Self {
        self.get = self.get.r(r);
        self
    }

    /// Sets how many nodes must have the result on disk, as [`Write::w`](crate::Write::w) does.
    pub fn w(mut self, w: u8) -> Self {
        self.put = self.put.w(w);
        self
    }

    /// Sets in how many sites the read and the write must meet their quorums, as [`Get::sites`] and
    /// [`Write::sites`](crate::Write::sites) do.
    pub fn sites(mut self, sites: Sites) -> Self {
        self.get = self.get.sites(sites);
        self.put = self.put.sites(sites);
        self
    }

    /// Sets the media type of the new value, or with `None` no type.
    pub fn content_type(mut self, content_type: impl Into<Option<ContentType>>) -> Self {
        self.keeps_content_type = false;
        self.put = self.put.content_type(content_type);
        self
    }

    /// Lets the new value expire, as [`Put::ttl`](crate::Write::ttl) does.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.put = self.put.ttl(ttl);
        self
    }

    /// Lets the new value expire at this moment, as [`Put::expires_at`](crate::Write::expires_at) does.
    pub fn expires_at(mut self, moment: SystemTime) -> Self {
        self.put = self.put.expires_at(moment);
        self
    }

    /// Keeps the new value forever, even if the bucket has a ttl.
    pub fn never_expires(mut self) -> Self {
        self.put = self.put.never_expires();
        self
    }

    /// Sets the timeout of the whole update, with all its reads and writes, instead of the client's default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.scope.timeout = Some(timeout);
        self
    }

    async fn run(mut self) -> Result<Option<T>, E> {
        let _permit = self.scope.acquire_permit(0).await?;
        let limit = self.scope.client.effective_timeout(self.scope.timeout);
        let is_default = matches!(limit, OperationTimeout::Default(_));
        self.scope.client.outlasts_transfers |= is_default;
        self.get.scope = self.scope.clone();
        self.put.scope = self.scope.clone();
        let mut deadline = Instant::now() + limit.duration();
        let mut backoff = Backoff::new(self.scope.client.pool.next_rng_seed());
        loop {
            let began = Instant::now();
            let got = self.get.clone().timeout(time_until(deadline)).await?;
            if is_default && began.elapsed() > limit.duration() / 2 {
                // The link may be slow, and the default timeout excludes transfers.
                deadline = Instant::now() + limit.duration();
            }
            let unseen = self.get.unseen_values(got.context.as_ref());
            let (value, write) = self.decide(&got)?;
            let Some(write) = write else {
                unseen.mark_seen();
                return Ok(value);
            };
            drop(unseen);
            let mut write = write.context(&got.context).timeout(time_until(deadline));
            write.request.condition = Condition::IfUnchanged;
            let Err(error) = write.await else {
                return Ok(value);
            };
            // Retry a conflict only if there is time for a whole read and write. A write that the
            // deadline interrupts would report an unknown outcome instead of a definite conflict.
            let pause = backoff.next_delay();
            if error.code() != ErrorCode::Conflict
                || time_until(deadline) < pause + 2 * began.elapsed()
            {
                return Err(error.for_update().into());
            }
            sleep(pause).await;
        }
    }

    /// Runs the application's function. Returns the resulting value, and the write that it needs, if any.
    fn decide(&mut self, got: &Got) -> Result<(Option<T>, Option<Put>), E> {
        let decode = || self.format.decode(self.get.value_name(), &got.siblings);
        Ok(match (self.change)(decode()?)? {
            // The function has consumed the first copy of the value.
            Update::Keep => (decode()?, None),
            Update::Delete => {
                (None, (!got.siblings.is_empty()).then(|| self.put.clone().without_value()))
            }
            Update::Put(value) => {
                let encoded =
                    self.format.encode_update(self.get.value_name(), &value, &got.siblings)?;
                (Some(value), self.put_if_changed(encoded, &got.siblings))
            }
        })
    }

    const fn sets_expiry(&self) -> bool {
        self.put.request.ttl_ms.is_some() || self.put.request.expires_at_ms.is_some()
    }

    fn put_if_changed(&self, encoded: Bytes, siblings: &[Sibling]) -> Option<Put> {
        let sets_metadata = self.sets_expiry() || !self.keeps_content_type;
        if !sets_metadata && matches!(siblings, [only] if only.value == encoded) {
            return None;
        }
        // An existing value shows the mode of its bucket.
        let may_be_document = siblings.iter().all(Sibling::is_document);
        let enum_error =
            may_be_document.then(|| self.format.reject_enum_object(&encoded)).flatten();
        let put = self.put_inheriting_metadata(siblings).with_value(encoded);
        Some(put.rejected_in_documents(enum_error, &self.allows_enums))
    }

    /// Returns the write that replaces `siblings`, still without its value.
    fn put_inheriting_metadata(&self, siblings: &[Sibling]) -> Put {
        let mut put = self.put.clone();
        let Some(newest) = siblings.last() else {
            return put;
        };
        if self.keeps_content_type && newest.content_type.is_some() {
            put = put.content_type(newest.content_type.clone());
        }
        if self.sets_expiry() || self.format.json.is_some() && newest.is_document() {
            return put;
        }
        put.request.basis = Some(WriteBasis::CopiedExpiry);
        match latest_expiry(siblings) {
            Some(end) => put.expires_at(end),
            None => put.never_expires(),
        }
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl<'a, T: Send + 'static, E: From<Error> + 'a> IntoFuture for UpdateBuilder<'a, T, E> {
    type Output = Result<Option<T>, E>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl<T, E> fmt::Debug for UpdateBuilder<'_, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UpdateBuilder").field(&self.put).finish()
    }
}

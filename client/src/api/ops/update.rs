//! Reads a key, merges its siblings, and writes the result.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate_wire::{ErrorCode, WriteBasis};
use tokio::time::{Instant, sleep};

use super::{
    CommonOpFields,
    get::Get,
    write::{Put, Written},
};
use crate::{
    api::sibling::Sibling,
    error::{Error, Result},
    policy::retry::Backoff,
};

/// A read-modify-write of one key, from [`Bucket::update`](crate::Bucket::update). The result keeps the old
/// value's expiry and media type, unless new ones are set. With several siblings, it gets the latest expiry
/// and the newest sibling's type. A new key gets the bucket's TTL.
///
/// A TTL renewal between the read and the write is preserved. In a siblings bucket, however, a renewal can be
/// lost if it is still in progress or on the other side of a network partition. A document edit sets the
/// expiry as a patch does, so it applies the bucket's TTL if there is one.
#[derive(Clone, Debug)]
#[must_use = "nothing is updated until it is sent"]
pub struct Update<Merge> {
    scope: CommonOpFields,
    get: Get,
    put: Put,
    merge: Merge,
    keeps_content_type: bool,
    /// True for `edit_json`, which lets the node set a document's expiry instead of copying the old one.
    is_edit: bool,
}

impl<Merge: FnMut(&[Sibling]) -> Result<Bytes>> Update<Merge> {
    pub(crate) fn new(scope: CommonOpFields, key: &[u8], merge: Merge) -> Self {
        Self {
            get: Get::new(scope.clone(), key).into_internal_read(),
            put: Put::put(scope.clone(), key, Bytes::new()),
            scope,
            merge,
            keeps_content_type: true,
            is_edit: false,
        }
    }

    /// Sets the media type for the case that the old value has none.
    pub(crate) fn default_content_type(mut self, content_type: quorate_wire::ContentType) -> Self {
        self.put = self.put.content_type(content_type);
        self
    }

    pub(crate) const fn with_document_edit_mode(mut self) -> Self {
        self.is_edit = true;
        self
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
    pub fn sites(mut self, sites: quorate_wire::Sites) -> Self {
        self.get = self.get.sites(sites);
        self.put = self.put.sites(sites);
        self
    }

    /// Sets the media type of the new value, or with `None` no type.
    pub fn content_type(
        mut self,
        content_type: impl Into<Option<quorate_wire::ContentType>>,
    ) -> Self {
        self.keeps_content_type = false;
        self.put = self.put.content_type(content_type);
        self
    }

    /// Lets the new value expire, as [`Put::ttl`](crate::Write::ttl) does.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.put = self.put.ttl(ttl);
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

    /// Returns the write that replaces `siblings`, still without its value.
    fn put_inheriting_metadata(&self, siblings: &[Sibling]) -> Put {
        let mut put = self.put.clone();
        let Some(newest) = siblings.iter().max_by_key(|sibling| sibling.written_at) else {
            return put;
        };
        if self.keeps_content_type && newest.content_type.is_some() {
            put = put.content_type(newest.content_type.clone());
        }
        if put.request.ttl_ms.is_some() || self.is_edit && newest.is_document() {
            return put;
        }
        put.request.basis = Some(WriteBasis::CopiedExpiry);
        let latest = siblings
            .iter()
            .try_fold(UNIX_EPOCH, |latest, sibling| Some(latest.max(sibling.expires_at?)));
        match latest {
            Some(end) => put.expires_at(end),
            None => put.never_expires(),
        }
    }

    /// Updates the key.
    ///
    /// # Errors
    ///
    /// The errors of [a get](Get::send) and of [a put](crate::Write::send).
    /// [`Conflict`](ErrorCode::Conflict) means that concurrent writes defeated every attempt until
    /// the timeout. After [`UnknownOutcome`](ErrorCode::UnknownOutcome), read the key: another update
    /// might merge with the result of this one, and so apply its change twice.
    pub async fn send(mut self) -> Result<Written> {
        let _permit = self.scope.acquire_permit(0).await?;
        self.get.scope = self.scope.clone();
        self.put.scope = self.scope.clone();
        let client = &self.scope.client;
        let deadline = Instant::now() + client.timeout_or_default(self.scope.timeout);
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut backoff = Backoff::new(client.pool.next_rng_seed());
        loop {
            let began = Instant::now();
            let got = self.get.clone().timeout(left()).send().await?;
            let mut put = self.put_inheriting_metadata(&got.siblings);
            put.request.value = Some((self.merge)(&got.siblings)?);
            let checked = put.clone().if_match(&got.context);
            // With w = 1, checking `if_match` needs every replica, so reserve time for an unconditional
            // write.
            let divisor = if put.request.w == Some(1) { 2 } else { 1 };
            let mut result = checked.timeout(left() / divisor).send().await;
            let is_unchecked =
                matches!(&result, Err(error) if error.code() == ErrorCode::Unavailable);
            if is_unchecked && got.version.is_none() && left() > began.elapsed() {
                // Too few replicas are reachable to check `if_match`. Outside strong buckets that
                // check only makes siblings rarer, so write without it.
                result = put.context(&got.context).timeout(left()).send().await;
            }
            let is_conflict = matches!(&result, Err(error) if error.code() == ErrorCode::Conflict);
            // Retry a conflict only if there is time for a whole read and write. A write that the
            // deadline interrupts would report an unknown outcome instead of a definite conflict.
            let pause = backoff.next_delay();
            if !is_conflict || left() < pause + 2 * began.elapsed() {
                return result.map_err(Error::without_op_id);
            }
            sleep(pause).await;
        }
    }
}

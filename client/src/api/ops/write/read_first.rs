//! The reads that some writes need first: a delete for its context, and a typed put for unknown fields.

use std::sync::Arc;

use bytes::Bytes;
use quorate_wire::{Condition, ErrorCode, GetReply, UpdateKind, WriteBasis, WriteReply};
use tokio::time::{Instant, sleep};

use super::Write;
use crate::{
    api::{
        format::ValueName,
        ops::get::Get,
        sibling::document_of,
        unknown_fields::{Defaults, Loss, View},
    },
    contexts_and_ids::{Context, OpId},
    error::{Error, Result},
    policy::retry::Backoff,
};

impl<Kind> Write<Kind> {
    fn get(&self) -> Get {
        let mut get = Get::new(self.scope.clone(), &self.request.key);
        get.request.sort.clone_from(&self.request.sort);
        get.request.sites = self.request.sites;
        get
    }

    /// Reads the key before the write. The time that the read takes is deducted from an explicit timeout.
    pub(super) async fn read_before_write(&mut self) -> Result<GetReply> {
        let (get, began) = (self.get(), Instant::now());
        let reply = get.send_raw().await?;
        drop(get.unseen_values(reply.context.clone().map(Context::from_bytes).as_ref()));
        self.scope.deduct_time_since(began);
        Ok(reply)
    }

    /// Sends a delete. Unless the caller has chosen what it removes, it reads the key again after a conflict.
    pub(super) async fn send_delete(
        &mut self,
        mut has_session_context: bool,
    ) -> Result<(WriteReply, OpId)> {
        let deadline = Instant::now() + self.scope.client.timeout_or_default(self.scope.timeout);
        let mut backoff = Backoff::new(self.scope.client.pool.next_rng_seed());
        // With a context, even that of a missing key, the delete is not blind.
        self.request.blind &= self.request.context.is_none() && self.request.basis.is_none();
        loop {
            let began = Instant::now();
            if self.reads_first {
                self.read_context_before_delete().await?;
            }
            let sent = Instant::now();
            let result = self.send_request(self.request.clone()).await;
            let has_missed_value = self.reads_first
                && self.request.basis == Some(WriteBasis::MissingKey)
                && self.request.condition == Condition::None;
            let pause = backoff.next_delay();
            if !(has_missed_value || has_session_context && self.op_id.is_none())
                || !result.as_ref().is_err_and(|error| error.code() == ErrorCode::Conflict)
                || deadline < Instant::now() + pause + 2 * began.elapsed()
            {
                return result;
            }
            sleep(pause).await;
            self.scope.deduct_time_since(sent);
            (self.reads_first, has_session_context) = (true, false);
        }
    }

    async fn read_context_before_delete(&mut self) -> Result<()> {
        let read = self.read_before_write().await.map_err(Error::reword_read_error_for_delete)?;
        if read.version.is_some() {
            // A key in a strong bucket has a single value, so deleting it needs no causal context.
            (self.reads_first, self.request.context, self.request.basis) = (false, None, None);
            return Ok(());
        }
        if self.request.retry {
            return Err(Error::invalid_argument(
                "a delete with an operation id needs a context, because a retry could otherwise \
                 delete a newer value; nothing was applied. Read the key, and pass the same \
                 context to every attempt",
            ));
        }
        self.is_repeatable = false;
        // With a context, the fields of a racing update would remain as a fragment of the document.
        let is_document = document_of(&read.siblings).is_some();
        let fails = self.request.condition == Condition::IfExists && read.siblings.is_empty();
        self.request.blind = is_document;
        self.request.context = read.context.filter(|_| !is_document && !fails);
        self.request.basis =
            (!is_document && self.request.context.is_none()).then_some(WriteBasis::MissingKey);
        Ok(())
    }

    /// Adds to a typed value what its type does not show of the values that it replaces.
    pub(super) async fn keep_unknown_fields(&mut self, view: View) -> Result<()> {
        let value = self.request.value.clone().unwrap_or_default();
        let is_patch = self.request.update == UpdateKind::Patch;
        // Of the fields that it names, a patch replaces only arrays as a whole.
        if is_patch && !value.contains(&b'[') {
            return Ok(());
        }
        let (mut code, is_known) = (ErrorCode::InvalidArgument, self.replaced_values.is_some());
        let stored = match self.replaced_values.take() {
            Some(values) => Ok(values),
            None => {
                let read = match self.read_at_least_context().await {
                    // The write fails too, and its error is the one that the caller expects.
                    Err(error) if error.code() == ErrorCode::BadContext => return Ok(()),
                    read => read?,
                };
                let is_same = match self.request.if_version {
                    Some(version) => read.version == Some(version),
                    None => read.context == self.request.context,
                };
                if !is_same {
                    code = ErrorCode::Conflict;
                }
                present_values(view, read, is_same)
            }
        };
        let restored = stored.and_then(|stored| {
            if is_patch {
                view.check_patch(&stored, &value).map(|()| value.clone())
            } else {
                view.restore(&stored, &value, Defaults::Write).map(Bytes::from)
            }
        });
        let request = &self.request;
        let name =
            ValueName { bucket: &request.bucket, key: &request.key, sort: request.sort_key() };
        let restored = restored.map_err(|loss| name.loss_error(view, loss, code))?;
        // A repetition would read again, and might then send another value.
        self.is_repeatable &= is_known || restored == value;
        self.request.value = Some(restored);
        Ok(())
    }

    /// Returns the values that the write's context covers, or those that have replaced them.
    async fn read_at_least_context(&mut self) -> Result<GetReply> {
        let (mut get, began) = (self.get(), Instant::now());
        get.scope.session = None;
        get.request.session_contexts.extend(self.request.context.clone());
        // One replica that knows the context suffices, but strong buckets reject a quorum, and only they
        // have no `w`.
        get.request.r = self.request.w.map(|_| 1);
        let mut result = get.send_raw().await;
        if get.request.r.is_none()
            && result.as_ref().is_err_and(|error| error.code() == ErrorCode::Unavailable)
        {
            get.scope.deduct_time_since(began);
            result = get.r(1).send_raw().await.or(result);
        }
        self.scope.deduct_time_since(began);
        result
    }
}

/// Returns the values of a key. They stand in for those that the caller has read, unless they are the same.
fn present_values(view: View, read: GetReply, is_same: bool) -> Result<Arc<[Bytes]>, Loss> {
    // A changed document still has the fields that the caller's context covers.
    let document = document_of(&read.siblings).and_then(|document| document.value.as_ref());
    if !is_same && document.is_some_and(|document| !view.can_decode(document)) {
        return Err(Loss::Undecodable);
    }
    Ok(read.siblings.into_iter().filter_map(|version| version.value).collect())
}

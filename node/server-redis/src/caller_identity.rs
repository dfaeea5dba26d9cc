//! The origin of a Redis command: the user whose quotas it uses, and the connection that waits for it.

use std::sync::Arc;

use quorate_runtime::message::{Principal, Role};
use quorate_server::front_end::BytePool;
use quorate_wire::{ErrorBody, ErrorCode};
use tokio_util::sync::CancellationToken;

use super::reply_queue::PipelineProgress;

/// The user and the connection of a command.
#[derive(Clone, Debug)]
pub(super) struct RedisCaller {
    /// Empty until the client has authenticated.
    pub(super) user: String,
    /// The user's memory for the replies of scripts, transactions and `KEYS`.
    pub(super) reply_pool: Arc<BytePool>,
    pub(super) pipeline: Arc<PipelineProgress>,
    /// Cancelled when the client disconnects. Its short writes still run, as clients need not read replies.
    pub(super) disconnected: CancellationToken,
    /// Cancelled when no further command of the connection may run. This also cancels `disconnected`.
    pub(super) aborted: CancellationToken,
}

impl RedisCaller {
    /// Returns the caller for a new connection, which the node ends through `closing`.
    pub(super) fn new(
        reply_pool: Arc<BytePool>,
        pipeline: Arc<PipelineProgress>,
        closing: &CancellationToken,
    ) -> Self {
        let aborted = closing.child_token();
        Self {
            user: String::new(),
            reply_pool,
            pipeline,
            disconnected: aborted.child_token(),
            aborted,
        }
    }

    /// The principal for this caller's requests. It uses the user's quotas, but may write to any bucket: one
    /// request may combine the commands of several users, which their sessions have already authorized.
    pub(super) fn principal(&self) -> Principal {
        Principal::for_internal_request(&self.user, Role::Write)
    }
}

/// Returns the error for work that was stopped because its client has disconnected.
pub(super) fn client_gone_error() -> ErrorBody {
    ErrorBody::new(
        ErrorCode::Overloaded,
        "the connection was closed before the command ended; nothing was applied",
    )
}

//! `BLPOP`, `BRPOP`, `BZPOPMIN` and `BZPOPMAX`: pop; if all keys are empty, wait for a value, and try again.

use std::{
    future::pending,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_redis::{
    command::{BlockingPop, KeyCommand},
    command_plan::check_key_length,
    key_queue::error_reply,
    resp::{Reply, argv_memory_bytes},
};
use quorate_runtime::message::Role;
use quorate_server::front_end::count_and_build_overload_error;
use quorate_wire::{Limit, Name};
use tokio::{task::yield_now, time::sleep};

use super::{
    key_queues::Database,
    reply_queue::await_single_reply,
    session::{BLOCKING_POP_ARGS_BYTES_MAX, RedisSession},
};

/// The maximum number of keys of one blocking pop.
const KEYS_MAX: usize = 256;

/// Counts a client as blocked until it is dropped.
struct BlockedClientGuard<'a>(&'a AtomicUsize);

impl<'a> BlockedClientGuard<'a> {
    fn count_as_blocked(clients: &'a AtomicUsize) -> Self {
        clients.fetch_add(1, Ordering::Relaxed);
        Self(clients)
    }
}

impl Drop for BlockedClientGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RedisSession {
    /// Runs a blocking pop. `may_wait` is false inside a transaction, where the pop does not block.
    pub(super) async fn on_blocking_pop(
        &self,
        pop: BlockingPop,
        name: &str,
        args: &[Bytes],
        may_wait: bool,
    ) -> Result<Reply, Reply> {
        let (keys, wait) = BlockingPop::parse_args(args)?;
        if keys.len() > KEYS_MAX || argv_memory_bytes(args) > BLOCKING_POP_ARGS_BYTES_MAX {
            let most = BLOCKING_POP_ARGS_BYTES_MAX >> 10;
            let message = format!(
                "'{name}' takes at most {KEYS_MAX} keys and {most} KiB; nothing was applied"
            );
            return Err(Reply::error(&message));
        }
        keys.iter().try_for_each(|key| check_key_length(key))?;
        let database = self.selected_database().await?;
        database.kind.check_plain_value_bucket(name)?;
        // Watch for a disconnect from now on, because even the first attempt may be slow. Yielding lets the
        // connection notice a disconnect that has already happened.
        let _stall = may_wait.then(|| self.stalls.begin_blocked_operation());
        yield_now().await;
        for key in keys {
            self.check_command_may_continue()?;
            if let Some(reply) = self.try_pop(&database, pop, key, may_wait).await {
                return Ok(reply);
            }
        }
        if !may_wait {
            return Ok(Reply::NilArray);
        }
        let _blocked = BlockedClientGuard::count_as_blocked(&self.frontend.stats.blocked);
        self.wait_and_pop(&database, pop, keys, wait).await
    }

    /// Returns the popped element or an error, or `None` if the key is empty. With `may_wait`, pops nothing
    /// if the client has disconnected by the time the key is read.
    async fn try_pop(
        &self,
        database: &Database,
        pop: BlockingPop,
        key: &Bytes,
        may_wait: bool,
    ) -> Option<Reply> {
        let name = Name::from_key(key.clone());
        let take = pop.non_blocking_pop(key.clone());
        let disconnected = self.caller.disconnected.clone();
        let closing = self.closing.clone();
        let step = KeyCommand::from_closure(true, key.len(), move |entry, env| {
            if may_wait && (disconnected.is_cancelled() || closing.is_cancelled()) {
                return Reply::NilArray;
            }
            take.run(entry, env)
        });
        let reply = await_single_reply(self.frontend.key_queues.submit_key_commands(
            &self.caller,
            database,
            name,
            vec![step],
            None,
        ))
        .await;
        (reply != Reply::NilArray).then_some(reply)
    }

    async fn wait_and_pop(
        &self,
        database: &Database,
        pop: BlockingPop,
        keys: &[Bytes],
        wait: Option<Duration>,
    ) -> Result<Reply, Reply> {
        let frontend = &*self.frontend;
        let mut waiters = FuturesUnordered::new();
        for key in keys {
            let too_many = || {
                error_reply(&count_and_build_overload_error(Limit::Waiters, &frontend.host.metrics))
            };
            let waiter = frontend
                .wait_queues
                .enqueue_waiter(&self.caller.user, &database.bucket, key, pop.is_zset())
                .ok_or_else(too_many)?;
            waiters.push(waiter.wait_until_poppable(
                &frontend.key_queues,
                &self.caller,
                &frontend.readiness,
                false,
            ));
        }
        let mut timed_out = pin!(async {
            match wait {
                Some(wait) => sleep(wait).await,
                None => pending().await,
            }
        });
        let mut access_changes = frontend.host.access_changed.subscribe();
        loop {
            self.check_database_access(self.client.database, Role::Write)?;
            // Only the waiting is ever cancelled. A cancelled pop would lose its element.
            let waiter = tokio::select! {
                biased;
                _ = self.closing.run_until_cancelled(self.caller.disconnected.cancelled()) => {
                    let message = "UNBLOCKED the connection is closing; nothing was popped";
                    return Err(Reply::Error(message.to_owned()));
                }
                Ok(()) = access_changes.changed() => continue,
                () = &mut timed_out => return Ok(Reply::NilArray),
                Some(waiter) = waiters.next() => waiter?,
            };
            let has_wrong_type = match self.try_pop(database, pop, waiter.key(), true).await {
                // As in Redis, a value of another type does not end the waiting.
                Some(Reply::Error(error)) if error.starts_with("WRONGTYPE") => true,
                Some(reply) => return Ok(reply),
                None => false,
            };
            waiters.push(waiter.wait_until_poppable(
                &frontend.key_queues,
                &self.caller,
                &frontend.readiness,
                has_wrong_type,
            ));
        }
    }
}

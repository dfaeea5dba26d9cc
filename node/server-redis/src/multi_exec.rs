//! `MULTI`, `DISCARD`, `WATCH` and `EXEC`.

use std::mem::take;

use bytes::Bytes;
use quorate_redis::{
    command::{BlockingPop, CommandHandler, CommandSpec, KeyCommand},
    command_plan::check_key_length,
    resp::Reply,
};
use quorate_server::front_end::ByteLease;
use quorate_wire::Name;

use super::{
    authorization::required_database_role,
    dispatch::TransactionContext,
    reply_queue::{PendingReply, await_replies},
    session::RedisSession,
    transaction::{
        QueuedCommand, Transaction, WatchState, cross_key_atomicity_error, forbidden_in_multi_error,
    },
};

/// True for a cluster error, which stops the rest of a batch. As in Redis, a batch continues after the error
/// of a single command, such as `WRONGTYPE`.
fn is_cluster_error(reply: &Reply) -> bool {
    let kinds = ["UNKNOWN", "CLUSTERDOWN", "TRYAGAIN", "LOADING"];
    matches!(reply, Reply::Error(error) if kinds.iter().any(|kind| error.starts_with(kind)))
}

impl RedisSession {
    pub(super) fn on_multi(&mut self) -> Result<Reply, Reply> {
        if self.transaction.is_some() {
            return Err(Reply::error("MULTI calls can not be nested"));
        }
        self.transaction = Some(Transaction::default());
        Ok(Reply::OK)
    }

    pub(super) fn on_discard(&mut self) -> Result<Reply, Reply> {
        if self.transaction.take().is_none() {
            return Err(Reply::error("DISCARD without MULTI"));
        }
        self.watch = WatchState::Unwatched;
        Ok(Reply::OK)
    }

    pub(super) async fn on_watch(&mut self, keys: &[Bytes]) -> Result<Reply, Reply> {
        if self.transaction.is_some() {
            return Err(Reply::error("WATCH inside MULTI is not allowed"));
        }
        let before = std::mem::replace(&mut self.watch, WatchState::Failed);
        check_key_length(&keys[0])?;
        let database = self.client.database;
        // Copy the key, because a slice would keep the whole command's buffer alive.
        let key = Bytes::copy_from_slice(&keys[0]);
        let this = (&database, &key);
        let is_other =
            matches!(&before, WatchState::Key { database, key, .. } if (database, key) != this);
        if is_other || keys.iter().any(|other| *other != key) {
            return Err(cross_key_atomicity_error("so WATCH accepts only one key"));
        }
        self.watch = match before {
            WatchState::Key { .. } | WatchState::Failed => before,
            WatchState::Unwatched => {
                let bucket = self.selected_database().await?;
                bucket.kind.check_plain_value_bucket("watch")?;
                let bucket_id = self.frontend.key_queues.bucket_id(&self.caller, &bucket).await?;
                let version = self.read_key(&bucket, key.clone()).await?.version;
                let version =
                    version.ok_or_else(|| Reply::error("WATCH needs a bucket in strong mode"))?;
                WatchState::Key { database, key, version, bucket_id }
            }
        };
        Ok(Reply::OK)
    }

    pub(super) async fn on_exec(&mut self) -> Result<PendingReply, Reply> {
        let transaction = self.transaction.take();
        let transaction = transaction.ok_or_else(|| Reply::error("EXEC without MULTI"))?;
        let aborted =
            |why: &str| Reply::Error(format!("EXECABORT Transaction discarded because {why}."));
        let (watched, version) = match take(&mut self.watch) {
            _ if transaction.is_aborted => return Err(aborted("of previous errors")),
            WatchState::Failed => return Err(aborted("its WATCH failed")),
            WatchState::Key { database, .. } if database != self.client.database => {
                return Err(cross_key_atomicity_error("and WATCH was in another database"));
            }
            WatchState::Key { key, version, bucket_id, .. } => {
                let database = self.selected_database().await?;
                if self.frontend.key_queues.bucket_id(&self.caller, &database).await? != bucket_id {
                    return Ok(PendingReply::Ready(Reply::NilArray));
                }
                (Some(key), Some(version))
            }
            WatchState::Unwatched => (None, None),
        };
        let Transaction { queued, key, is_multi_key, .. } = transaction;
        // The grant may have been narrowed since the commands were queued.
        for QueuedCommand { command, argv, .. } in &queued {
            self.authorize_command(command, argv)?;
            self.database_role = self.database_role.max(required_database_role(command, argv));
        }
        let Some(key) = key.or(watched).filter(|_| !is_multi_key) else {
            return self.run_non_atomic_batch(queued).await;
        };
        let database = self.selected_database().await?;
        database.kind.check_plain_value_bucket("multi")?;
        check_key_length(&key)?;
        let steps = self.to_key_commands(&queued).await;
        let receiver = self.frontend.key_queues.submit_key_commands(
            &self.caller,
            &database,
            Name::from_key(key),
            steps,
            version,
        );
        if queued.iter().all(|one| one.key.is_some()) {
            return Ok(PendingReply::Transaction(receiver));
        }
        let (key_replies, lease) = await_replies(receiver).await;
        let (Some(key_replies), Some(mut lease)) = (key_replies?, lease) else {
            return Ok(PendingReply::Ready(Reply::NilArray));
        };
        // Keyless commands such as `PUBLISH` run after the write, so that subscribers can read its result.
        let mut key_replies = key_replies.into_iter();
        let mut all = Vec::new();
        let mut bytes_left = self.frontend.reply_bytes_max();
        for one in queued {
            all.push(match one.key {
                Some(_) => key_replies.next().unwrap_or(Reply::Nil),
                None => self.dispatch_queued_command(one, &mut bytes_left, &mut lease).await,
            });
        }
        Ok(PendingReply::Leased(Reply::Array(all), lease))
    }

    /// Runs the commands sequentially. Consecutive commands on the same key still run atomically.
    async fn run_non_atomic_batch(
        &mut self,
        queued: Vec<QueuedCommand>,
    ) -> Result<PendingReply, Reply> {
        if queued.iter().any(|one| one.key.is_some()) {
            self.selected_database().await?.kind.check_plain_value_bucket("multi")?;
        }
        let count = queued.len();
        let mut remaining = queued.into_iter().peekable();
        let mut all = Vec::new();
        let mut bytes_left = self.frontend.reply_bytes_max();
        let mut lease = self.charge_response_memory(0);
        while let Some(first) = remaining.next() {
            let before = all.len();
            if let Some(key) = first.key.clone() {
                let mut group = vec![first];
                while let Some(next) = remaining.next_if(|next| next.key.as_ref() == Some(&key)) {
                    group.push(next);
                }
                let done = self.run_same_key_group(key, &group, bytes_left, &lease).await;
                all.extend(done.unwrap_or_else(|error| vec![error; group.len()]));
                let bytes = all[before..].iter().map(Reply::memory_bytes).sum();
                lease.grow_without_waiting(bytes);
                bytes_left = bytes_left.saturating_sub(bytes);
            } else {
                all.push(self.dispatch_queued_command(first, &mut bytes_left, &mut lease).await);
            }
            if all[before..].iter().any(is_cluster_error) {
                break;
            }
        }
        all.resize(count, Reply::error("not run, because an earlier command of the batch failed"));
        Ok(PendingReply::Leased(Reply::Array(all), lease))
    }

    async fn run_same_key_group(
        &self,
        key: Bytes,
        group: &[QueuedCommand],
        bytes_left: usize,
        lease: &ByteLease,
    ) -> Result<Vec<Reply>, Reply> {
        self.check_batch_may_continue(bytes_left, lease).await?;
        check_key_length(&key)?;
        let database = self.selected_database().await?;
        let steps = self.to_key_commands(group).await;
        let receiver = self.frontend.key_queues.submit_key_commands(
            &self.caller,
            &database,
            Name::from_key(key),
            steps,
            None,
        );
        Ok(await_replies(receiver).await.0?.unwrap_or_default())
    }

    /// Runs a keyless or multi-key command. Charges its reply to `lease`, and deducts it from `bytes_left`.
    async fn dispatch_queued_command(
        &mut self,
        QueuedCommand { command, argv, .. }: QueuedCommand,
        bytes_left: &mut usize,
        lease: &mut ByteLease,
    ) -> Reply {
        let begun = match self.check_batch_may_continue(*bytes_left, lease).await {
            Ok(()) => self.dispatch(command, &argv, TransactionContext::InTransaction).await,
            Err(error) => Err(error),
        };
        let mut pending = begun.unwrap_or_else(PendingReply::Ready);
        self.reject_reply_without_memory(command, &mut pending);
        let (reply, _) = pending.await_reply().await;
        lease.grow_without_waiting(reply.memory_bytes());
        *bytes_left = bytes_left.saturating_sub(reply.memory_bytes());
        reply
    }

    async fn check_batch_may_continue(
        &self,
        bytes_left: usize,
        lease: &ByteLease,
    ) -> Result<(), Reply> {
        if bytes_left == 0 {
            return Err(Reply::error(
                "not run, because the earlier replies of the transaction are too large",
            ));
        }
        self.frontend.await_reply_memory(&self.caller, lease).await?;
        self.check_command_may_continue()
    }

    /// Converts the commands that have a key to steps. An invalid one becomes a step that returns its error.
    async fn to_key_commands(&self, queued: &[QueuedCommand]) -> Vec<KeyCommand> {
        let mut steps = Vec::with_capacity(queued.len());
        for QueuedCommand { command, argv, .. } in queued.iter().filter(|one| one.key.is_some()) {
            let step = self.to_key_command(command, &argv[1..]).await;
            let failing =
                |error: Reply| KeyCommand::from_closure(false, 0, move |_, _| error.clone());
            steps.push(step.unwrap_or_else(failing));
        }
        steps
    }

    async fn to_key_command(
        &self,
        command: &CommandSpec,
        args: &[Bytes],
    ) -> Result<KeyCommand, Reply> {
        if let CommandHandler::Pop(pop) = command.handler {
            BlockingPop::parse_args(args).map(|_| pop.non_blocking_pop(args[0].clone()))
        } else if let CommandHandler::Script(source) = command.handler {
            let (_, step) = self.prepare_script(command, source, args).await?;
            Ok(step)
        } else {
            command.to_key_command(&args[1..]).ok_or_else(|| forbidden_in_multi_error(command))
        }
    }
}

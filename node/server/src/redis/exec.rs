//! `MULTI`, `DISCARD`, `WATCH` and `EXEC`.

use std::mem::take;

use bytes::Bytes;
use quorate_redis::{
    command::{BlockingPop, CommandSpec, Handler, KeyCommand},
    plan::check_key,
    resp::Reply,
};
use quorate_wire::Name;

use super::{
    dispatch::Nesting,
    keys::Database,
    outbox::{PendingReply, await_replies},
    rights::required_database_role,
    session::RedisSession,
    transaction::{Queued, Transaction, Watch, multi_key_error, not_in_multi_error},
};
use crate::memory::pool::ByteLease;

/// True for an error of the cluster, after which the rest of a batch must not run. Redis goes on after the
/// error of a single command, such as `WRONGTYPE`.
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
        self.watch = Watch::Nothing;
        Ok(Reply::OK)
    }

    pub(super) async fn on_watch(&mut self, keys: &[Bytes]) -> Result<Reply, Reply> {
        if self.transaction.is_some() {
            return Err(Reply::error("WATCH inside MULTI is not allowed"));
        }
        let before = std::mem::replace(&mut self.watch, Watch::Failed);
        check_key(&keys[0])?;
        let database = self.client.database;
        // A slice would keep the memory of its whole command.
        let key = Bytes::copy_from_slice(&keys[0]);
        let this = (&database, &key);
        let is_other =
            matches!(&before, Watch::Key { database, key, .. } if (database, key) != this);
        if is_other || keys.iter().any(|other| *other != key) {
            return Err(multi_key_error("so WATCH accepts only one key"));
        }
        self.watch = match before {
            Watch::Key { .. } | Watch::Failed => before,
            Watch::Nothing => {
                let bucket = self.selected_database().await?;
                bucket.kind.check_plain("watch")?;
                let bucket_id = self.frontend.keys.bucket_id(&self.caller, &bucket).await?;
                let version = self.read_key(&bucket, key.clone()).await?.version;
                let version =
                    version.ok_or_else(|| Reply::error("WATCH needs a bucket in strong mode"))?;
                Watch::Key {
                    database,
                    key,
                    version,
                    bucket_id,
                }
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
            _ if transaction.is_broken => return Err(aborted("of previous errors")),
            Watch::Failed => return Err(aborted("its WATCH failed")),
            Watch::Key { database, .. } if database != self.client.database => {
                return Err(multi_key_error("and WATCH was in another database"));
            }
            Watch::Key {
                key,
                version,
                bucket_id,
                ..
            } => {
                let database = self.selected_database().await?;
                if self
                    .frontend
                    .keys
                    .bucket_id(&self.caller, &database)
                    .await?
                    != bucket_id
                {
                    return Ok(PendingReply::Ready(Reply::NilArray));
                }
                (Some(key), Some(version))
            }
            Watch::Nothing => (None, None),
        };
        let Transaction {
            queued,
            key,
            is_batch,
            ..
        } = transaction;
        // The grant may have been narrowed since the commands were queued.
        for Queued { command, words, .. } in &queued {
            self.authorize_command(command, words)?;
            self.database_role = self
                .database_role
                .max(required_database_role(command, words));
        }
        let Some(key) = key.or(watched).filter(|_| !is_batch) else {
            return self.run_batch(queued).await;
        };
        let database = self.selected_database().await?;
        database.kind.check_plain("multi")?;
        check_key(&key)?;
        let steps = self.to_key_commands(&database, &queued).await;
        let receiver =
            self.frontend
                .keys
                .submit(&self.caller, &database, Name::plain(key), steps, version);
        if queued.iter().all(|one| one.key.is_some()) {
            return Ok(PendingReply::All(receiver));
        }
        let (stepped, held) = await_replies(receiver).await;
        let (Some(stepped), Some(mut held)) = (stepped?, held) else {
            return Ok(PendingReply::Ready(Reply::NilArray));
        };
        // The commands without a key follow the step, so a subscriber finds what it has written.
        let mut stepped = stepped.into_iter();
        let mut all = Vec::new();
        let mut room = self.frontend.reply_bytes_max();
        for one in queued {
            all.push(match one.key {
                Some(_) => stepped.next().unwrap_or(Reply::Nil),
                None => self.run_ungrouped_command(one, &mut room, &mut held).await,
            });
        }
        Ok(PendingReply::Held(Reply::Array(all), held))
    }

    /// Runs the commands one after the other. Neighbours with the same key are still one atomic step.
    async fn run_batch(&mut self, queued: Vec<Queued>) -> Result<PendingReply, Reply> {
        if queued.iter().any(|one| one.key.is_some()) {
            self.selected_database().await?.kind.check_plain("multi")?;
        }
        let count = queued.len();
        let mut left = queued.into_iter().peekable();
        let mut all = Vec::new();
        let mut room = self.frontend.reply_bytes_max();
        let mut held = self
            .frontend
            .host
            .buffers
            .answers
            .of(&self.caller.user)
            .charge(0);
        while let Some(first) = left.next() {
            let before = all.len();
            if let Some(key) = first.key.clone() {
                let mut group = vec![first];
                while let Some(next) = left.next_if(|next| next.key.as_ref() == Some(&key)) {
                    group.push(next);
                }
                let done = self.run_same_key_group(key, &group, room, &held).await;
                all.extend(done.unwrap_or_else(|error| vec![error; group.len()]));
                let bytes = all[before..].iter().map(Reply::bytes).sum();
                held.grow(bytes);
                room = room.saturating_sub(bytes);
            } else {
                all.push(
                    self.run_ungrouped_command(first, &mut room, &mut held)
                        .await,
                );
            }
            if all[before..].iter().any(is_cluster_error) {
                break;
            }
        }
        all.resize(
            count,
            Reply::error("not run, because an earlier command of the batch failed"),
        );
        Ok(PendingReply::Held(Reply::Array(all), held))
    }

    async fn run_same_key_group(
        &self,
        key: Bytes,
        group: &[Queued],
        room: usize,
        held: &ByteLease,
    ) -> Result<Vec<Reply>, Reply> {
        self.check_batch_may_continue(room, held).await?;
        check_key(&key)?;
        let database = self.selected_database().await?;
        let steps = self.to_key_commands(&database, group).await;
        let receiver =
            self.frontend
                .keys
                .submit(&self.caller, &database, Name::plain(key), steps, None);
        Ok(await_replies(receiver).await.0?.unwrap_or_default())
    }

    /// Runs a command that is no step on one key, and moves the size of its reply from `room` to `held`.
    async fn run_ungrouped_command(
        &mut self,
        Queued { command, words, .. }: Queued,
        room: &mut usize,
        held: &mut ByteLease,
    ) -> Reply {
        let begun = match self.check_batch_may_continue(*room, held).await {
            Ok(()) => self.dispatch(command, &words, Nesting::InTransaction).await,
            Err(error) => Err(error),
        };
        let (reply, _) = begun
            .unwrap_or_else(PendingReply::Ready)
            .await_reply()
            .await;
        held.grow(reply.bytes());
        *room = room.saturating_sub(reply.bytes());
        reply
    }

    async fn check_batch_may_continue(&self, room: usize, held: &ByteLease) -> Result<(), Reply> {
        if room == 0 {
            return Err(Reply::error(
                "not run, because the earlier replies of the transaction are too large",
            ));
        }
        self.frontend.await_reply_memory(&self.caller, held).await?;
        self.check_may_continue()
    }

    /// Returns the steps of the commands that have a key. A command with a bad argument replies its error.
    async fn to_key_commands(&self, database: &Database, queued: &[Queued]) -> Vec<KeyCommand> {
        let mut steps = Vec::with_capacity(queued.len());
        for Queued { command, words, .. } in queued.iter().filter(|one| one.key.is_some()) {
            let step = self.to_key_command(database, command, &words[1..]).await;
            let failing = |error: Reply| KeyCommand::custom(false, 0, move |_, _| error.clone());
            steps.push(step.unwrap_or_else(failing));
        }
        steps
    }

    async fn to_key_command(
        &self,
        database: &Database,
        command: &CommandSpec,
        rest: &[Bytes],
    ) -> Result<KeyCommand, Reply> {
        database.check_expiry(command)?;
        if let Handler::Pop(pop) = command.handler {
            BlockingPop::arguments(rest).map(|_| pop.attempt(rest[0].clone()))
        } else if let Handler::Script(source) = command.handler {
            let (_, step) = self.prepare_script(command, source, rest).await?;
            Ok(step)
        } else {
            command
                .step(&rest[1..])
                .ok_or_else(|| not_in_multi_error(command))
        }
    }
}

//! Calls the handler that the table of commands names. The session has checked the command before.
//!
//! Every write goes through the queue of its key. Only reads of what a queue does not keep ask the node
//! directly: versions, siblings, and ranges of keys.

use bytes::Bytes;
use quorate_core::message::Role;
use quorate_redis::{
    command::{CommandSpec, Handler, Joined, ScriptSource, ServerCommand, join},
    plan::{Plan, check_key},
    resp::Reply,
};
use quorate_wire::Name;

use super::{
    about, command_info,
    info::info,
    outbox::{Disconnect, PendingReply},
    pubsub::Subscriber,
    session::RedisSession,
    slowlog, topology,
    transaction::{Watch, cross_key_error, not_in_multi_error},
};

/// Where a command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Nesting {
    TopLevel,
    /// Within `EXEC`, where no command may block.
    InTransaction,
}

impl RedisSession {
    /// Starts a command that the client has sent outside a transaction, or that is not queued in one.
    pub(super) async fn start_command(
        &mut self,
        command: &CommandSpec,
        words: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        if let Handler::Exec = command.handler {
            return Box::pin(self.on_exec()).await;
        }
        self.dispatch(command, words, Nesting::TopLevel).await
    }

    /// Starts a command. One that needs several requests has finished when this returns.
    pub(super) async fn dispatch(
        &mut self,
        command: &CommandSpec,
        words: &[Bytes],
        nesting: Nesting,
    ) -> Result<PendingReply, Reply> {
        let rest = &words[1..];
        // The rarer handlers are boxed, so that an idle connection does not hold the state of each.
        let reply = match command.handler {
            Handler::Key(..) => return self.on_key_command(command, words).await,
            Handler::Script(source) => return Box::pin(self.on_eval(command, source, rest)).await,
            Handler::Pop(pop) => {
                let may_wait = nesting == Nesting::TopLevel;
                Box::pin(self.on_blocking_pop(pop, command.name, rest, may_wait)).await
            }
            Handler::Keyspace(command) => Box::pin(self.on_keyspace(command, rest)).await,
            Handler::Server(command) => Box::pin(self.on_server_command(command, rest)).await,
            Handler::CrossKey => Err(cross_key_error(command)),
            // At the top level, the callers have handled these.
            Handler::Exec | Handler::Subscription(_) => Err(not_in_multi_error(command)),
        };
        reply.map(PendingReply::Ready)
    }

    async fn on_key_command(
        &mut self,
        command: &CommandSpec,
        words: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        let database = self.selected_database().await?;
        database.check_expiry(command)?;
        let reply = match database.kind.plan(command, words)? {
            Plan::Steps(mut steps, joined) if steps.len() == 1 => {
                let (name, step) = steps.next().expect("there is one step");
                let receiver =
                    self.frontend
                        .keys
                        .submit(&self.caller, &database, name, vec![step], None);
                return Ok(PendingReply::One(receiver, joined));
            }
            Plan::Steps(steps, joined) => {
                let replies = self.run_steps(&database, steps).await;
                join(replies, joined.unwrap_or(Joined::Array), command.writes())
            }
            Plan::Ranges => {
                self.drain_pipeline()
                    .await
                    .map_err(|Disconnect| Reply::error("the connection is closing"))?;
                Box::pin(self.run_on_collections(&database, command, &words[1..])).await?
            }
        };
        Ok(PendingReply::Ready(reply))
    }

    async fn on_eval(
        &self,
        command: &CommandSpec,
        source: ScriptSource,
        rest: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        let keys = &self.frontend.keys;
        let (key, step) = self.prepare_script(command, source, rest).await?;
        let Some(key) = key else {
            let (reply, held) = keys.run_keyless(&self.caller, step).await?;
            return Ok(PendingReply::Held(reply, held));
        };
        check_key(&key)?;
        let database = self.selected_database().await?;
        database.kind.check_plain(command.name)?;
        let receiver = keys.submit(&self.caller, &database, Name::plain(key), vec![step], None);
        Ok(PendingReply::One(receiver, None))
    }

    async fn on_server_command(
        &mut self,
        command: ServerCommand,
        rest: &[Bytes],
    ) -> Result<Reply, Reply> {
        let frontend = &self.frontend;
        let user = &self.caller.user;
        match command {
            ServerCommand::Auth => self.authenticate(rest),
            ServerCommand::Client => about::on_client(&mut self.client, rest),
            ServerCommand::Cluster => topology::on_cluster(frontend, rest),
            ServerCommand::Command => command_info::on_command(rest),
            ServerCommand::Config => about::on_config(rest),
            ServerCommand::Discard => self.on_discard(),
            ServerCommand::Echo => Ok(Reply::Bulk(rest[0].clone())),
            ServerCommand::Function => about::on_function(rest),
            ServerCommand::Hello => self.on_hello(rest),
            ServerCommand::Info => Ok(Reply::text(info(frontend, rest))),
            ServerCommand::Memory => self.on_memory_usage(rest).await,
            ServerCommand::Multi => self.on_multi(),
            ServerCommand::Object => self.on_object(rest).await,
            ServerCommand::Ping => self.on_ping(rest),
            ServerCommand::Publish(topic) => {
                self.check_ready()?;
                frontend
                    .channels
                    .publish(&frontend.host, user, topic, rest)
                    .await
            }
            ServerCommand::PubSub => self.describe_channels(rest).await,
            ServerCommand::Quit | ServerCommand::Routing => Ok(Reply::OK),
            ServerCommand::QuorateGet => self.get_siblings(&rest[0]).await,
            ServerCommand::QuoratePut => self.causal_put(rest).await,
            ServerCommand::Reset => Ok(self.reset()),
            ServerCommand::Role => Ok(topology::on_role()),
            ServerCommand::Script => {
                let role = self.principal()?.role;
                frontend
                    .scripts()?
                    .on_script(&frontend.keys, user, role, rest)
                    .await
            }
            ServerCommand::Select => self.on_select(&rest[0]),
            ServerCommand::Sentinel => topology::on_sentinel(frontend, rest),
            ServerCommand::SlowLog => slowlog::on_slowlog(frontend, self.principal()?, rest).await,
            ServerCommand::Time => about::on_time(frontend),
            ServerCommand::Unwatch => {
                self.watch = Watch::Nothing;
                Ok(Reply::OK)
            }
            ServerCommand::Wait => topology::on_wait(frontend, self.client.database, rest),
            ServerCommand::Watch => self.on_watch(rest).await,
        }
    }

    fn on_ping(&self, rest: &[Bytes]) -> Result<Reply, Reply> {
        if self.client.version == 2 && self.subscriber.is_subscribed() {
            return Subscriber::pong(rest);
        }
        let is_granted = self
            .check_database_access(self.client.database, Role::Read)
            .is_ok();
        about::on_ping(
            &self.frontend,
            is_granted.then_some(self.client.database),
            rest,
        )
    }
}

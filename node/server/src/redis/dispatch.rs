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
    topology,
    transaction::{Watch, cross_key, not_in_transaction},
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
    pub(super) async fn start(
        &mut self,
        command: &CommandSpec,
        words: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        if let Handler::Exec = command.handler {
            return Box::pin(self.execute()).await;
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
            Handler::Key(..) => return self.on_keys(command, words).await,
            Handler::Script(source) => return Box::pin(self.eval(command, source, rest)).await,
            Handler::Pop(pop) => {
                let may_wait = nesting == Nesting::TopLevel;
                Box::pin(self.pop(pop, command.name, rest, may_wait)).await
            }
            Handler::Keyspace(command) => Box::pin(self.on_keyspace(command, rest)).await,
            Handler::Server(command) => Box::pin(self.on_server(command, rest)).await,
            Handler::CrossKey => Err(cross_key(command)),
            // At the top level, the callers have handled these.
            Handler::Exec | Handler::Subscription(_) => Err(not_in_transaction(command)),
        };
        reply.map(PendingReply::Ready)
    }

    async fn on_keys(
        &mut self,
        command: &CommandSpec,
        words: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        let database = self.database().await?;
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
                let replies = self.run(&database, steps).await;
                join(replies, joined.unwrap_or(Joined::Array), command.writes())
            }
            Plan::Ranges => {
                self.drain_pipeline()
                    .await
                    .map_err(|Disconnect| Reply::error("the connection closes"))?;
                Box::pin(self.ranges(&database, command, &words[1..])).await?
            }
        };
        Ok(PendingReply::Ready(reply))
    }

    async fn eval(
        &self,
        command: &CommandSpec,
        source: ScriptSource,
        rest: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        let keys = &self.frontend.keys;
        let (key, step) = self.script(command, source, rest).await?;
        let Some(key) = key else {
            let (reply, held) = keys.run_keyless(&self.caller, step).await?;
            return Ok(PendingReply::Held(reply, held));
        };
        check_key(&key)?;
        let database = self.database().await?;
        database.kind.check_plain(command.name)?;
        let receiver = keys.submit(&self.caller, &database, Name::plain(key), vec![step], None);
        Ok(PendingReply::One(receiver, None))
    }

    async fn on_server(&mut self, command: ServerCommand, rest: &[Bytes]) -> Result<Reply, Reply> {
        let frontend = &self.frontend;
        let user = &self.caller.user;
        match command {
            ServerCommand::Auth => self.authenticate(rest),
            ServerCommand::Client => about::client(&mut self.client, rest),
            ServerCommand::Cluster => topology::cluster(frontend, rest),
            ServerCommand::Command => command_info::answer(rest),
            ServerCommand::Config => about::config(rest),
            ServerCommand::Discard => self.discard(),
            ServerCommand::Echo => Ok(Reply::Bulk(rest[0].clone())),
            ServerCommand::Function => about::function(rest),
            ServerCommand::Hello => self.hello(rest),
            ServerCommand::Info => Ok(Reply::text(info(frontend, rest))),
            ServerCommand::Memory => self.memory(rest).await,
            ServerCommand::Multi => self.multi(),
            ServerCommand::Object => self.object(rest).await,
            ServerCommand::Ping => self.ping(rest),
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
            ServerCommand::Role => Ok(topology::role()),
            ServerCommand::Script => {
                let role = self.principal()?.role;
                frontend
                    .scripts()?
                    .answer(&frontend.keys, user, role, rest)
                    .await
            }
            ServerCommand::Select => self.select(&rest[0]),
            ServerCommand::Sentinel => topology::sentinel(frontend, rest),
            ServerCommand::Time => about::time(frontend),
            ServerCommand::Unwatch => {
                self.watch = Watch::Nothing;
                Ok(Reply::OK)
            }
            ServerCommand::Wait => topology::wait(frontend, self.client.database, rest),
            ServerCommand::Watch => self.watch(rest).await,
        }
    }

    fn ping(&self, rest: &[Bytes]) -> Result<Reply, Reply> {
        if self.client.version == 2 && self.subscriber.is_subscribed() {
            return Subscriber::pong(rest);
        }
        let is_granted = self
            .check_database(self.client.database, Role::Read)
            .is_ok();
        about::ping(
            &self.frontend,
            is_granted.then_some(self.client.database),
            rest,
        )
    }
}

//! Dispatches a command, which the session has already checked, to its handler from the command table.
//!
//! Every write goes through its key's queue. Only reads of data that a queue does not keep go directly to the
//! node: versions, siblings, and ranges of keys.

use bytes::Bytes;
use quorate_redis::{
    command::{
        CommandHandler, CommandSpec, ReplyCombiner, ScriptSource, ServerCommand, combine_replies,
    },
    command_plan::{CommandPlan, check_key_length},
    resp::Reply,
};
use quorate_runtime::message::Role;
use quorate_wire::Name;

use super::{
    cluster_emulation, command_info,
    info::info,
    pubsub::Subscriber,
    reply_queue::{Disconnect, PendingReply},
    server_commands,
    session::RedisSession,
    slowlog,
    transaction::{WatchState, cross_key_command_error, forbidden_in_multi_error},
};

/// Where a command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TransactionContext {
    TopLevel,
    /// Within `EXEC`, where no command may block.
    InTransaction,
}

impl RedisSession {
    /// Starts a command that the client has sent outside a transaction, or that is not queued in one.
    pub(super) async fn start_command(
        &mut self,
        command: &CommandSpec,
        argv: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        if let CommandHandler::Exec = command.handler {
            return Box::pin(self.on_exec()).await;
        }
        self.dispatch(command, argv, TransactionContext::TopLevel).await
    }

    /// Starts a command. One that needs several requests has finished when this returns.
    pub(super) async fn dispatch(
        &mut self,
        command: &CommandSpec,
        argv: &[Bytes],
        nesting: TransactionContext,
    ) -> Result<PendingReply, Reply> {
        let arguments = &argv[1..];
        // Box the rarer handlers, so that their futures do not inflate every idle connection.
        let reply = match command.handler {
            CommandHandler::Key(..) => return self.on_key_command(command, argv).await,
            CommandHandler::Script(source) => {
                return Box::pin(self.on_eval(command, source, arguments)).await;
            }
            CommandHandler::Pop(pop) => {
                let may_wait = nesting == TransactionContext::TopLevel;
                Box::pin(self.on_blocking_pop(pop, command.name, arguments, may_wait)).await
            }
            CommandHandler::Keyspace(command) => {
                return Box::pin(self.on_keyspace_command(command, arguments)).await;
            }
            CommandHandler::Server(command) => {
                Box::pin(self.on_server_command(command, arguments)).await
            }
            CommandHandler::CrossKey => Err(cross_key_command_error(command)),
            // Reached only inside a transaction; at the top level, the callers handle these commands.
            CommandHandler::Exec | CommandHandler::Subscription(_) => {
                Err(forbidden_in_multi_error(command))
            }
        };
        reply.map(PendingReply::Ready)
    }

    async fn on_key_command(
        &mut self,
        command: &CommandSpec,
        argv: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        let database = self.selected_database().await?;
        match database.kind.plan_command(command, argv)? {
            CommandPlan::Steps(mut steps, joined) if steps.len() == 1 => {
                let (name, step) = steps.next().expect("there is one step");
                let receiver = self.frontend.key_queues.submit_key_commands(
                    &self.caller,
                    &database,
                    name,
                    vec![step],
                    None,
                );
                Ok(PendingReply::Single(receiver, joined))
            }
            CommandPlan::Steps(steps, joined) => {
                let (replies, lease) = self.run_key_commands(&database, steps).await;
                let joined = joined.unwrap_or(ReplyCombiner::Array);
                Ok(PendingReply::Combined(
                    combine_replies(replies, joined, command.may_write()),
                    lease,
                ))
            }
            CommandPlan::RangeQueries => {
                self.drain_pipeline()
                    .await
                    .map_err(|Disconnect| Reply::error("the connection is closing"))?;
                let run = self.run_multi_collection_command(&database, command, &argv[1..]);
                Box::pin(run).await.map(PendingReply::Ready)
            }
        }
    }

    async fn on_eval(
        &self,
        command: &CommandSpec,
        source: ScriptSource,
        args: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        let keys = &self.frontend.key_queues;
        let (key, step) = self.prepare_script(command, source, args).await?;
        let Some(key) = key else {
            let (reply, lease) = keys.run_keyless_script(&self.caller, step).await?;
            return Ok(PendingReply::Leased(reply, lease));
        };
        check_key_length(&key)?;
        let database = self.selected_database().await?;
        database.kind.check_plain_value_bucket(command.name)?;
        let receiver = keys.submit_key_commands(
            &self.caller,
            &database,
            Name::from_key(key),
            vec![step],
            None,
        );
        Ok(PendingReply::Single(receiver, None))
    }

    async fn on_server_command(
        &mut self,
        command: ServerCommand,
        args: &[Bytes],
    ) -> Result<Reply, Reply> {
        let frontend = &self.frontend;
        let user = &self.caller.user;
        match command {
            ServerCommand::Auth => self.authenticate(args),
            ServerCommand::Client => server_commands::on_client(&mut self.client, args),
            ServerCommand::Cluster => cluster_emulation::on_cluster(frontend, args),
            ServerCommand::Command => command_info::on_command(args),
            ServerCommand::Config => server_commands::on_config(args),
            ServerCommand::Discard => self.on_discard(),
            ServerCommand::Echo => Ok(Reply::Bulk(args[0].clone())),
            ServerCommand::Function => server_commands::on_function(args),
            ServerCommand::Hello => self.on_hello(args),
            ServerCommand::Info => Ok(Reply::bulk_text(info(frontend, args))),
            ServerCommand::Memory => self.on_memory_usage(args).await,
            ServerCommand::Multi => self.on_multi(),
            ServerCommand::Object => self.on_object(args).await,
            ServerCommand::Ping => self.on_ping(args),
            ServerCommand::Publish(topic) => {
                self.reject_if_node_starting()?;
                frontend.channels.publish(&frontend.host.process, user, topic, args).await
            }
            ServerCommand::PubSub => self.on_pubsub_introspection(args).await,
            ServerCommand::Quit | ServerCommand::Routing => Ok(Reply::OK),
            ServerCommand::QuorateGet => self.get_siblings(&args[0]).await,
            ServerCommand::QuoratePut => self.causal_put(args).await,
            ServerCommand::Reset => Ok(self.on_reset()),
            ServerCommand::Role => Ok(cluster_emulation::on_role()),
            ServerCommand::Script => {
                let principal = self.principal()?;
                let is_confined = frontend.host.access_table().is_confined(principal);
                let role = principal.role.min(if is_confined { Role::Write } else { Role::Admin });
                frontend.script_cache()?.on_script(&frontend.key_queues, user, role, args).await
            }
            ServerCommand::Select => self.on_select(&args[0]),
            ServerCommand::Sentinel => cluster_emulation::on_sentinel(frontend, args),
            ServerCommand::SlowLog => slowlog::on_slowlog(frontend, self.principal()?, args).await,
            ServerCommand::Time => server_commands::on_time(frontend),
            ServerCommand::Unwatch => {
                self.watch = WatchState::Unwatched;
                Ok(Reply::OK)
            }
            ServerCommand::Wait => cluster_emulation::on_wait(frontend, self.client.database, args),
            ServerCommand::Watch => self.on_watch(args).await,
        }
    }

    fn on_ping(&self, args: &[Bytes]) -> Result<Reply, Reply> {
        if self.client.resp_version == 2 && self.subscriber.is_subscribed() {
            return Subscriber::subscribed_ping_reply(args);
        }
        let is_granted = self.check_database_access(self.client.database, Role::Read).is_ok();
        server_commands::on_ping(&self.frontend, is_granted.then_some(self.client.database), args)
    }
}

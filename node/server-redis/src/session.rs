//! Checks and orders the commands of one connection, and keeps its user, database, protocol version
//! and transaction.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_redis::{
    command::{
        CommandFlag, CommandHandler, CommandSpec, KeyCommand, ScriptSource, ServerCommand,
        SubscriptionChange, lookup_and_check_arity,
    },
    command_plan::{PerRecordSteps, check_key_length},
    key_queue::error_reply,
    resp::{Argv, Reply, argv_memory_bytes, deep_copy_argv},
};
use quorate_runtime::{
    cluster::authorization::{AccessRight, Resource},
    message::{Principal, Role},
};
use quorate_server::front_end::{
    ALWAYS_GRANTED_LEASE_BYTES, BUDGET_EXEMPT_RESPONSE_BYTES, ByteLease, ConnectionHandle,
    PendingAuditEntry, PipelineOrdering, REDIS_DATABASES, TLS_ADVICE, TLS_REQUIRED_MESSAGE,
    TransportSecurity, count_and_build_overload_error, log_rejection,
};
use quorate_wire::{Limit, Name};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    authorization,
    caller_identity::{RedisCaller, client_gone_error},
    key_queues::Database,
    pipeline_order::PipelinedKeyAccess,
    pubsub::Subscriber,
    pubsub_channels::QueuedMessage,
    reply_queue::{
        BlockedOperationCounter, Disconnect, PendingReply, RepliesWithMemoryLease,
        ReplyQueueSender, await_replies, into_single_reply,
    },
    scripts::SlowScriptTimeTracker,
    server_commands::{self, ClientState},
    shared_state::RedisFrontend,
    transaction::{QueuedBytes, Transaction, WatchState},
};

/// The maximum number of steps of one command that are in progress at a time.
const KEY_COMMANDS_IN_FLIGHT_MAX: usize = 256;
/// This many concurrent steps of a command need no permit, so every command can make progress.
const KEY_COMMANDS_IN_FLIGHT_MIN: usize = 4;
/// The memory of a command or step in progress, in addition to its arguments.
pub(super) const COMMAND_OVERHEAD_BYTES: usize = 1 << 10;
/// The size limit of a blocking pop's arguments, which may stay in memory indefinitely.
pub(super) const BLOCKING_POP_ARGS_BYTES_MAX: usize = 32 << 10;
/// An argument takes far more memory than its encoding, and so does its confirmation. A command with more
/// arguments than this is therefore rejected while its pool is exhausted.
const ALWAYS_ACCEPTED_ARGUMENTS: usize = 64;
/// A command that needs many requests starts no new ones after this time.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);

/// The state of one Redis connection.
pub(super) struct RedisSession {
    pub(super) frontend: Arc<RedisFrontend>,
    transport: TransportSecurity,
    pub(super) outbox: ReplyQueueSender,
    pub(super) stalls: BlockedOperationCounter,
    /// Cancelled when the node closes all its connections.
    pub(super) closing: CancellationToken,
    pub(super) caller: Arc<RedisCaller>,
    pub(super) client: ClientState,
    pub(super) subscriber: Subscriber,
    pub(super) transaction: Option<Transaction>,
    pub(super) watch: WatchState,
    handle: Arc<ConnectionHandle>,
    user: Option<Principal>,
    /// Signals changes of the access table, after which the subscriptions must be rechecked.
    access_changes: watch::Receiver<()>,
    /// The role that the current command needs on the selected database while it runs.
    pub(super) database_role: Option<Role>,
    /// When the current command began.
    command_start: Instant,
    /// True if the current command has no effect but its reply.
    is_read_only: bool,
    /// The footprint of the commands in progress, and the reply count at which they have all completed.
    in_flight: Option<(PipelinedKeyAccess, u64)>,
    slow_script_time: SlowScriptTimeTracker,
}

fn verbatim_error_reply(message: &str) -> Reply {
    Reply::Error(message.to_owned())
}

fn noauth_error() -> Reply {
    verbatim_error_reply("NOAUTH Authentication required.")
}

impl RedisSession {
    pub(super) fn new(
        frontend: Arc<RedisFrontend>,
        handle: Arc<ConnectionHandle>,
        transport: TransportSecurity,
        outbox: ReplyQueueSender,
        stalls: BlockedOperationCounter,
    ) -> Self {
        Self {
            client: ClientState::new(frontend.next_session_id()),
            access_changes: frontend.host.access_changed.subscribe(),
            database_role: None,
            subscriber: Subscriber::new(frontend.channels.clone()),
            closing: frontend.readiness.close_connections_signal(),
            caller: Arc::new(RedisCaller::new(
                frontend.key_queues.quotas.reply_pool.clone(),
                outbox.progress.clone(),
                &handle.closing,
            )),
            frontend,
            transport,
            outbox,
            stalls,
            handle,
            user: None,
            command_start: Instant::now(),
            is_read_only: false,
            transaction: None,
            watch: WatchState::Unwatched,
            in_flight: None,
            slow_script_time: SlowScriptTimeTracker::default(),
        }
    }

    /// Returns the memory held by the commands queued since `MULTI`.
    pub(super) fn transaction_bytes(&self) -> QueuedBytes {
        self.transaction.as_ref().map_or_default(|open| open.bytes)
    }

    /// Returns true if the client has authenticated.
    pub(super) const fn is_authenticated(&self) -> bool {
        self.user.is_some()
    }

    /// Queues a reply behind those of all earlier commands.
    pub(super) async fn queue_reply(&mut self, reply: Reply) -> Result<(), Disconnect> {
        self.outbox.send(self.client.resp_version, PendingReply::Ready(reply)).await
    }

    /// Queues a published message behind the replies of all earlier commands.
    pub(super) async fn queue_message(&mut self, message: QueuedMessage) -> Result<(), Disconnect> {
        self.outbox.send(self.client.resp_version, PendingReply::Published(message)).await
    }

    /// Checks and runs one Redis command, and queues its reply.
    pub(super) async fn handle_command(&mut self, mut argv: Argv) -> Result<(), Disconnect> {
        if let Err(rejection) = self.reauthorize_subscriptions() {
            self.queue_reply(rejection).await?;
            return Err(Disconnect);
        }
        if !self.is_authenticated() {
            Box::pin(self.handle.pace_unauthenticated_request()).await;
        }
        self.frontend.stats.count_command();
        let command = match lookup_and_check_arity(&argv)
            .and_then(|command| self.authorize_command(command, &argv))
            .and_then(|command| self.check_argument_memory(command, &argv))
        {
            Ok(command) => command,
            Err(rejection) => {
                self.audit_rejection(&argv, &rejection);
                if let Some(transaction) = &mut self.transaction {
                    transaction.is_aborted = true;
                }
                return self.queue_reply(rejection).await;
            }
        };
        if let Some(open) =
            self.transaction.as_mut().filter(|_| !command.has_flag(CommandFlag::Immediate))
        {
            let queued = open.queue_command(command, argv, &self.watch, self.frontend.multi);
            open.is_aborted |= queued.is_err();
            return self.queue_reply(queued.err().unwrap_or(Reply::Simple("QUEUED"))).await;
        }
        if let CommandHandler::Subscription(change) = command.handler {
            return Box::pin(self.on_subscription_change(command.name, change, &argv[1..])).await;
        }
        if matches!(command.handler, CommandHandler::Pop(_))
            && argv_memory_bytes(&argv[1..]) <= BLOCKING_POP_ARGS_BYTES_MAX
        {
            argv = deep_copy_argv(&argv);
        }
        self.await_conflicting_commands(command, &argv).await?;
        if self.caller.aborted.is_cancelled() {
            return Err(Disconnect);
        }
        self.is_read_only =
            !command.may_write() && !matches!(command.handler, CommandHandler::Exec);
        self.database_role = authorization::required_database_role(command, &argv);
        self.command_start = Instant::now();
        let begun = self.start_command(command, &argv).await;
        let mut reply = begun
            .inspect_err(|error| self.audit_rejection(&argv, error))
            .unwrap_or_else(PendingReply::Ready);
        self.reject_reply_without_memory(command, &mut reply);
        self.outbox.send(self.client.resp_version, reply).await?;
        let quits = matches!(command.handler, CommandHandler::Server(ServerCommand::Quit));
        if quits || self.caller.aborted.is_cancelled() {
            return Err(Disconnect);
        }
        Ok(())
    }

    /// Replaces a large reply by an error if the user's unread replies have exhausted the response pool. Any
    /// other kind of reply has reserved its memory before its command took effect.
    pub(super) fn reject_reply_without_memory(
        &self,
        command: &CommandSpec,
        reply: &mut PendingReply,
    ) {
        if let PendingReply::Ready(ready) = reply
            && !command.may_write()
            && !matches!(ready, Reply::Error(_))
            && self.outbox.pool.is_over_hard_limit()
            && ALWAYS_GRANTED_LEASE_BYTES < ready.memory_bytes()
        {
            *ready = self.frontend.no_memory_error();
        }
    }

    /// A short command arrives without a reservation, so nothing else limits the memory of its arguments.
    fn check_argument_memory(
        &self,
        command: &'static CommandSpec,
        argv: &[Bytes],
    ) -> Result<&'static CommandSpec, Reply> {
        if argv.len() <= ALWAYS_ACCEPTED_ARGUMENTS {
            return Ok(command);
        }
        let host = &self.frontend.host;
        if host.buffers.requests.sub_pool_for_user(&self.caller.user).is_over_hard_limit() {
            let error = count_and_build_overload_error(Limit::RequestBytesInFlight, &host.metrics);
            return Err(error_reply(&error));
        }
        if matches!(command.handler, CommandHandler::Subscription(_))
            && self.outbox.pool.is_over_hard_limit()
        {
            return Err(self.frontend.no_memory_error());
        }
        Ok(command)
    }

    async fn on_subscription_change(
        &mut self,
        name: &'static str,
        change: SubscriptionChange,
        args: &[Bytes],
    ) -> Result<(), Disconnect> {
        let confirmations = match self.subscriber.change_subscriptions(name, change, args) {
            Ok(confirmations) => confirmations,
            Err(rejection) => return self.queue_reply(rejection).await,
        };
        // There may be far more confirmations than the queue takes.
        let _waiting =
            self.charge_response_memory(confirmations.iter().map(Reply::memory_bytes).sum());
        for message in self.subscriber.take_messages_before(change) {
            self.queue_message(message).await?;
        }
        for confirmation in confirmations {
            self.queue_reply(confirmation).await?;
        }
        Ok(())
    }

    /// Fails if the user has lost the right to a subscription. The connection must then close, because its
    /// client would not notice that messages are missing.
    fn reauthorize_subscriptions(&mut self) -> Result<(), Reply> {
        if !self.subscriber.is_subscribed()
            || !self.access_changes.borrow_and_update().has_changed()
        {
            return Ok(());
        }
        self.subscriber.subscribed_names().try_for_each(|name| self.check_channel_access(name))
    }

    fn check_channel_access(&self, name: &[u8]) -> Result<(), Reply> {
        let user = self.principal()?;
        authorization::check_channel(&self.frontend.host.access_table(), user, Role::Read, name)
            .map_err(|why| error_reply(&why))
    }

    /// Waits for the next published message. After an error the connection must close. Cancel-safe.
    pub(super) async fn next_published_message(&mut self) -> Result<QueuedMessage, Reply> {
        let is_subscribed = self.subscriber.is_subscribed();
        loop {
            // Biased: check access first, so that no message is delivered after its grant is revoked.
            tokio::select! {
                biased;
                Ok(()) = self.access_changes.changed(), if is_subscribed => {
                    self.access_changes.mark_changed();
                }
                message = self.subscriber.next_message() => return Ok(message),
            }
            self.reauthorize_subscriptions()?;
        }
    }

    /// Fails if the user may not act on this database with `role`.
    pub(super) fn check_database_access(&self, number: u32, role: Role) -> Result<(), Reply> {
        let user = self.principal()?;
        let right =
            AccessRight::new(role, Resource::Bucket(self.frontend.key_queues.bucket_name(number)));
        self.frontend.host.access_table().authorize(user, right).map_err(|why| error_reply(&why))
    }

    /// Runs `PUBSUB`, and leaves out the channels that the user may not read.
    pub(super) async fn on_pubsub_introspection(&self, args: &[Bytes]) -> Result<Reply, Reply> {
        let mut reply = self.frontend.channels.on_pubsub(&self.caller.user, args).await?;
        if let Reply::Array(parts) = &mut reply {
            parts.retain(
                |part| !matches!(part, Reply::Bulk(name) if self.check_channel_access(name).is_err()),
            );
        }
        Ok(reply)
    }

    pub(super) fn authorize_command(
        &self,
        command: &'static CommandSpec,
        argv: &[Bytes],
    ) -> Result<&'static CommandSpec, Reply> {
        // A transaction must fail as a whole, so its scripts are rejected when they are queued.
        if self.user.is_some() && matches!(command.handler, CommandHandler::Script(_)) {
            self.frontend.script_cache()?;
        }
        if self.client.resp_version == 2
            && let Some(rejection) = self.subscriber.subscribed_mode_error(command)
        {
            return Err(rejection);
        }
        match &self.user {
            _ if command.has_flag(CommandFlag::NoAuth) => Ok(command),
            None => Err(noauth_error()),
            Some(user) => {
                let bucket = self.frontend.key_queues.bucket_name(self.client.database);
                authorization::check_command(
                    &self.frontend.host.access_table(),
                    user,
                    bucket,
                    command,
                    argv,
                )
                .map(|()| command)
            }
        }
    }

    /// Writes the error of a command to the audit log, if the reason is a missing right.
    fn audit_rejection(&self, argv: &Argv, error: &Reply) {
        if let Reply::Error(why) = error
            && (why.starts_with("NOPERM") || why.starts_with("NOAUTH"))
            && let Ok(command) = lookup_and_check_arity(argv)
        {
            log_rejection(self.user.as_ref(), &command.name.to_uppercase(), why);
        }
    }

    /// Begins an entry of the audit log for this connection's user.
    pub(super) fn begin_audit_entry(&self, action: String) -> Result<PendingAuditEntry, Reply> {
        PendingAuditEntry::begin_change(self.principal()?, action)
            .map_err(|error| error_reply(&error))
    }

    /// Waits for the earlier pipelined commands, if overtaking them could be observed.
    async fn await_conflicting_commands(
        &mut self,
        command: &CommandSpec,
        argv: &[Bytes],
    ) -> Result<(), Disconnect> {
        if command.has_flag(CommandFlag::Unordered) {
            return Ok(());
        }
        let database = self.client.database;
        let (key, writes) = match (command.handler, &self.transaction) {
            (CommandHandler::Key(..), _) => (command.sole_key(argv), command.may_write()),
            // Serialize a connection that has run slow scripts, so that it uses one thread at a time.
            _ if !self.slow_script_time.is_zero() => return self.drain_pipeline().await,
            (CommandHandler::Script(_), _) => (command.sole_key(argv), command.may_write()),
            (CommandHandler::Exec, Some(open)) if !open.is_multi_key && open.key.is_some() => {
                (open.key.as_ref(), true)
            }
            _ => return self.drain_pipeline().await,
        };
        // In a sorted bucket, each member has its own queue, so sharing a key does not order commands.
        let key = key.filter(|key| {
            check_key_length(key).is_ok()
                && self.frontend.key_queues.is_known_one_record_per_key(database)
        });
        let mut footprint = PipelinedKeyAccess {
            // Copy the key, so that an idle connection does not keep the command's buffer alive.
            key: key.map(|key| (database, Bytes::copy_from_slice(key))),
            writes,
        };
        if let Some((running, until)) = &self.in_flight
            && !self.outbox.are_replies_complete_up_to(*until)
            && self.frontend.pipeline == PipelineOrdering::InOrder
        {
            match running.merge_unless_conflicting(&footprint) {
                Some(both) => footprint = both,
                None => self.drain_pipeline().await?,
            }
        }
        self.in_flight = Some((footprint, self.outbox.total_replies_queued() + 1));
        Ok(())
    }

    /// Waits until all earlier commands of this connection are done.
    pub(super) async fn drain_pipeline(&mut self) -> Result<(), Disconnect> {
        self.outbox.drain_pipeline().await?;
        self.in_flight = None;
        if !self.slow_script_time.is_zero() {
            self.slow_script_time = SlowScriptTimeTracker::default();
        }
        Ok(())
    }

    /// Returns the first key of a script, and the step that runs it.
    pub(super) async fn prepare_script(
        &self,
        command: &CommandSpec,
        source: ScriptSource,
        args: &[Bytes],
    ) -> Result<(Option<Bytes>, KeyCommand), Reply> {
        let call = self
            .frontend
            .script_cache()?
            .parse_eval(&self.frontend.key_queues, &self.caller.user, command, source, args)
            .await?;
        Ok((
            call.keys.first().cloned(),
            self.slow_script_time.script_to_key_command(self.caller.clone(), call),
        ))
    }

    /// Fails if the current command has lost its grant or timed out, if it is a read whose client has
    /// disconnected, or if the node is stopping.
    pub(super) fn check_command_may_continue(&self) -> Result<(), Reply> {
        if let Some(role) = self.database_role {
            self.check_database_access(self.client.database, role)?;
        }
        if self.frontend.stop.is_cancelled() {
            return Err(verbatim_error_reply("TRYAGAIN the node is stopping"));
        }
        if self.is_read_only && self.caller.disconnected.is_cancelled() {
            return Err(error_reply(&client_gone_error()));
        }
        if self.command_start.elapsed() > COMMAND_TIMEOUT {
            let seconds = COMMAND_TIMEOUT.as_secs();
            return Err(Reply::error(&format!(
                "the command was stopped after {seconds} s; do the work in parts, for example with SCAN"
            )));
        }
        Ok(())
    }

    /// Charges memory that a command holds while it waits for something else.
    pub(super) fn charge_response_memory(&self, bytes: usize) -> ByteLease {
        self.outbox.pool.reserve_without_waiting(bytes)
    }

    /// Runs independent steps, a limited number at a time, and returns their replies and their memory. It
    /// starts no further step after an error, or when time or memory is used up. The replies then contain an
    /// error.
    pub(super) async fn run_key_commands(
        &self,
        database: &Database,
        mut steps: PerRecordSteps<'_>,
    ) -> (Vec<Reply>, ByteLease) {
        let mut replies = Vec::new();
        let mut receivers: VecDeque<oneshot::Receiver<RepliesWithMemoryLease>> = VecDeque::new();
        let mut bytes = 0;
        let mut has_failed = false;
        let mut permits = Vec::new();
        let mut writes = false;
        let mut lease = self.charge_response_memory(0);
        // Start steps in groups, which share messages and syncs, whenever half of the running ones finish.
        let mut refill_at = 0;
        loop {
            let width = (self.frontend.pipeline_bytes_max() / COMMAND_OVERHEAD_BYTES)
                .min(KEY_COMMANDS_IN_FLIGHT_MAX);
            if !has_failed && receivers.len() <= refill_at && steps.len() > 0 {
                let target = width.min(receivers.len() + steps.len());
                let lacking = target.saturating_sub(KEY_COMMANDS_IN_FLIGHT_MIN + permits.len());
                permits.extend(
                    (0..lacking).map_while(|_| self.frontend.step_permits.try_acquire().ok()),
                );
                let count = target
                    .min(KEY_COMMANDS_IN_FLIGHT_MIN + permits.len())
                    .saturating_sub(receivers.len());
                let group = steps.by_ref().take(count).inspect(|(_, step)| writes |= step.writes);
                receivers.extend(self.frontend.key_queues.submit_for_many_keys(
                    &self.caller,
                    database,
                    group,
                ));
                refill_at = receivers.len() / 2;
            }
            permits.truncate(receivers.len().saturating_sub(KEY_COMMANDS_IN_FLIGHT_MIN));
            let Some(oldest) = receivers.pop_front() else {
                return (replies, lease);
            };
            let holds = || {
                ALWAYS_GRANTED_LEASE_BYTES < bytes
                    || receivers.iter().any(|later| !later.is_empty())
            };
            let (step_replies, step_lease) = tokio::select! {
                biased;
                done = await_replies(oldest) => done,
                () = self.frontend.detect_memory_deadlock(&self.caller, holds), if !writes => {
                    (Err(self.frontend.no_memory_error()), None)
                }
            };
            let reply = into_single_reply(step_replies);
            let reply_bytes = reply.memory_bytes();
            // Take over the charge of the key's queue, which exempts a tiny reply. A string that comes
            // straight from a read has none, because it carries the charge of that read.
            let is_tiny = reply_bytes <= size_of::<Reply>() + BUDGET_EXEMPT_RESPONSE_BYTES;
            let charged = step_lease.map_or(0, |step_lease| step_lease.bytes());
            lease.grow_without_waiting(if is_tiny { reply_bytes } else { charged });
            // Exclude the fixed size of each `Reply`, which the size of the command limits.
            bytes += reply_bytes - size_of::<Reply>();
            has_failed |= matches!(reply, Reply::Error(_));
            let mut status = self.frontend.check_reply_size(bytes);
            if !has_failed && is_tiny && matches!(reply, Reply::Bulk(_)) {
                status = status.and(self.frontend.await_reply_memory(&self.caller, &lease).await);
            }
            let status = status.and_then(|()| {
                if steps.len() == 0 { Ok(()) } else { self.check_command_may_continue() }
            });
            replies.push(reply);
            if !has_failed && let Err(error) = status {
                has_failed = true;
                replies.push(error);
            }
            // A failed read frees its values immediately, and need not wait for its other steps.
            if has_failed && !writes {
                return (Vec::from_iter(replies.pop()), self.charge_response_memory(0));
            }
        }
    }

    /// Runs a command without arguments on each of these records, like
    /// [`run_key_commands`](Self::run_key_commands).
    pub(super) async fn run_command_per_record(
        &self,
        database: &Database,
        command: &CommandSpec,
        records: Vec<Name>,
    ) -> Vec<Reply> {
        let step = command.to_key_command(&[]).expect("the command works on a key");
        let steps = records.into_iter().map(move |record| (record, step.clone()));
        self.run_key_commands(database, Box::new(steps)).await.0
    }

    /// Returns the bucket of the selected database.
    pub(super) async fn selected_database(&self) -> Result<Arc<Database>, Reply> {
        self.database_by_number(self.client.database, self.database_role.unwrap_or(Role::Read))
            .await
    }

    /// Returns the bucket of the database with this number, if the user may act on it with `role`.
    pub(super) async fn database_by_number(
        &self,
        number: u32,
        role: Role,
    ) -> Result<Arc<Database>, Reply> {
        self.check_database_access(number, role)?;
        self.reject_if_node_starting()?;
        let user = self.principal()?;
        self.frontend.key_queues.get_or_create_database(user, number).await
    }

    /// Rejects a command that needs the cluster while the node is starting. Commands that only change the
    /// connection's state skip this check: a client that missed an error from `SELECT` or `MULTI` would
    /// continue in the wrong state.
    pub(super) fn reject_if_node_starting(&self) -> Result<(), Reply> {
        let host = &self.frontend.host;
        if host.is_ready() || host.is_draining() {
            return Ok(());
        }
        Err(verbatim_error_reply("LOADING the node has just started and is not ready yet"))
    }

    /// Returns the authenticated user, or the error `NOAUTH`.
    pub(super) fn principal(&self) -> Result<&Principal, Reply> {
        self.user.as_ref().ok_or_else(noauth_error)
    }

    pub(super) fn on_reset(&mut self) -> Reply {
        self.client = ClientState::new(self.client.id);
        self.user = None;
        self.transaction = None;
        self.watch = WatchState::Unwatched;
        self.subscriber.unsubscribe_all_silently();
        Reply::Simple("RESET")
    }

    /// Authenticates the client with a bearer token: `AUTH TOKEN`, or `AUTH NAME TOKEN` with any name.
    pub(super) fn authenticate(&mut self, args: &[Bytes]) -> Result<Reply, Reply> {
        if self.transport == TransportSecurity::UntrustedPlaintext {
            return Err(verbatim_error_reply(&format!(
                "DENIED {TLS_REQUIRED_MESSAGE}; nothing was applied. {TLS_ADVICE}"
            )));
        }
        let ([token] | [_, token]) = args else {
            return Err(Reply::error("syntax error"));
        };
        let token = String::from_utf8_lossy(token);
        let user = self.frontend.host.authenticate_token(&token).map_err(|why| {
            self.frontend.host.audit_rejection(&token, "AUTH", &why.to_string());
            verbatim_error_reply("WRONGPASS invalid username-password pair or user is disabled.")
        })?;
        let principal = user.principal.clone();
        // Drop the previous user's subscriptions, which would otherwise survive that user's revocation.
        if self
            .user
            .as_ref()
            .is_some_and(|old| old.name != principal.name || old.scoped != principal.scoped)
        {
            self.subscriber.unsubscribe_all_silently();
        }
        if self.handle.set_authenticated_user(user).is_err() {
            self.frontend.host.metrics.count_rejected(Limit::RedisConnections);
            self.frontend.stats.count_rejected();
            self.caller.aborted.cancel();
            return Err(Reply::error("max number of clients reached"));
        }
        self.subscriber.user.clone_from(&principal.name);
        self.outbox.pool = self.outbox.pool.sub_pool_for_user(&principal.name);
        let caller = Arc::make_mut(&mut self.caller);
        caller.user.clone_from(&principal.name);
        caller.reply_pool =
            self.frontend.key_queues.quotas.reply_pool.sub_pool_for_user(&principal.name);
        self.user = Some(principal);
        Ok(Reply::OK)
    }

    pub(super) fn on_hello(&mut self, args: &[Bytes]) -> Result<Reply, Reply> {
        let mut version = self.client.resp_version;
        let mut args = args.iter();
        if let Some(requested) = args.next() {
            version = match &requested[..] {
                b"2" => 2,
                b"3" => 3,
                _ => return Err(verbatim_error_reply("NOPROTO unsupported protocol version")),
            };
        }
        while let Some(option) = args.next() {
            match (&option.to_ascii_lowercase()[..], args.next()) {
                (b"auth", Some(_)) => {
                    let token = args.next().ok_or_else(|| Reply::wrong_arity_error("hello"))?;
                    self.authenticate(std::slice::from_ref(token))?;
                }
                (b"setname", Some(name)) => self.client.set_name(name)?,
                _ => return Err(Reply::error("Syntax error in HELLO")),
            }
        }
        if self.user.is_none() {
            let message = "NOAUTH HELLO must be called with the client already authenticated, \
                           otherwise the HELLO <proto> AUTH <user> <pass> option can be used to \
                           authenticate the client and select the RESP protocol version at the same \
                           time";
            return Err(verbatim_error_reply(message));
        }
        self.client.resp_version = version;
        Ok(server_commands::hello_reply(&self.client))
    }

    pub(super) fn on_select(&mut self, number: &Bytes) -> Result<Reply, Reply> {
        let number = std::str::from_utf8(number).ok().and_then(|text| text.parse().ok());
        let number = number.ok_or_else(|| Reply::error("invalid DB index"))?;
        if number >= REDIS_DATABASES {
            return Err(Reply::error("DB index is out of range"));
        }
        self.client.database = number;
        Ok(Reply::OK)
    }
}

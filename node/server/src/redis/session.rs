//! Checks and dispatches the commands of one connection, and keeps its user, database, protocol version
//! and transaction.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::message::{Principal, Role};
use quorate_redis::{
    command::{CommandSpec, Joined, KeyCommand, Scope, find, join},
    plan::Plan,
    queue::{Replies, TIMEOUT_MS, reply_of},
    resp::{Reply, Words, held_by},
};
use quorate_wire::{GetRequest, Name, Request, Response};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    about::{self, Who},
    front::Front,
    keys::{Database, unexpected},
    pubsub::Subscriber,
};
use crate::{config::REDIS_DATABASES, pool::SMALL_BYTES};

/// The interval at which a session checks that its bearer token is still valid.
const CHECKED_FOR: Duration = Duration::from_secs(10);

/// The most steps of one command that are in progress at a time.
const STEPS_MAX: usize = 256;

/// The error that tells the caller to close the connection.
pub(super) struct Over;

/// The reply to a command, or the channels on which it will arrive.
pub(super) enum PendingReply {
    Ready(Reply),
    /// The reply of a command on one key.
    One(oneshot::Receiver<Replies>),
    /// The replies for the first steps of a command and the channels of the others, how to combine them, and
    /// whether the command writes.
    Many(Vec<Reply>, Vec<oneshot::Receiver<Replies>>, Joined, bool),
    /// The replies of an `EXEC`.
    All(oneshot::Receiver<Replies>),
    /// Not a reply, but a barrier: the sender is notified once all earlier replies are complete.
    Settled(oneshot::Sender<()>),
}

/// The channel to the connection's writer: pending replies, each with its RESP version.
pub(super) type Answering = mpsc::Sender<(u8, PendingReply)>;

async fn answers(receiver: oneshot::Receiver<Replies>) -> Replies {
    let gone = || Reply::Error("UNKNOWN the node stops".to_owned());
    receiver.await.unwrap_or_else(|_| Err(gone()))
}

/// Waits for the reply to a single Redis command that was queued for its key.
pub(super) async fn one(receiver: oneshot::Receiver<Replies>) -> Reply {
    match answers(receiver).await {
        Ok(replies) => replies
            .and_then(|mut replies| replies.pop())
            .unwrap_or(Reply::Nil),
        Err(error) => error,
    }
}

impl PendingReply {
    /// Waits for the reply. Returns `None` for a barrier.
    pub(super) async fn reply(self) -> Option<Reply> {
        Some(match self {
            Self::Ready(reply) => reply,
            Self::One(receiver) => one(receiver).await,
            Self::All(receiver) => match answers(receiver).await {
                Ok(replies) => replies.map_or(Reply::NilArray, Reply::Array),
                Err(error) => error,
            },
            Self::Many(mut replies, receivers, joined, writes) => {
                for receiver in receivers {
                    replies.push(one(receiver).await);
                }
                join(replies, joined, writes)
            }
            Self::Settled(waiting) => {
                // Ignore a send error: the task that reads this connection has ended.
                let _ = waiting.send(());
                return None;
            }
        })
    }
}

/// The memory that the commands queued since `MULTI` occupy.
#[derive(Clone, Copy, Default)]
pub(super) struct QueuedBytes {
    pub(super) all: usize,
    /// The part of the small commands. A large command is counted by a lease of its own.
    pub(super) small: usize,
}

/// The commands queued since `MULTI`.
#[derive(Default)]
struct Transaction {
    key: Option<Bytes>,
    steps: Vec<KeyCommand>,
    bytes: QueuedBytes,
    /// True if a command was refused while queuing, so that `EXEC` must fail.
    is_broken: bool,
}

/// The key of a `WATCH`. If its version changes, the next `EXEC` applies nothing.
struct WatchedKey {
    database: u32,
    key: Bytes,
    version: u64,
}

/// The state of one Redis connection.
pub(super) struct RedisSession {
    pub(super) front: Arc<Front>,
    answering: Answering,
    who: Who,
    pub(super) subscriber: Subscriber,
    user: Option<Principal>,
    token: Bytes,
    /// When the session last checked its bearer token.
    checked: Instant,
    transaction: Option<Transaction>,
    watched: Option<WatchedKey>,
}

fn error(message: &str) -> Reply {
    Reply::Error(message.to_owned())
}

fn unknown_user() -> Reply {
    error("NOAUTH Authentication required.")
}

fn crossing() -> Reply {
    error("CROSSSLOT Keys in request don't hash to the same slot: only one key changes at a time")
}

impl RedisSession {
    pub(super) fn new(front: Arc<Front>, answering: Answering) -> Self {
        Self {
            who: Who {
                id: front.next_session(),
                name: Bytes::new(),
                version: 2,
                database: 0,
            },
            subscriber: Subscriber::new(front.channels.clone()),
            front,
            answering,
            user: None,
            token: Bytes::new(),
            checked: Instant::now(),
            transaction: None,
            watched: None,
        }
    }

    /// Returns the memory held by the commands queued since `MULTI`.
    pub(super) fn held(&self) -> QueuedBytes {
        self.transaction
            .as_ref()
            .map(|open| open.bytes)
            .unwrap_or_default()
    }

    /// Returns the number of commands whose replies have not been written yet.
    pub(super) fn waiting(&self) -> usize {
        self.answering.max_capacity() - self.answering.capacity()
    }

    /// Returns true if the client has authenticated.
    pub(super) const fn is_known(&self) -> bool {
        self.user.is_some()
    }

    /// Queues a reply behind those of all earlier commands.
    pub(super) async fn answer(&self, awaited: PendingReply) -> Result<(), Over> {
        let answer = (self.who.version, awaited);
        self.answering.send(answer).await.map_err(|_| Over)
    }

    /// Waits until all earlier Redis commands of this connection are done.
    pub(super) async fn settle(&self) -> Result<(), Over> {
        let (sender, settled) = oneshot::channel();
        self.answer(PendingReply::Settled(sender)).await?;
        settled.await.map_err(|_| Over)
    }

    /// Checks and runs one Redis command, and queues its reply.
    pub(super) async fn handle(&mut self, words: Words) -> Result<(), Over> {
        if self.checked.elapsed() > CHECKED_FOR {
            // Check the bearer token again: it may expire or be revoked while the connection stays open.
            self.checked = Instant::now();
            self.user = self.front.principal(&self.token);
        }
        self.front.stats.count_command();
        let command = match find(&words).and_then(|command| self.permitted(command)) {
            Ok(command) => command,
            Err(refusal) => {
                self.break_transaction();
                return self.answer(PendingReply::Ready(refusal)).await;
            }
        };
        let awaited = if self.transaction.is_some() && !is_immediate(command.name) {
            let queued = self.collect(command, words);
            if queued.is_err() {
                self.break_transaction();
            }
            PendingReply::Ready(queued.unwrap_or_else(|refusal| refusal))
        } else {
            match self.begin(command, words).await? {
                Ok(awaited) => awaited,
                Err(refusal) => PendingReply::Ready(refusal),
            }
        };
        self.answer(awaited).await?;
        if command.name == "quit" {
            return Err(Over);
        }
        Ok(())
    }

    fn break_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.is_broken = true;
        }
    }

    fn permitted(&self, command: &'static CommandSpec) -> Result<&'static CommandSpec, Reply> {
        let needs_nothing = matches!(command.name, "auth" | "hello" | "quit" | "reset");
        let host = &self.front.host;
        if !needs_nothing && !host.is_ready() && !host.is_draining() {
            return Err(error(
                "LOADING the node has just started and is not ready yet",
            ));
        }
        if self.who.version == 2
            && let Some(refusal) = self.subscriber.refusal(command.name)
        {
            return Err(refusal);
        }
        match &self.user {
            None if needs_nothing => Ok(command),
            None => Err(unknown_user()),
            Some(user) if command.writes && user.role == Role::Read => Err(Reply::Error(format!(
                "NOPERM User {} has no permissions to run the '{}' command",
                user.name, command.name
            ))),
            Some(_) => Ok(command),
        }
    }

    /// Starts a Redis command outside of a `MULTI` transaction.
    async fn begin(
        &mut self,
        command: &CommandSpec,
        words: Words,
    ) -> Result<Result<PendingReply, Reply>, Over> {
        match command.scope {
            Scope::Key(_) | Scope::Each(..) => {}
            Scope::Several => return Ok(Err(crossing())),
            Scope::Server => return self.serve(command.name, words).await,
        }
        let database = match self.database().await {
            Ok(database) => database,
            Err(refusal) => return Ok(Err(refusal)),
        };
        if database.has_ttl && command.name == "persist" {
            let message = format!("bucket {} has a ttl, so every key expires", database.bucket);
            return Ok(Err(Reply::error(&message)));
        }
        Ok(match database.kind.plan(command, &words) {
            Ok(Plan::Steps(steps, joined)) => {
                let (replies, mut receivers) = self.submit(&database, steps).await;
                Ok(match joined {
                    Some(joined) => PendingReply::Many(replies, receivers, joined, command.writes),
                    None => PendingReply::One(receivers.remove(0)),
                })
            }
            Ok(Plan::Ranges) => {
                self.settle().await?;
                self.ranges(&database, command, &words[1..])
                    .await
                    .map(PendingReply::Ready)
            }
            Err(refusal) => Err(refusal),
        })
    }

    /// Queues independent steps. If they are many, waits for the first ones, so that a single command does
    /// not overload the node. Returns their replies, and the channels of the others.
    pub(super) async fn submit(
        &self,
        database: &Database,
        steps: Vec<(Name, KeyCommand)>,
    ) -> (Vec<Reply>, Vec<oneshot::Receiver<Replies>>) {
        let (mut replies, mut receivers) = (Vec::new(), VecDeque::new());
        for (name, step) in steps {
            if receivers.len() == STEPS_MAX
                && let Some(oldest) = receivers.pop_front()
            {
                replies.push(one(oldest).await);
            }
            receivers.push_back(self.front.keys.submit(database, name, vec![step], None));
        }
        (replies, receivers.into())
    }

    /// Runs the command `name` without arguments on each of these records, and returns the replies.
    pub(super) async fn run_on(
        &self,
        database: &Database,
        name: &str,
        records: Vec<Name>,
    ) -> Vec<Reply> {
        let steps = records
            .into_iter()
            .zip(KeyCommand::named(name, Vec::new()).into_iter().cycle());
        let (mut replies, receivers) = self.submit(database, steps.collect()).await;
        for receiver in receivers {
            replies.push(one(receiver).await);
        }
        replies
    }

    /// Returns the bucket of the selected database.
    pub(super) async fn database(&self) -> Result<Arc<Database>, Reply> {
        self.numbered(self.who.database).await
    }

    /// Returns the bucket of the database with this number.
    pub(super) async fn numbered(&self, number: u32) -> Result<Arc<Database>, Reply> {
        let user = self.user.as_ref().ok_or_else(unknown_user)?;
        self.front.keys.database(user, number).await
    }

    /// Queues a Redis command in the open `MULTI` transaction.
    fn collect(&mut self, command: &CommandSpec, mut words: Words) -> Result<Reply, Reply> {
        let apply = match command.scope {
            Scope::Key(apply) => apply,
            Scope::Each(apply, step, _) if words.len() == 1 + step => apply,
            Scope::Each(..) | Scope::Several => return Err(crossing()),
            Scope::Server => {
                let message = format!("'{}' is not possible in a transaction", command.name);
                return Err(Reply::error(&message));
            }
        };
        let bytes = held_by(&words);
        let rest = words.split_off(2);
        let key = words.remove(1);
        let watched = self.watched.as_ref();
        let is_other = watched.is_some_and(|w| w.key != key || w.database != self.who.database);
        let Some(transaction) = &mut self.transaction else {
            return Err(Reply::error("EXEC without MULTI"));
        };
        if is_other || transaction.key.as_ref().is_some_and(|known| *known != key) {
            return Err(crossing());
        }
        transaction.key = Some(key);
        transaction.bytes.all += bytes;
        if bytes <= SMALL_BYTES {
            transaction.bytes.small += bytes;
        }
        transaction
            .steps
            .push(KeyCommand::whole(command, apply, rest));
        Ok(Reply::Simple("QUEUED"))
    }

    /// Runs a Redis command that is not about a single key.
    async fn serve(
        &mut self,
        name: &str,
        words: Words,
    ) -> Result<Result<PendingReply, Reply>, Over> {
        let rest = &words[1..];
        let reply = match name {
            "exec" => return Ok(self.execute().await),
            "watch" => {
                self.settle().await?;
                self.watch(rest).await
            }
            "multi" if self.transaction.is_some() => {
                Err(Reply::error("MULTI calls can not be nested"))
            }
            "multi" => {
                self.transaction = Some(Transaction::default());
                Ok(Reply::OK)
            }
            "discard" => {
                self.watched = None;
                let transaction = self.transaction.take();
                transaction.map_or(Err(Reply::error("DISCARD without MULTI")), |_| {
                    Ok(Reply::OK)
                })
            }
            "unwatch" => {
                self.watched = None;
                Ok(Reply::OK)
            }
            _ if Subscriber::runs(name) => match self.subscriber.run(name, rest) {
                Ok(mut replies) => {
                    let last = replies.pop().unwrap_or(Reply::Nil);
                    for reply in replies {
                        self.answer(PendingReply::Ready(reply)).await?;
                    }
                    Ok(last)
                }
                Err(refusal) => Err(refusal),
            },
            "publish" | "spublish" => {
                // A subscriber must find what the publisher has written before.
                self.settle().await?;
                let front = &self.front;
                front.channels.publish(&front.host, name, rest).await
            }
            "pubsub" => self.front.channels.describe(rest).await,
            "ping" if self.who.version == 2 && self.subscriber.is_subscribed() => {
                Subscriber::pong(rest)
            }
            "auth" => self.authenticate(rest),
            "hello" => self.hello(rest),
            "select" => self.select(&rest[0]),
            "quit" => Ok(Reply::OK),
            "reset" => {
                let (front, answering) = (self.front.clone(), self.answering.clone());
                let old = std::mem::replace(self, Self::new(front, answering));
                self.subscriber = old.subscriber;
                self.subscriber.reset();
                Ok(Reply::Simple("RESET"))
            }
            _ => match about::answer(&mut self.who, &self.front, name, rest) {
                Some(reply) => reply,
                None => {
                    self.settle().await?;
                    self.whole(name, rest).await
                }
            },
        };
        Ok(reply.map(PendingReply::Ready))
    }

    async fn execute(&mut self) -> Result<PendingReply, Reply> {
        let watched = self.watched.take();
        let transaction = self.transaction.take();
        let transaction = transaction.ok_or_else(|| Reply::error("EXEC without MULTI"))?;
        if transaction.is_broken {
            let message = "EXECABORT Transaction discarded because of previous errors.";
            return Err(error(message));
        }
        let key = transaction
            .key
            .or_else(|| Some(watched.as_ref()?.key.clone()));
        let Some(key) = key else {
            return Ok(PendingReply::Ready(Reply::Array(Vec::new())));
        };
        let database = self.database().await?;
        database.kind.check_plain("multi")?;
        let version = watched.map(|watched| watched.version);
        let keys = &self.front.keys;
        Ok(PendingReply::All(keys.submit(
            &database,
            Name::plain(key),
            transaction.steps,
            version,
        )))
    }

    async fn watch(&mut self, keys: &[Bytes]) -> Result<Reply, Reply> {
        if self.transaction.is_some() {
            return Err(Reply::error("WATCH inside MULTI is not allowed"));
        }
        let key = keys[0].clone();
        let is_other = |w: &WatchedKey| w.key != key || w.database != self.who.database;
        if keys.iter().any(|other| *other != key) || self.watched.as_ref().is_some_and(is_other) {
            return Err(crossing());
        }
        if self.watched.is_some() {
            return Ok(Reply::OK);
        }
        let database = self.database().await?;
        database.kind.check_plain("watch")?;
        let get = Request::Get(GetRequest {
            bucket: database.bucket.clone(),
            key: key.clone(),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        });
        let answer = self.front.keys.ask(get).await;
        let Response::Got(found) = answer.map_err(|error| reply_of(&error))? else {
            return Err(unexpected());
        };
        let needs = || Reply::error("WATCH needs a bucket in strong mode");
        self.watched = Some(WatchedKey {
            database: self.who.database,
            version: found.version.ok_or_else(needs)?,
            key,
        });
        Ok(Reply::OK)
    }

    /// Authenticates the client with a bearer token: `AUTH TOKEN`, or `AUTH NAME TOKEN` with any name.
    fn authenticate(&mut self, rest: &[Bytes]) -> Result<Reply, Reply> {
        let ([token] | [_, token]) = rest else {
            return Err(Reply::error("syntax error"));
        };
        let wrong = || error("WRONGPASS invalid username-password pair or user is disabled.");
        self.user = Some(self.front.principal(token).ok_or_else(wrong)?);
        (self.token, self.checked) = (token.clone(), Instant::now());
        Ok(Reply::OK)
    }

    fn hello(&mut self, rest: &[Bytes]) -> Result<Reply, Reply> {
        let mut version = self.who.version;
        let mut rest = rest.iter();
        if let Some(wanted) = rest.next() {
            version = match &wanted[..] {
                b"2" => 2,
                b"3" => 3,
                _ => return Err(error("NOPROTO unsupported protocol version")),
            };
        }
        while let Some(option) = rest.next() {
            match (&option.to_ascii_lowercase()[..], rest.next()) {
                (b"auth", Some(_)) => {
                    let token = rest.next().ok_or_else(|| Reply::wrong_number("hello"))?;
                    self.authenticate(std::slice::from_ref(token))?;
                }
                (b"setname", Some(name)) => self.who.name = name.clone(),
                _ => return Err(Reply::error("Syntax error in HELLO")),
            }
        }
        if self.user.is_none() {
            let message = "NOAUTH HELLO must be called with the client already authenticated, \
                           otherwise the HELLO <proto> AUTH <user> <pass> option can be used to \
                           authenticate the client and select the RESP protocol version at the same \
                           time";
            return Err(error(message));
        }
        self.who.version = version;
        Ok(about::greeting(&self.who))
    }

    fn select(&mut self, number: &Bytes) -> Result<Reply, Reply> {
        let number = std::str::from_utf8(number)
            .ok()
            .and_then(|text| text.parse().ok());
        let number = number.ok_or_else(|| Reply::error("invalid DB index"))?;
        if number >= REDIS_DATABASES {
            return Err(Reply::error("DB index is out of range"));
        }
        self.who.database = number;
        Ok(Reply::OK)
    }
}

/// Returns true for commands that run at once even after `MULTI`, instead of being queued.
fn is_immediate(name: &str) -> bool {
    matches!(
        name,
        "exec" | "discard" | "multi" | "watch" | "quit" | "reset"
    )
}

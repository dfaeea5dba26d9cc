//! Redis-protocol clients of strong keys. As in the server, each node queues their commands per key.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_redis::{
    CommandEnv,
    command::{KeyCommand, lookup_and_check_arity},
    key_queue::{AtomicCommandGroup, CommandReplies, KeyQueue, NODE_REQUEST_TIMEOUT_MS},
    resp::{Argv, Reply},
};
use quorate_wire::{Mode, Name, OpIdAllocator, Request, Response};

use crate::{
    clients::{
        strong::{StrongOpId, key_name},
        workload::{Attempt, Call},
    },
    options::STRONG_BUCKET,
    oracle::linearizability::{OpResult, Precondition, RegisterOp},
    simulated_node::Input,
    world::{Event, World},
};

/// How long a client waits for the response to a command, in nanoseconds.
const WAIT_MAX: u64 = 6_000_000_000;

/// The per-key queues of Redis commands on all nodes.
#[derive(Debug)]
pub struct RedisQueues {
    queues: BTreeMap<(usize, usize), KeyQueue<StrongOpId>>,
    env: CommandEnv,
    writers: OpIdAllocator,
    /// The operation id of the write that each queue waits for.
    pending_op_ids: BTreeMap<(usize, usize), u128>,
    serial: u64,
}

impl RedisQueues {
    /// Returns an empty set of queues: no node has a waiting Redis command yet.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            queues: BTreeMap::new(),
            env: CommandEnv::new(seed),
            writers: OpIdAllocator::default(),
            pending_op_ids: BTreeMap::new(),
            // Serial numbers of Redis requests start at 2^63, so they never collide with those of other
            // client requests, which start at 1.
            serial: 1 << 63,
        }
    }

    /// Drops the queues of a node that has died.
    pub(crate) fn drop_node(&mut self, node: usize) {
        self.queues.retain(|(of, _), _| *of != node);
    }
}

/// Reduces an operation to one that the Redis protocol can express. Redis conditions cannot name a version.
pub(crate) fn restrict_to_redis(mut action: RegisterOp) -> RegisterOp {
    match &mut action {
        RegisterOp::Set(None, _) => return RegisterOp::DeleteIfPresent,
        RegisterOp::Renew | RegisterOp::Patch(..) => return RegisterOp::Get,
        RegisterOp::Set(Some(_), condition) if *condition != Precondition::Absent => {
            *condition = Precondition::Any;
        }
        RegisterOp::Set(..)
        | RegisterOp::Get
        | RegisterOp::SetWithTtl(_)
        | RegisterOp::DeleteIfPresent
        | RegisterOp::Increment(_)
        | RegisterOp::Append(_) => {}
    }
    action
}

fn command_args(action: &RegisterOp) -> Argv {
    let number = |number: i64| Bytes::from(number.to_string());
    let text = |text: &'static str| Bytes::from_static(text.as_bytes());
    let key = Bytes::new();
    match action {
        RegisterOp::Get => vec![text("get"), key],
        RegisterOp::Renew | RegisterOp::Patch(..) => {
            unreachable!("`restrict_to_redis` has replaced it")
        }
        RegisterOp::DeleteIfPresent | RegisterOp::Set(None, _) => vec![text("del"), key],
        RegisterOp::Set(Some(value), Precondition::Absent) => {
            vec![text("set"), key, value.clone(), text("nx")]
        }
        RegisterOp::Set(Some(value), _) => vec![text("set"), key, value.clone()],
        RegisterOp::SetWithTtl(value) => {
            vec![text("set"), key, value.clone(), text("px"), number(70)]
        }
        RegisterOp::Increment(by) => vec![text("incrby"), key, number(*by)],
        RegisterOp::Append(more) => vec![text("append"), key, more.clone()],
    }
}

fn key_command(action: &RegisterOp) -> KeyCommand {
    let args = command_args(action);
    let command = lookup_and_check_arity(&args).expect("the command exists");
    command.to_key_command(&args[2..]).expect("the command is about one key")
}

/// Translates a Redis reply for the linearizability checker. Returns `None` if the reply does not show the
/// outcome of the operation.
fn to_op_result(action: &RegisterOp, reply: Reply) -> Option<OpResult> {
    match (action, reply) {
        (RegisterOp::Get, Reply::Bulk(value)) => Some(OpResult::Value(Some(value), None)),
        (RegisterOp::Get, Reply::Nil) => Some(OpResult::Value(None, None)),
        (RegisterOp::Increment(_), Reply::Integer(sum)) => Some(OpResult::Applied(None, Some(sum))),
        (_, Reply::Nil) => Some(OpResult::Rejected),
        (_, Reply::Error(error)) if error.starts_with("ERR") => Some(OpResult::Rejected),
        (_, Reply::Error(_)) => None,
        _ => Some(OpResult::Applied(None, None)),
    }
}

impl World {
    /// Sends a client's operation to a random node as a Redis command.
    pub(crate) fn send_command(&mut self, waiter: StrongOpId, key: usize) {
        let node = self.strong.random_node(self.processes.len());
        if let Some(at) = self.network.client_send(self.now) {
            self.queue.push(at, Event::RedisCommand(node, key, waiter));
        }
        let timeout_at = Event::ClientTimeout(waiter);
        self.queue.push(self.now + WAIT_MAX, timeout_at);
    }

    /// Handles a Redis command that arrives at a node.
    pub(crate) fn on_redis_command(&mut self, node: usize, key: usize, waiter: StrongOpId) {
        let Some(action) = self.strong.action(waiter) else {
            return;
        };
        if self.processes[node].machine.is_none() {
            return self.end_redis_op(waiter, None, true);
        }
        let job =
            AtomicCommandGroup { waiter, steps: vec![key_command(&action)], watched_version: None };
        let mut is_new = false;
        let queue = self.redis_queues.queues.entry((node, key)).or_insert_with(|| {
            is_new = true;
            KeyQueue::new(STRONG_BUCKET.to_owned(), Name::from_key(key_name(key)), Mode::Strong)
        });
        queue.push(job);
        if is_new {
            self.advance_queue(node, key, None);
        }
    }

    /// Passes the node's response to a key's queue of Redis commands, and sends the queue's next request.
    pub(crate) fn advance_queue(&mut self, node: usize, key: usize, response: Option<Response>) {
        let process = &self.processes[node];
        let Some(machine) = &process.machine else {
            return;
        };
        self.redis_queues.env.time_ms =
            machine.state_view().cluster_time_ms(process.clock.moment(self.now));
        let RedisQueues { queues, env, writers, pending_op_ids, .. } = &mut self.redis_queues;
        let Some(queue) = queues.get_mut(&(node, key)) else {
            return;
        };
        if let Some((id, response)) = pending_op_ids.remove(&(node, key)).zip(response.as_ref()) {
            writers.release_op_id(id, Ok(response));
        }
        let mut turn = queue.advance(response, env);
        if let Some(Request::Put(write) | Request::Delete(write)) = &mut turn.request {
            let id = writers.allocate_op_id(env.time_ms.unwrap_or(0), || env.random());
            write.op_id = Bytes::copy_from_slice(&id.to_be_bytes());
            pending_op_ids.insert((node, key), id);
        }
        if turn.request.is_none() {
            queues.remove(&(node, key));
        }
        for (waiter, results) in turn.done {
            self.command_done(waiter, results);
        }
        if let Some(request) = turn.request {
            self.send_queue_request(node, key, request);
        }
    }

    fn send_queue_request(&mut self, node: usize, key: usize, request: Request) {
        self.redis_queues.serial += 1;
        let attempt = Attempt {
            serial: self.redis_queues.serial,
            client: self.options.workload.clients,
            target: node,
            timeout: u64::from(NODE_REQUEST_TIMEOUT_MS) * 1_000_000,
            call: Call::RedisQueue(key, self.processes[node].boot_count),
            request,
        };
        self.handle_input(node, Input::Request(Box::new(attempt)));
    }

    fn command_done(&mut self, waiter: StrongOpId, results: CommandReplies) {
        let Some(action) = self.strong.action(waiter) else {
            return;
        };
        let reply = match results {
            Ok(replies) => replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Nil),
            Err(error) => error,
        };
        let is_unknown = reply.is_unknown_outcome();
        let response = to_op_result(&action, reply);
        self.end_redis_op(waiter, response, !is_unknown);
    }
}

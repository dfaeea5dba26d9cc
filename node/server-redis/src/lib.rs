//! The Redis interface: Redis clients read and write buckets.
//!
//! Database 0 is the bucket `redis`, database N the bucket `redis-N`, unless `redis_buckets` names
//! others. The server creates these buckets at their first use, in strong mode.
//!
//! `quorate-redis` knows the protocol and the commands; this crate owns the sockets, and passes requests to
//! the node like those of any other client. Of the server, it sees only [`quorate_server::front_end`].
//!
//! | module | task |
//! |---|---|
//! | `connection` | reads commands, and writes their replies in order |
//! | `session` | checks commands; holds a connection's user, database and transaction |
//! | `authorization` | checks the permission that the command table requires |
//! | `dispatch` | calls the handler from the command table |
//! | `read_ahead`, `reply_queue` | bytes before they are parsed, and replies before they are written |
//! | `pipeline_order` | which pipelined commands may run at the same time |
//! | `transaction`, `multi_exec` | what `MULTI` may queue, and how `EXEC` runs it |
//! | `scripts` | the compiled scripts, and their time limit |
//! | `script_limits` | the threads and the memory that scripts and transactions may take |
//! | `caller_identity` | the user of a command, and whether its client is still connected |
//! | `per_user_lru` | the cache of scripts or cursors, in which no user displaces the others |
//! | `blocking_pops`, `blocking_pop_waiters` | blocking pops, and the wait queues of their clients |
//! | `key_queues` | runs one queue for each key in use, and sends its requests to the node |
//! | `key_tables` | the keys that have a queue, shared by all shards |
//! | `shared_state` | the state and the limits that the connections of a shard share |
//! | `keyspace_commands` | commands about several keys, or all |
//! | `hash_and_set_scans` | commands that read a range of a hash or set, in a sorted bucket |
//! | `scan_cursors` | the cursors of scans of such hashes and sets |
//! | `pubsub` | the subscriptions of one connection |
//! | `pubsub_channels` | the subscriptions of the node; publishes messages, and limits the unread ones |
//! | `contended_key_locks` | lets the nodes take turns at a key that all of them write |
//! | `peer_broadcast` | the messages that `pubsub_channels` and `contended_key_locks` send to other nodes |
//! | `broadcast_receiver` | receives the broadcasts of other nodes |
//! | `server_commands` | commands about the server, such as `HELLO` and `CONFIG` |
//! | `info`, `stats` | `INFO`, and the counters that it reports |
//! | `command_info` | `COMMAND`: where the keys of each command are |
//! | `cluster_emulation` | the nodes, as clients for Redis Cluster and Sentinel ask for them |
//! | `readiness` | whether this node is ready for clients now; closes their connections if it is not |
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the front ends are not simulated"
)]

mod authorization;
mod blocking_pop_waiters;
mod blocking_pops;
mod broadcast_receiver;
mod caller_identity;
mod cluster_emulation;
mod command_info;
mod connection;
mod contended_key_locks;
mod dispatch;
mod hash_and_set_scans;
mod info;
mod key_queues;
mod key_tables;
mod keyspace_commands;
mod multi_exec;
mod peer_broadcast;
mod per_user_lru;
mod pipeline_order;
mod pubsub;
mod pubsub_channels;
mod read_ahead;
mod readiness;
mod reply_queue;
mod scan_cursors;
mod script_limits;
mod scripts;
mod server_commands;
mod session;
mod shared_state;
mod slowlog;
mod stats;
mod transaction;

use std::sync::{Arc, OnceLock};

use quorate_server::front_end::{
    ConnectionHandle, HANDSHAKE_TIMEOUT, Host, PortKind, RedisPort, TLS_HANDSHAKE_BYTE,
    TransportSecurity,
};
use tokio::{net::TcpStream, time::timeout};

use self::{connection::serve_connection, shared_state::RedisFrontend};

/// Spawns the tasks that serve the port. Pass this function to [`quorate_server::serve_standalone`].
pub fn start(port: RedisPort) {
    port.process.tasks.clone().spawn(serve(port));
}

/// Accepts connections until the node stops.
async fn serve(RedisPort { process, listener, settings }: RedisPort) {
    let new_frontend = RedisFrontend::factory(&process, settings);
    let frontends = vec![OnceLock::new(); process.shard_count()];
    let frontend_of = |host: Arc<Host>| {
        Arc::clone(frontends[host.shard_index()].get_or_init(|| new_frontend(host)))
    };
    let lead = frontend_of(process.lead());
    broadcast_receiver::start_receiving(&lead);
    process.spawn_until_stop(lead.readiness.clone().watch_node_state());
    let mut listener = Some(listener);
    loop {
        let host = process.host_for_connection(PortKind::Redis);
        let frontend = frontend_of(host.clone());
        let next = lead.readiness.accept_unless_drained(&mut listener, &host.connections);
        let Some(accepted) = next.await else {
            return;
        };
        let handle = host.connections.register_connection(PortKind::Redis, accepted.1);
        lead.stats.count_connection();
        host.spawn_connection(&process.tasks, accepted, |stream| async move {
            Box::pin(negotiate_tls(&frontend, stream, &handle)).await;
        });
    }
}

/// Detects from the first byte whether a client uses TLS, and then serves the connection.
async fn negotiate_tls(
    frontend: &Arc<RedisFrontend>,
    stream: TcpStream,
    handle: &Arc<ConnectionHandle>,
) {
    let mut first = [0];
    let peeked = tokio::select! {
        biased;
        () = frontend.wait_for_close_signal() => return,
        () = handle.closing.cancelled() => return,
        peeked = stream.peek(&mut first) => peeked,
    };
    match peeked {
        Ok(1) if first == [TLS_HANDSHAKE_BYTE] => {
            handle.wait_for_handshake_turn().await;
            let handshake = frontend.tls.borrow().redis.accept(stream);
            let result = tokio::select! {
                biased;
                () = handle.closing.cancelled() => return,
                result = timeout(HANDSHAKE_TIMEOUT, handshake) => result,
            };
            match result {
                Ok(Ok(stream)) => {
                    serve_connection(frontend, stream, TransportSecurity::Tls, handle).await;
                }
                Ok(Err(error)) => tracing::debug!(%error, "redis connection rejected"),
                Err(_) => {}
            }
        }
        Ok(1) => {
            let transport = frontend.plaintext.classify_connection(&stream);
            serve_connection(frontend, stream, transport, handle).await;
        }
        Ok(_) | Err(_) => {}
    }
}

//! The Redis interface: Redis clients read and write buckets.
//!
//! Database 0 is the bucket `redis`, database N the bucket `redis-N`, unless `redis_buckets` names
//! others. The server creates these buckets at their first use, in strong mode.
//!
//! `quorate-redis` knows the protocol and the commands; this module owns the
//! sockets, and passes requests to the node like those of any other client.
//!
//! | module | task |
//! |---|---|
//! | `connection` | reads commands, and writes their replies in order |
//! | `session` | checks commands; holds a connection's user, database and transaction |
//! | `rights` | checks the right that a command's row names |
//! | `dispatch` | calls the handler that a command's row names |
//! | `input`, `outbox` | the bytes before they are parsed, and the replies before they are written |
//! | `order` | which pipelined commands may run at the same time |
//! | `transaction`, `exec` | what `MULTI` may queue, and how `EXEC` runs it |
//! | `scripts` | the compiled scripts, and their time limit |
//! | `rations` | the threads and the memory that scripts and transactions may take |
//! | `caller` | the user of a command, and whether its client is still there |
//! | `fair_cache` | the cache of scripts or cursors, in which no user displaces the others |
//! | `pops`, `waiting` | blocking pops, and the lines of their clients |
//! | `keys` | runs one queue for each key in use, and sends its requests to the node |
//! | `front` | the limits that all connections share |
//! | `database` | commands about several keys, or all |
//! | `collections` | commands that read a range of a hash or set, in a sorted bucket |
//! | `cursors` | the cursors of scans of such hashes and sets |
//! | `pubsub` | the subscriptions of one connection |
//! | `channels` | the subscriptions of the node; publishes messages, and limits the unread ones |
//! | `turns` | lets the nodes take turns at a key that all of them write |
//! | `notes` | what `channels` and `turns` tell other nodes |
//! | `inbox` | receives the notes of other nodes |
//! | `about` | commands about the server, such as `HELLO` and `CONFIG` |
//! | `info`, `stats` | `INFO`, and the counters that it reports |
//! | `command_info` | `COMMAND`: where the keys of each command are |
//! | `topology` | the nodes, as clients for Redis Cluster and Sentinel ask for them |
//! | `standing` | whether this node is of use to clients now; closes their connections if it is not |

mod about;
mod caller;
mod channels;
mod collections;
mod command_info;
mod connection;
mod cursors;
mod database;
mod dispatch;
mod exec;
mod fair_cache;
mod front;
mod inbox;
mod info;
mod input;
mod keys;
mod notes;
mod order;
mod outbox;
mod pops;
mod pubsub;
mod rations;
mod rights;
mod scripts;
mod session;
mod standing;
mod stats;
mod topology;
mod transaction;
mod turns;
mod waiting;

use std::sync::Arc;

use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

use self::connection::converse;
pub(super) use self::front::{Front, RedisSettings};
use crate::{
    access::{Port, Registration, transport::Transport},
    net::listener::{HANDSHAKE_TIMEOUT, TLS_HANDSHAKE},
    observe::audit,
};

/// Accepts connections until the node stops.
pub(super) async fn serve(front: Arc<Front>, listener: TcpListener) {
    inbox::open(&front);
    let watch = front.standing.clone().watch();
    front
        .tasks
        .spawn(front.stop.clone().run_until_cancelled_owned(watch));
    let mut listener = Some(listener);
    while let Some((stream, address)) = front.standing.accept(&mut listener).await {
        let registration = front.host.connections.admit(Port::Redis, address);
        front.stats.count_connection();
        let one = front.clone();
        front.tasks.spawn(audit::from_address(address, async move {
            Box::pin(greet(&one, stream, &registration)).await;
        }));
    }
}

/// Detects from the first byte whether a client uses TLS, and then serves the connection.
async fn greet(front: &Arc<Front>, stream: TcpStream, registration: &Arc<Registration>) {
    let mut first = [0];
    let peeked = tokio::select! {
        biased;
        () = front.closing() => return,
        () = registration.closing.cancelled() => return,
        peeked = stream.peek(&mut first) => peeked,
    };
    match peeked {
        Ok(1) if first == [TLS_HANDSHAKE] => {
            let handshake = front.tls.borrow().redis.accept(stream);
            let shaken = tokio::select! {
                biased;
                () = registration.closing.cancelled() => return,
                shaken = timeout(HANDSHAKE_TIMEOUT, handshake) => shaken,
            };
            match shaken {
                Ok(Ok(stream)) => converse(front, stream, Transport::Tls, registration).await,
                Ok(Err(error)) => tracing::debug!(%error, "redis connection refused"),
                Err(_) => {}
            }
        }
        Ok(1) => {
            let transport = front.plaintext.transport(&stream);
            converse(front, stream, transport, registration).await;
        }
        Ok(_) | Err(_) => {}
    }
}

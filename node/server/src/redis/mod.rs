//! The Redis interface: Redis clients read and write buckets.
//!
//! Database 0 is the bucket `redis`, database N the bucket `redis-N`, unless `redis_buckets` names
//! others. They are created at their first use as strong buckets.
//!
//! `quorate-redis` knows the protocol and the commands; this module owns the
//! sockets, and passes requests to the node like those of any other client.
//!
//! | part | task |
//! |---|---|
//! | `connection` | reads commands, and writes answers in their order |
//! | `awaited` | answers that are not there yet |
//! | `session` | what a connection has chosen: its user, database and transaction |
//! | `strangers` | connections without a token, which give way to others |
//! | `front` | what all connections share |
//! | `keys` | one queue for each key in use |
//! | `database` | commands about all keys, or several |
//! | `about` | what clients ask about the server |

mod about;
mod awaited;
mod connection;
mod database;
mod front;
mod keys;
mod session;
mod strangers;

use std::{sync::Arc, time::Duration};

use quorate_wire::Limit;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::OwnedSemaphorePermit,
    time::timeout,
};

pub(super) use self::front::{Front, Settings};
use self::{connection::converse, strangers::Stranger};
use super::listener::accept;

/// The first byte of a TLS handshake. No command begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection takes to close for another one.
const REPLACED_WITHIN: Duration = Duration::from_secs(1);

/// Accepts connections until the node stops.
pub(super) async fn serve(front: Arc<Front>, listener: TcpListener) {
    while let Some(stream) = accept(&listener, &front.stop, || {}).await {
        let Some(place) = place(&front).await else {
            front.host.metrics.refused(Limit::RedisConnections);
            let refusal = b"-ERR max number of clients reached\r\n";
            let _ = stream.try_write(refusal);
            continue;
        };
        let (one, stranger) = (front.clone(), front.strangers.admit());
        front.tasks.spawn(async move {
            one.host.metrics.connected("redis", 1);
            Box::pin(greet(&one, stream, stranger)).await;
            one.host.metrics.connected("redis", -1);
            drop(place);
        });
    }
}

/// A place for a new connection. None if all are taken by clients that have given a token.
async fn place(front: &Front) -> Option<OwnedSemaphorePermit> {
    let places = &front.connections;
    if let Ok(place) = places.clone().try_acquire_owned() {
        return Some(place);
    }
    if !front.strangers.replace() {
        return None;
    }
    let freed = timeout(REPLACED_WITHIN, places.clone().acquire_owned());
    freed.await.ok()?.ok()
}

/// Finds out whether a client uses TLS.
async fn greet(front: &Arc<Front>, stream: TcpStream, stranger: Stranger) {
    let mut first = [0];
    let peeked = tokio::select! {
        biased;
        () = front.stop.cancelled() => return,
        () = stranger.replaced.cancelled() => return,
        peeked = stream.peek(&mut first) => peeked,
    };
    match peeked {
        Ok(1) if first == [TLS_HANDSHAKE] => {
            let handshake = front.tls.borrow().accept(stream);
            let shaken = tokio::select! {
                biased;
                () = stranger.replaced.cancelled() => return,
                shaken = timeout(HANDSHAKE_TIMEOUT, handshake) => shaken,
            };
            match shaken {
                Ok(Ok(stream)) => converse(front, stream, stranger).await,
                Ok(Err(error)) => tracing::debug!(%error, "redis connection refused"),
                Err(_) => {}
            }
        }
        Ok(1) => converse(front, stream, stranger).await,
        Ok(_) | Err(_) => {}
    }
}

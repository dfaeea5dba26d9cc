//! Answers that are not there yet.

use quorate_redis::{
    command::{Joined, join},
    queue::Answers,
    resp::Reply,
};
use tokio::sync::{mpsc, oneshot};

/// An answer, or where it will come from.
pub(super) enum Awaited {
    Ready(Reply),
    /// The only answer of a command on one key.
    One(oneshot::Receiver<Answers>),
    /// A command on several keys, and whether it writes.
    Many(Vec<oneshot::Receiver<Answers>>, Joined, bool),
    /// A transaction.
    All(oneshot::Receiver<Answers>),
    /// No answer, but somebody who wants to know that all earlier ones are there.
    Settled(oneshot::Sender<()>),
}

/// Answers that wait to be written, each with its version of the protocol.
pub(super) type Answering = mpsc::Sender<(u8, Awaited)>;

async fn answers(receiver: oneshot::Receiver<Answers>) -> Answers {
    let gone = || Reply::Error("UNKNOWN the node stops".to_owned());
    receiver.await.unwrap_or_else(|_| Err(gone()))
}

/// The answer to a single step.
pub(super) async fn one(receiver: oneshot::Receiver<Answers>) -> Reply {
    match answers(receiver).await {
        Ok(replies) => replies
            .and_then(|mut replies| replies.pop())
            .unwrap_or(Reply::Nil),
        Err(error) => error,
    }
}

impl Awaited {
    /// The answer, once it is known. None if nothing is to be written.
    pub(super) async fn reply(self) -> Option<Reply> {
        Some(match self {
            Self::Ready(reply) => reply,
            Self::One(receiver) => one(receiver).await,
            Self::All(receiver) => match answers(receiver).await {
                Ok(replies) => replies.map_or(Reply::NilArray, Reply::Array),
                Err(error) => error,
            },
            Self::Many(receivers, joined, writes) => {
                let mut replies = Vec::with_capacity(receivers.len());
                for receiver in receivers {
                    replies.push(one(receiver).await);
                }
                join(replies, joined, writes)
            }
            Self::Settled(waiting) => {
                // An error means that the reader is gone.
                let _ = waiting.send(());
                return None;
            }
        })
    }
}

//! Sessions: reads that never go back to older versions, even if some replicas are behind.
//!
//! A session remembers the context of everything it has read and written, and sends it with each
//! read. Only nodes can decode a context. The coordinator compares it with the answers of the
//! replicas. If they lack a version, it asks all other replicas, and if none has it, the read
//! fails. So a session never reads anything older than it has seen, for any r and w.

mod seen;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::{Bytes, BytesMut};

pub(crate) use self::seen::Mark;
use self::seen::{Place, Seen};
use crate::{
    Client, Context,
    error::ReadError,
    ops::{Delete, Get, Got, Put, Written},
    value::TextError,
};
use quorate_wire::{ErrorBody, ErrorCode, Limit, SessionToken};

/// Default number of keys that a session remembers.
const KEYS_MAX: usize = 10_000;

/// Guarantees read-your-writes and monotonic reads.
///
/// The guarantees hold for each key that the session remembers:
///
/// - *read your writes*: a get returns the acknowledged writes of the session, or later versions
///   that replaced them;
/// - *monotonic reads*: a get returns everything that an earlier get of the session returned, or
///   later versions that replaced it;
/// - *writes follow reads*: a put or delete replaces the versions that the session has seen, and no
///   others.
///
/// This is true for every r and w, even 1, and through failures and ring changes. A get that cannot
/// guarantee it fails with [`ReadError::Stale`]. With a sloppy quorum, a write may be stored only
/// on fallbacks, as a hint. Until the hint is delivered, reads of that key fail with `Stale` too.
/// Writes with an unknown outcome are not guaranteed to be visible. There is no order between
/// different keys.
///
/// By default a session remembers 10,000 keys, and forgets the least recently used first. Reads of
/// a forgotten key have no guarantees. Many tasks can share a session, and another process can
/// continue it from its [text](Self::to_text).
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let session = client.session();
/// session.put("default", "greeting", "hello").w(1).send().await?;
/// let got = session.get("default", "greeting").r(1).send().await?;
/// assert_eq!(got.value().map(|value| &value[..]), Some(&b"hello"[..]));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Session {
    client: Client,
    seen: Arc<Mutex<Seen>>,
}

impl Client {
    /// A new session.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// let session = client.session();
    /// session.get("default", "greeting").send().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn session(&self) -> Session {
        self.session_of(KEYS_MAX)
    }

    /// A new session that remembers at most `keys_max` keys.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) {
    /// let one_user = client.session_of(100);
    /// # }
    /// ```
    #[must_use]
    pub fn session_of(&self, keys_max: usize) -> Session {
        Session {
            client: self.clone(),
            seen: Arc::new(Mutex::new(Seen::new(keys_max))),
        }
    }
}

impl Session {
    /// Reads a key. The result contains nothing older than what this session has seen.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(session: Session) -> Result<(), ReadError> {
    /// match session.get("default", "greeting").r(1).send().await {
    ///     Ok(got) => println!("{:?}", got.value()),
    ///     Err(ReadError::Stale(why)) => println!("nobody who can be reached has it: {why}"),
    ///     Err(other) => return Err(other),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, bucket: impl Into<String>, key: impl AsRef<[u8]>) -> Get<'_> {
        self.client.get(bucket, key).within(self)
    }

    /// Writes a value, which replaces the versions that this session has seen.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(session: Session) -> Result<(), Box<dyn std::error::Error>> {
    /// session.get("default", "greeting").send().await?;
    /// session.put("default", "greeting", "good morning").send().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(
        &self,
        bucket: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Put<'_> {
        self.client.put(bucket, key, value).within(self)
    }

    /// Deletes the versions of a key that this session has seen.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(session: Session) -> Result<(), WriteError> {
    /// session.delete("default", "greeting").send().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete(&self, bucket: impl Into<String>, key: impl AsRef<[u8]>) -> Delete<'_> {
        self.client.delete(bucket, key).within(self)
    }

    /// Forgets a key, so that the next read may return older versions.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(session: &Session) {
    /// session.forget("default", "greeting");
    /// # }
    /// ```
    pub fn forget(&self, bucket: &str, key: impl AsRef<[u8]>) {
        self.seen().forget(&place(bucket, key.as_ref()));
    }

    /// Number of keys that the session remembers.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(session: &Session) {
    /// println!("{} keys", session.len());
    /// # }
    /// ```
    #[must_use]
    pub fn len(&self) -> usize {
        self.seen().len()
    }

    /// Whether the session remembers no keys.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(client: &Client) {
    /// assert!(client.session().is_empty());
    /// # }
    /// ```
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The state of the session as text for another process, for example in a cookie. The text
    /// contains the names of buckets and keys. Only nodes can read the contexts in it, and any
    /// client that may read the keys can use them.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(first: &Session, second: &Session) -> Result<(), TextError> {
    /// second.take_in(&first.to_text())?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn to_text(&self) -> String {
        let token = SessionToken {
            keys: self.seen().to_keys(),
        };
        let mut out = BytesMut::new();
        token.append_to(&mut out);
        URL_SAFE_NO_PAD.encode(out)
    }

    /// Adds what another session has seen, from its [text](Self::to_text).
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # fn example(client: &Client, cookie: &str) -> Result<(), TextError> {
    /// let session = client.session();
    /// session.take_in(cookie)?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn take_in(&self, text: &str) -> Result<(), TextError> {
        let bytes = URL_SAFE_NO_PAD.decode(text);
        let bytes = bytes.map_err(|_| TextError::Session)?;
        let token = SessionToken::decode(&bytes).ok_or(TextError::Session)?;
        self.seen().add(token.keys);
        Ok(())
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The contexts that a read of this key must cover.
    pub(crate) fn marks(&self, bucket: &str, key: &[u8]) -> Vec<Mark> {
        self.seen().marks(&place(bucket, key))
    }

    /// Records the answer of a read that was sent with `sent`.
    pub(crate) fn read(
        &self,
        (bucket, key): (&str, &[u8]),
        sent: &[Mark],
        got: &Got,
    ) -> Result<(), ReadError> {
        let read = self
            .seen()
            .read(&place(bucket, key), sent, got.context.as_ref());
        read.map_err(|_| {
            let message = "what this session wrote is with fallbacks, and no replica has it yet";
            ReadError::Stale(ErrorBody::new(ErrorCode::Stale, message))
        })
    }

    /// Registers a write, until the returned guard is dropped.
    pub(crate) async fn begin(&self, bucket: &str, key: &[u8]) -> Result<Writing<'_>, ErrorBody> {
        let place = place(bucket, key);
        let mut begun = self.seen().begin_write(&place);
        if begun.is_err() {
            // Concurrent writes have left too many contexts. A read merges them into one.
            let got = self.get(bucket, key).send().await;
            got.map_err(|error| error.body().clone())?;
            begun = self.seen().begin_write(&place);
        }
        let Ok(context) = begun else {
            let message = "too many writes of this key are under way in this session";
            return Err(ErrorBody::overloaded(Limit::SessionContexts, message));
        };
        Ok(Writing {
            session: self,
            place,
            context,
        })
    }
}

/// A write in progress.
#[derive(Debug)]
pub(crate) struct Writing<'a> {
    session: &'a Session,
    place: Place,
    /// The context to send, unless the caller sets one.
    pub(crate) context: Option<Context>,
}

impl Writing<'_> {
    /// Records the acknowledgement of a write that was sent with this context.
    pub(crate) fn wrote(&self, sent: Option<&Context>, written: &Written) {
        let mark = Mark {
            context: written.context.clone(),
            settled: written.hinted == 0,
        };
        self.session.seen().wrote(&self.place, sent, mark);
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.session.seen().end_write(&self.place);
    }
}

fn place(bucket: &str, key: &[u8]) -> Place {
    (bucket.to_owned(), Bytes::copy_from_slice(key))
}

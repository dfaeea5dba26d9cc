//! Writes and deletes of a key.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Client, Context, OpId, Session,
    call::{Effect, unexpected},
    error::WriteError,
};
use quorate_wire::{
    Condition, ErrorBody, ErrorCode, Request, Response, Update, Version, WriteReply, WriteRequest,
};

impl Client {
    /// Writes a value. Without a context, it becomes a sibling of the existing values.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let got = client.get("default", "greeting").send().await?;
    /// let mut put = client.put("default", "greeting", "good morning").w(2);
    /// if let Some(context) = &got.context {
    ///     put = put.context(context);
    /// }
    /// let written = put.send().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(
        &self,
        bucket: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Put<'_> {
        Put::new(
            self,
            bucket.into(),
            Bytes::copy_from_slice(key.as_ref()),
            value.into(),
        )
    }

    /// Deletes the values that a context covers. Without a context, the delete adds a tombstone,
    /// and removes nothing from a bucket with siblings.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(context) = client.get("default", "greeting").send().await?.context {
    ///     client.delete("default", "greeting").context(&context).send().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete(&self, bucket: impl Into<String>, key: impl AsRef<[u8]>) -> Delete<'_> {
        Delete::new(self, bucket.into(), Bytes::copy_from_slice(key.as_ref()))
    }

    /// Adds to a number in a strong bucket. The value is the number as decimal text, and a missing
    /// key counts as 0. The answer has the sum.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), WriteError> {
    /// let written = client.increment("counters", "visits", 1).send().await?;
    /// println!("{:?} visits", written.number);
    /// # Ok(())
    /// # }
    /// ```
    pub fn increment(&self, bucket: impl Into<String>, key: impl AsRef<[u8]>, by: i64) -> Put<'_> {
        let mut put = self.put(bucket, key, by.to_string());
        put.0.request.update = Update::Increment;
        put
    }

    /// Appends to a value in a strong bucket.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), WriteError> {
    /// client.append("logs", "today", "another line\n").send().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn append(
        &self,
        bucket: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Put<'_> {
        let mut put = self.put(bucket, key, value);
        put.0.request.update = Update::Append;
        put
    }
}

/// A write that reached its quorum.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), WriteError> {
/// let written = client.put("default", "k", "v").send().await?;
/// println!("{}: on disk on {}", written.op_id, written.durable_on.join(", "));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Covers exactly the versions in `siblings`.
    pub context: Context,
    /// All versions live at the coordinator after the write.
    pub siblings: Vec<Version>,
    /// Names of the distinct nodes that had the write on disk before this answer.
    pub durable_on: Vec<String>,
    /// Names of the distinct nodes that had the write, also if only in memory.
    pub stored_on: Vec<String>,
    /// How many of `stored_on` are primaries.
    pub primaries: u8,
    /// How many fallbacks keep the write as a hint.
    pub hinted: u8,
    /// The operation id.
    pub op_id: OpId,
    /// In strong buckets: the key's version after the write.
    pub version: Option<u64>,
    /// The sum after an [`increment`](Client::increment).
    pub number: Option<i64>,
}

/// The common part of puts and deletes.
#[derive(Clone, Debug)]
struct Write<'a> {
    client: &'a Client,
    request: WriteRequest,
    op_id: Option<OpId>,
    /// True if the operation id is new, so that it cannot have been sent before.
    fresh: bool,
    timeout: Option<Duration>,
    session: Option<&'a Session>,
}

impl<'a> Write<'a> {
    fn new(client: &'a Client, bucket: String, key: Bytes, value: Option<Bytes>) -> Self {
        let request = WriteRequest {
            bucket,
            key,
            value,
            ..WriteRequest::default()
        };
        Self {
            client,
            request,
            op_id: None,
            fresh: false,
            timeout: None,
            session: None,
        }
    }

    fn condition(&mut self, condition: Condition, context: Option<&Context>) {
        self.request.condition = condition;
        if let Some(context) = context {
            self.request.context = Some(context.as_bytes().clone());
        }
    }

    async fn send(mut self) -> Result<Written, WriteError> {
        let Some(session) = self.session else {
            return self.ask().await;
        };
        let begun = session.begin(&self.request.bucket, &self.request.key);
        let writing = begun.await.map_err(not_begun)?;
        if self.request.context.is_none() && self.request.condition != Condition::IfAbsent {
            let seen = writing.context.as_ref();
            self.request.context = seen.map(|context| context.as_bytes().clone());
        }
        let sent = self.request.context.clone().map(Context::from_bytes);
        let written = self.ask().await?;
        if written.version.is_none() {
            writing.wrote(sent.as_ref(), &written);
        }
        Ok(written)
    }

    async fn ask(mut self) -> Result<Written, WriteError> {
        // The caller chose this id. An earlier process may have sent it and died before the answer.
        self.request.retry |= self.op_id.is_some() && !self.fresh;
        let op_id = self.op_id.unwrap_or_else(|| self.client.op_id());
        self.request.op_id = op_id.to_bytes();
        let request = if self.request.value.is_some() {
            Request::Put(self.request)
        } else {
            Request::Delete(self.request)
        };
        let effect = Effect::Idempotent;
        let response = self.client.call(request, effect, self.timeout).await?;
        let Response::Written(reply) = response else {
            return Err(unexpected(&response).into());
        };
        Ok(written(reply, op_id))
    }
}

/// The error of a write that was never sent, so its outcome is not unknown.
fn not_begun(error: ErrorBody) -> WriteError {
    if error.code == ErrorCode::UnknownOutcome {
        let message = format!("{}; nothing was applied", error.message);
        return ErrorBody::new(ErrorCode::Unavailable, message).into();
    }
    error.into()
}

fn written(reply: WriteReply, op_id: OpId) -> Written {
    Written {
        context: Context::from_bytes(reply.context),
        siblings: reply.siblings,
        durable_on: reply.durable_on,
        stored_on: reply.stored_on,
        primaries: reply.primaries,
        hinted: reply.hinted,
        op_id,
        version: reply.version,
        number: reply.number,
    }
}

/// A put, to be sent with `send`.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), WriteError> {
/// let day = std::time::Duration::from_hours(24);
/// client.put("default", "k", "v").w(3).pw(2).sloppy(false).ttl(day).send().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is written until it is sent"]
pub struct Put<'a>(Write<'a>);

/// A delete, to be sent with `send`.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client, seen: Context) -> Result<(), WriteError> {
/// client.delete("default", "k").context(&seen).w(3).send().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is deleted until it is sent"]
pub struct Delete<'a>(Write<'a>);

impl<'a> Put<'a> {
    fn new(client: &'a Client, bucket: String, key: Bytes, value: Bytes) -> Self {
        Self(Write::new(client, bucket, key, Some(value)))
    }

    /// The time after which the value expires; zero means never.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        let ttl = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.0.request.ttl_ms = Some(ttl);
        self
    }

    /// When the value expires, in Unix milliseconds by the cluster's time, instead of a
    /// [`ttl`](Self::ttl).
    pub const fn expires_at_ms(mut self, at: u64) -> Self {
        self.0.request.expires_at_ms = Some(at);
        self
    }
}

impl<'a> Delete<'a> {
    fn new(client: &'a Client, bucket: String, key: Bytes) -> Self {
        Self(Write::new(client, bucket, key, None))
    }
}

/// The options that puts and deletes share.
macro_rules! write_options {
    ($builder:ident, $verb:literal) => {
        impl<'a> $builder<'a> {
            pub(crate) const fn within(mut self, session: &'a Session) -> Self {
                self.0.session = Some(session);
                self
            }

            /// Replaces exactly the versions that this context covers.
            pub fn context(mut self, context: &Context) -> Self {
                self.0.request.context = Some(context.as_bytes().clone());
                self
            }

            /// Writes only if the live versions are exactly those that the context covers, and
            /// replaces them. If the write is refused, it was certainly not applied. In strong
            /// buckets this is exact. In others it is advisory: two racing writers may both
            /// succeed, and their values become siblings.
            ///
            /// ```no_run
            /// # use quorate_client::*;
            /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
            /// let got = client.get("default", "k").send().await?;
            /// let Some(context) = got.context else { return Ok(()) };
            #[doc = concat!("let write = client.", $verb, ".if_match(&context);")]
            /// match write.send().await {
            ///     Ok(_) => println!("nobody came between"),
            ///     Err(WriteError::Conflict(_)) => println!("somebody did; nothing was changed"),
            ///     Err(other) => return Err(other.into()),
            /// }
            /// # Ok(())
            /// # }
            /// ```
            pub fn if_match(mut self, context: &Context) -> Self {
                self.0.condition(Condition::IfMatch, Some(context));
                self
            }

            /// Writes only if no live value exists. Exact only in strong buckets, as
            /// [`if_match`](Self::if_match).
            ///
            /// ```no_run
            /// # use quorate_client::*;
            /// # async fn example(client: Client) -> Result<(), WriteError> {
            #[doc = concat!("client.", $verb, ".if_absent().send().await?;")]
            /// # Ok(())
            /// # }
            /// ```
            pub fn if_absent(mut self) -> Self {
                self.0.condition(Condition::IfAbsent, None);
                self
            }

            /// Writes only if the key has this version; 0 means that it does not exist. Only for
            /// strong buckets.
            ///
            /// ```no_run
            /// # use quorate_client::*;
            /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
            /// let version = client.get("locks", "k").send().await?.version.unwrap_or(0);
            #[doc = concat!("client.", $verb, ".if_version(version).send().await?;")]
            /// # Ok(())
            /// # }
            /// ```
            pub const fn if_version(mut self, version: u64) -> Self {
                self.0.request.if_version = Some(version);
                self
            }

            /// Distinct nodes that must have the write on disk.
            pub const fn w(mut self, w: u8) -> Self {
                self.0.request.w = Some(w);
                self
            }

            /// How many of these nodes must be primaries.
            pub const fn pw(mut self, pw: u8) -> Self {
                self.0.request.pw = Some(pw);
                self
            }

            /// Whether fallbacks may replace primaries that are down.
            pub const fn sloppy(mut self, sloppy: bool) -> Self {
                self.0.request.sloppy = Some(sloppy);
                self
            }

            /// The operation id: a write that is repeated with the same id is applied once. By
            /// default, all attempts of this call share a random id. An id that is set here may
            /// have been sent before, so the coordinator first asks a quorum whether the write was
            /// applied. That quorum must be up.
            pub const fn op_id(mut self, id: OpId) -> Self {
                self.0.op_id = Some(id);
                self.0.fresh = false;
                self
            }

            /// As [`op_id`](Self::op_id), for an id from [`Client::op_id`] that was never sent, so
            /// that no quorum has to be asked. To repeat the write, use [`op_id`](Self::op_id).
            pub const fn new_op_id(mut self, id: OpId) -> Self {
                self.0.op_id = Some(id);
                self.0.fresh = true;
                self
            }

            /// Dates the write back to this time, in unix milliseconds. Where the last write wins, it then
            /// replaces what its context covers, and loses against every other write since that time.
            /// Other buckets may refuse a write that is dated back.
            pub const fn issued_at_ms(mut self, at_ms: u64) -> Self {
                self.0.request.issued_ms = at_ms;
                self
            }

            /// The timeout.
            pub const fn timeout(mut self, timeout: Duration) -> Self {
                self.0.timeout = Some(timeout);
                self
            }

            /// Writes, with retries where they help, until the timeout.
            pub async fn send(self) -> Result<Written, WriteError> {
                self.0.send().await
            }
        }
    };
}

write_options!(Put, "put(\"default\", \"k\", \"v\")");
write_options!(Delete, "delete(\"default\", \"k\")");

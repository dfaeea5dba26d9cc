//! Reads of a key, and `explain`, which shows the copy of each replica.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Client, Context, Session,
    call::{Effect, unexpected},
    error::ReadError,
};
use quorate_wire::{
    ErrorBody, ErrorCode, ExplainReply, ExplainRequest, GetReply, GetRequest, Request, Response,
    Version,
};

impl Client {
    /// Reads a key: all its siblings, and a context for the next write.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// let got = client.get("default", "greeting").r(2).send().await?;
    /// for sibling in &got.siblings {
    ///     println!("{:?}", sibling.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, bucket: impl Into<String>, key: impl AsRef<[u8]>) -> Get<'_> {
        Get::new(self, bucket.into(), Bytes::copy_from_slice(key.as_ref()))
    }

    /// Asks every replica of a key for its copy.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// let explained = client.explain("default", "greeting").send().await?;
    /// for replica in &explained.replicas {
    ///     println!("{} {}: {}", replica.node, replica.role, replica.state);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn explain(&self, bucket: impl Into<String>, key: impl AsRef<[u8]>) -> Explain<'_> {
        Explain::new(self, bucket.into(), Bytes::copy_from_slice(key.as_ref()))
    }
}

/// The result of a get.
///
/// ```
/// use quorate_client::{Got, wire::{GetReply, Version}};
///
/// let version = |value: &'static str| Version {
///     value: Some(value.into()),
///     ..Version::default()
/// };
/// let one = GetReply { siblings: vec![version("milk")], ..GetReply::default() };
/// assert_eq!(Got::from(one).value().map(|value| &value[..]), Some(&b"milk"[..]));
/// // Written by two who had not seen each other: none of them is *the* value.
/// let two = GetReply { siblings: vec![version("milk"), version("eggs")], ..GetReply::default() };
/// assert_eq!(Got::from(two).value(), None);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Got {
    /// The live values: several if they were written concurrently, none if the key does not exist.
    pub siblings: Vec<Version>,
    /// The context for the next write of this key. Deleted keys have one too.
    pub context: Option<Context>,
    /// Replicas asked.
    pub asked: u8,
    /// Replicas that answered in time.
    pub answered: u8,
    /// How many of these answers came from other nodes, which keep writes for replicas that are down.
    pub fallbacks: u8,
    /// In strong buckets: rises with each write of the key; 0 if the key does not exist. It can
    /// serve as a fencing token.
    pub version: Option<u64>,
    /// Of a background read: the share of the time that the node can spare for such work, in
    /// thousandths. The reader should rest for the remainder.
    pub share: Option<u32>,
}

impl Got {
    /// The value, if there is exactly one.
    #[must_use]
    pub fn value(&self) -> Option<&Bytes> {
        match &self.siblings[..] {
            [one] => one.value.as_ref(),
            _ => None,
        }
    }
}

impl From<GetReply> for Got {
    fn from(reply: GetReply) -> Self {
        Self {
            siblings: reply.siblings,
            context: reply.context.map(Context::from_bytes),
            asked: reply.asked,
            answered: reply.answered,
            fallbacks: reply.fallbacks,
            version: reply.version,
            share: reply.share,
        }
    }
}

/// A get, to be sent with `send`.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), ReadError> {
/// let timeout = std::time::Duration::from_millis(200);
/// let got = client.get("default", "k").r(2).pr(1).timeout(timeout).send().await?;
/// println!("{} of {} replicas answered", got.answered, got.asked);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is read until it is sent"]
pub struct Get<'a> {
    client: &'a Client,
    request: GetRequest,
    timeout: Option<Duration>,
    session: Option<&'a Session>,
}

impl<'a> Get<'a> {
    fn new(client: &'a Client, bucket: String, key: Bytes) -> Self {
        let request = GetRequest {
            bucket,
            key,
            ..GetRequest::default()
        };
        Self {
            client,
            request,
            timeout: None,
            session: None,
        }
    }

    pub(crate) const fn within(mut self, session: &'a Session) -> Self {
        self.session = Some(session);
        self
    }

    pub(crate) const fn background(mut self, background: bool) -> Self {
        self.request.background = background;
        self
    }

    /// Replicas that must answer.
    pub const fn r(mut self, r: u8) -> Self {
        self.request.r = Some(r);
        self
    }

    /// How many of these replicas must be primaries.
    pub const fn pr(mut self, pr: u8) -> Self {
        self.request.pr = Some(pr);
        self
    }

    /// The timeout.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Reads the key.
    pub async fn send(self) -> Result<Got, ReadError> {
        let Some(session) = self.session else {
            return ask(self.client, self.request, self.timeout).await;
        };
        let (bucket, key) = (self.request.bucket.clone(), self.request.key.clone());
        let sent = session.marks(&bucket, &key);
        let seen = sent.iter().map(|mark| mark.context.as_bytes().clone());
        let mut request = self.request;
        request.seen = seen.collect();
        let bad = |body: &ErrorBody| !sent.is_empty() && body.code == ErrorCode::BadContext;
        let got = match ask(self.client, request.clone(), self.timeout).await {
            Err(ReadError::Invalid(body)) if bad(&body) => {
                // The bucket was dropped and created again, so the old versions no longer exist.
                session.forget(&bucket, &key);
                request.seen = Vec::new();
                ask(self.client, request, self.timeout).await?
            }
            answer => answer?,
        };
        // A strong key never goes back, so there is nothing to remember.
        if got.version.is_none() {
            session.read((&bucket, &key), &sent, &got)?;
        }
        Ok(got)
    }
}

async fn ask(
    client: &Client,
    request: GetRequest,
    timeout: Option<Duration>,
) -> Result<Got, ReadError> {
    let call = client.call(Request::Get(request), Effect::Read, timeout);
    let response = call.await?;
    let Response::Got(reply) = response else {
        return Err(unexpected(&response).into());
    };
    Ok(reply.into())
}

/// An explain, to be sent with `send`.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), ReadError> {
/// let explained = client.explain("default", "k").send().await?;
/// println!("partition {}", explained.partition);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is asked until it is sent"]
pub struct Explain<'a> {
    client: &'a Client,
    request: ExplainRequest,
    timeout: Option<Duration>,
}

impl<'a> Explain<'a> {
    fn new(client: &'a Client, bucket: String, key: Bytes) -> Self {
        let request = ExplainRequest {
            bucket,
            key,
            timeout_ms: 0,
        };
        Self {
            client,
            request,
            timeout: None,
        }
    }

    /// The timeout.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Asks the replicas.
    pub async fn send(self) -> Result<ExplainReply, ReadError> {
        let request = Request::Explain(self.request);
        let call = self.client.call(request, Effect::Read, self.timeout);
        let response = call.await?;
        let Response::Explained(reply) = response else {
            return Err(unexpected(&response).into());
        };
        Ok(reply)
    }
}

//! Listing keys, page by page.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use crate::{
    Client,
    call::{Effect, unexpected},
    error::ReadError,
};
use quorate_wire::{KeyItem, KeysReply, KeysRequest, Request, Response};

/// Keys in a page.
const PAGE: u32 = 1000;

impl Client {
    /// Lists the keys of a bucket in no useful order. Pages are fetched while the listing is read.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// let mut keys = client.keys("default").prefix("user/");
    /// while let Some(key) = keys.next().await {
    ///     println!("{:?}", key?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn keys(&self, bucket: impl Into<String>) -> Keys<'_> {
        Keys::new(self, bucket.into())
    }
}

/// A listing of keys, fetched page by page while it is read.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), ReadError> {
/// let mut keys = client.keys("default").prefix("user/").limit(10);
/// while let Some(key) = keys.next().await {
///     println!("{:?}", key?);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is listed until it is read"]
pub struct Keys<'a> {
    client: &'a Client,
    request: KeysRequest,
    timeout: Option<Duration>,
    left: u64,
    page: VecDeque<KeyItem>,
    last_page: bool,
}

/// A page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// At most 1,000 keys, in the order of their tokens.
    pub keys: Vec<Bytes>,
    /// The [digest](KeyItem::digest) of each key.
    pub digests: Vec<Option<u64>>,
    /// Where the next page begins; `None` at the end. It stays valid when the ring changes.
    pub cursor: Option<Bytes>,
}

impl<'a> Keys<'a> {
    fn new(client: &'a Client, bucket: String) -> Self {
        let request = KeysRequest {
            bucket,
            ..KeysRequest::default()
        };
        Self {
            client,
            request,
            timeout: None,
            left: u64::MAX,
            page: VecDeque::new(),
            last_page: false,
        }
    }

    /// Only keys that begin with these bytes.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.request.prefix = Bytes::copy_from_slice(prefix.as_ref());
        self
    }

    /// Limits the number of keys.
    pub const fn limit(mut self, limit: u64) -> Self {
        self.left = limit;
        self
    }

    /// How many replicas of each key must answer: 1 to n, instead of the bucket's r. With fewer, the
    /// listing may miss acknowledged keys. Nodes before release 0.1.2 ignore this.
    pub const fn r(mut self, r: u8) -> Self {
        self.request.r = Some(r);
        self
    }

    /// The timeout of each page.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Continues where an earlier listing of this bucket ended; see [`Page::cursor`].
    pub fn after(mut self, cursor: impl Into<Bytes>) -> Self {
        self.request.cursor = cursor.into();
        self
    }

    /// The next page, of at most `most` keys (1 to 1,000). It may be empty; `None` is the end.
    /// After an error, call it again to continue.
    pub async fn page(&mut self, most: u32) -> Option<Result<Page, ReadError>> {
        if self.last_page || self.left == 0 {
            return None;
        }
        let reply = match self.fetch(most).await {
            Ok(reply) => reply,
            Err(error) => return Some(Err(error)),
        };
        self.left -= self.left.min(reply.items.len() as u64);
        Some(Ok(Page {
            digests: reply.items.iter().map(|item| item.digest).collect(),
            keys: reply.items.into_iter().map(|item| item.key).collect(),
            cursor: reply.cursor,
        }))
    }

    /// The next key; `None` at the end. After an error, call it again to continue.
    pub async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        while self.left > 0 {
            if let Some(item) = self.page.pop_front() {
                self.left -= 1;
                return Some(Ok(item.key));
            }
            if self.last_page {
                return None;
            }
            match self.fetch(PAGE).await {
                Ok(reply) => self.page = reply.items.into(),
                Err(error) => return Some(Err(error)),
            }
        }
        None
    }

    async fn fetch(&mut self, most: u32) -> Result<KeysReply, ReadError> {
        self.request.limit = u32::try_from(self.left).map_or(most, |left| left.min(most));
        let request = Request::Keys(self.request.clone());
        let call = self.client.call(request, Effect::Read, self.timeout);
        let response = call.await?;
        let Response::Keys(reply) = response else {
            return Err(unexpected(&response).into());
        };
        self.last_page = reply.cursor.is_none();
        self.request.cursor = reply.cursor.clone().unwrap_or_default();
        Ok(reply)
    }
}

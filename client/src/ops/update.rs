//! `update`: reads a key, merges its siblings, and writes the result.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::write::Written;
use crate::{
    Client,
    error::{UpdateError, WriteError},
};
use quorate_wire::Version;

/// First pause after a conflict with another writer; doubles each time.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

impl Client {
    /// Reads a key, merges its siblings with `merge`, and replaces them with the result. If the key
    /// does not exist, `merge` gets no siblings. If another client writes at the same time,
    /// everything is repeated until the client's timeout, so `merge` may run several times.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(client: Client) -> Result<(), UpdateError> {
    /// // A set of words, kept as lines: siblings are united, then one word is added.
    /// client
    ///     .update("default", "words", |siblings| {
    ///         let values = siblings.iter().filter_map(|sibling| sibling.value.as_ref());
    ///         let texts = values.map(|value| String::from_utf8_lossy(value).into_owned());
    ///         let mut words: std::collections::BTreeSet<String> = texts
    ///             .flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>())
    ///             .collect();
    ///         words.insert("another".to_owned());
    ///         words.into_iter().collect::<Vec<_>>().join("\n")
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn update<V: Into<Bytes>>(
        &self,
        bucket: &str,
        key: impl AsRef<[u8]>,
        mut merge: impl FnMut(&[Version]) -> V,
    ) -> Result<Written, UpdateError> {
        let key = key.as_ref();
        let deadline = Instant::now() + self.timeout();
        let mut pause = PAUSE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let get = self.get(bucket, key).timeout(left);
            let got = get.send().await.map_err(UpdateError::Read)?;
            let value = merge(&got.siblings).into();
            let left = deadline.saturating_duration_since(Instant::now());
            let put = self.put(bucket, key, value).timeout(left);
            let put = match &got.context {
                Some(context) => put.if_match(context),
                None => put.if_absent(),
            };
            match put.send().await {
                Err(WriteError::Conflict(_)) if Instant::now() + pause < deadline => {
                    sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                }
                result => return result.map_err(UpdateError::Write),
            }
        }
    }
}

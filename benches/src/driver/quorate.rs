//! Drives Quorate through its client library, with the library's default retries and routing.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use quorate_client::{
    Client, Context, Profile,
    admin::{BucketInfo, BucketSettings},
    raw,
};
use quorate_wire::{ErrorBody, ErrorCode, Mode};

use crate::{
    driver::{Driver, ReadValues, StoreIdentity},
    key_value_generator::{from_document, to_patch},
    options::{OpMix, RunOptions},
};

/// In a sorted bucket, all benchmark records are items under this key.
const COLLECTION: &str = "records";
/// The number of fields in a document of workload patch.
const DOCUMENT_FIELDS: usize = 20;
/// How often a run tries to create its bucket. Simultaneous runs compete, and only one at a time succeeds.
const CREATE_ATTEMPTS_MAX: u32 = 10;

/// Connects a client. As with the other drivers, the calling thread does all its work, and only the workload
/// limits concurrency.
pub(crate) async fn connect(profile: &Path) -> Result<Client, ErrorBody> {
    let profile = Profile::load(profile).map_err(|error| raw::error_body(error.into()))?;
    let builder = Client::builder(&profile)
        .runtime(tokio::runtime::Handle::current())
        .max_in_flight(usize::MAX);
    builder.connect().await.map_err(|error| raw::error_body(error.into()))
}

/// Prints a warning if a node is a debug build.
pub(crate) async fn warn_of_unoptimised_nodes(client: &Client) {
    // Ignore errors: the user may not be allowed to read the status, and the run does not need it.
    if let Ok(status) = client.admin().status().await
        && let Some(node) = status
            .nodes
            .iter()
            .find(|node| node.version.as_ref().is_some_and(|version| version.ends_with("+debug")))
    {
        crate::terminal::warn_unoptimised(&format!("node {}", node.name));
    }
}

/// A client of one bucket, with the quorums of the run.
#[derive(Debug)]
pub(crate) struct Quorate {
    client: Client,
    bucket: String,
    store: StoreIdentity,
    is_sorted: bool,
    uses_patches: bool,
    r: Option<u8>,
    w: Option<u8>,
    sites: Option<quorate_client::Sites>,
}

impl Quorate {
    /// Connects, and creates the bucket if it does not exist. Only the first client of a run prints warnings.
    pub(crate) async fn connect(
        profile: PathBuf,
        run: RunOptions,
        is_first: bool,
    ) -> Result<Self, ErrorBody> {
        let client = connect(&profile).await?;
        let bucket = find_or_create_bucket(&client, &run).await?;
        if is_first {
            warn_of_unoptimised_nodes(&client).await;
        }
        let cluster = format!("{:032x}", client.cluster());
        Ok(Self {
            client,
            bucket: run.bucket().to_owned(),
            store: StoreIdentity::new(Some(cluster), &serde_json::json!(bucket)),
            is_sorted: bucket.sorted,
            uses_patches: run.workload == OpMix::Patch,
            r: run.r,
            w: run.w,
            sites: run.sites,
        })
    }

    /// Returns the key and the sort key of a record.
    fn key_and_sort_key<'a>(&self, record: &'a str) -> (&'a str, &'a str) {
        if self.is_sorted { (COLLECTION, record) } else { (record, "") }
    }
}

async fn find_or_create_bucket(client: &Client, run: &RunOptions) -> Result<BucketInfo, ErrorBody> {
    let settings = match run.workload {
        OpMix::E => BucketSettings::new().sorted(),
        OpMix::Counter => BucketSettings::new().mode(Mode::Counter),
        OpMix::Patch => BucketSettings::new().mode(Mode::Document),
        OpMix::A | OpMix::B | OpMix::C | OpMix::D | OpMix::F | OpMix::Put | OpMix::Get => {
            BucketSettings::new()
        }
    };
    let mut attempts = 0;
    loop {
        match client.admin().bucket(run.bucket()).await {
            Err(error) if error.code() == ErrorCode::UnknownBucket => attempts += 1,
            found => return found.map_err(raw::error_body),
        }
        let created = client.admin().create_bucket(run.bucket(), settings.clone()).await;
        let is_contended = created.as_ref().is_err_and(|error| {
            matches!(
                error.code(),
                ErrorCode::Conflict | ErrorCode::Unavailable | ErrorCode::Overloaded
            )
        });
        if !is_contended || attempts == CREATE_ATTEMPTS_MAX {
            return created.map_err(raw::error_body);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

impl Driver for Quorate {
    type Context = Context;

    async fn read(&self, key: &str) -> Result<ReadValues<Context>, ErrorBody> {
        let (key, sort) = self.key_and_sort_key(key);
        let mut get = self.client.bucket(&*self.bucket).get(key).sort(sort);
        if let Some(r) = self.r {
            get = get.r(r);
        }
        let got = get.await.map_err(raw::error_body)?;
        let values = got.siblings.into_iter().map(|sibling| {
            if self.uses_patches {
                from_document(&sibling.value).unwrap_or_default()
            } else {
                sibling.value
            }
        });
        Ok(ReadValues { values: values.collect(), context: got.context })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&Context>,
    ) -> Result<Option<Context>, ErrorBody> {
        let (key, sort) = self.key_and_sort_key(key);
        let put = if self.uses_patches {
            // No context means a new record, so create all its fields. Patches never send the context.
            let others = if context.is_none() { DOCUMENT_FIELDS - 1 } else { 0 };
            self.client.bucket(&*self.bucket).patch(key, to_patch(&value, others))
        } else if context.is_some() {
            self.client.bucket(&*self.bucket).put(key, value).context(context)
        } else {
            raw::without_implicit_context(self.client.bucket(&*self.bucket).put(key, value))
        };
        let mut put = put.sort(sort);
        if let Some(w) = self.w {
            put = put.w(w);
        }
        if let Some(sites) = self.sites {
            put = put.sites(sites);
        }
        let written = raw::write(put).await.map_err(raw::error_body)?;
        // Reusing this context is safe although it covers all siblings: each record has one writer,
        // so they are that writer's own failed writes. With shared keys, it is not used.
        Ok(Some(Context::from_bytes(written.context)))
    }

    async fn scan(&self, key: &str, count: u8) -> Result<Vec<Bytes>, ErrorBody> {
        let mut query =
            self.client.bucket(&*self.bucket).items(COLLECTION).from(key).limit(count.into());
        if let Some(r) = self.r {
            query = query.r(r);
        }
        let first = query.next().await.transpose().map_err(raw::error_body)?;
        while let Some(item) = query.next().await {
            item.map_err(raw::error_body)?;
        }
        let siblings = first.into_iter().flat_map(|first| first.siblings);
        Ok(siblings.map(|sibling| sibling.value).collect())
    }

    async fn increment(&self, key: &str) -> Result<(), ErrorBody> {
        let (key, sort) = self.key_and_sort_key(key);
        let mut increment = self.client.bucket(&*self.bucket).increment(key, 1).sort(sort);
        if let Some(w) = self.w {
            increment = increment.w(w);
        }
        if let Some(sites) = self.sites {
            increment = increment.sites(sites);
        }
        increment.await.map(drop).map_err(raw::error_body)
    }

    fn store(&self) -> StoreIdentity {
        self.store.clone()
    }

    async fn close(&self) {
        self.client.clone().close().await;
    }
}

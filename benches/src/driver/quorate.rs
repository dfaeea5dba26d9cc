//! Drives Quorate through its client library, with the library's default retries and routing.

use std::path::Path;

use bytes::Bytes;
use quorate_client::{Client, Context, Profile, admin::BucketSettings, tools};
use quorate_wire::{ErrorBody, ErrorCode};

use crate::{
    driver::{Driver, ReadValues},
    options::RunOptions,
};

/// A client of one bucket, with the quorums of the run.
#[derive(Debug)]
pub(crate) struct Quorate {
    client: Client,
    bucket: String,
    r: Option<u8>,
    w: Option<u8>,
}

impl Quorate {
    /// Connects, and creates the bucket if it does not exist.
    pub(crate) async fn connect(profile: &Path, run: &RunOptions) -> Result<Self, ErrorBody> {
        let connect = async {
            let client = Client::connect(&Profile::load(profile)?).await?;
            match client.admin().bucket(&run.bucket).await {
                Err(error) if error.code() == ErrorCode::UnknownBucket => {
                    client
                        .admin()
                        .create_bucket(&run.bucket, BucketSettings::new())
                        .await?
                }
                found => found?,
            };
            Ok(client)
        };
        let client = connect.await.map_err(tools::body)?;
        Ok(Self {
            client,
            bucket: run.bucket.clone(),
            r: run.r,
            w: run.w,
        })
    }
}

impl Driver for Quorate {
    type Context = Context;

    async fn read(&self, key: &str) -> Result<ReadValues<Context>, ErrorBody> {
        let mut get = self.client.get(&*self.bucket, key);
        if let Some(r) = self.r {
            get = get.r(r);
        }
        let got = get.send().await.map_err(tools::body)?;
        let values = got.siblings.into_iter().map(|sibling| sibling.value);
        Ok(ReadValues {
            values: values.collect(),
            context: got.context,
        })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&Context>,
    ) -> Result<Option<Context>, ErrorBody> {
        let mut put = self.client.put(&*self.bucket, key, value).context(context);
        if let Some(w) = self.w {
            put = put.w(w);
        }
        let written = tools::write(put).await.map_err(tools::body)?;
        // Reusing this context is safe although it covers all siblings: each record has one writer,
        // so they are that writer's own failed writes.
        Ok(Some(Context::from_bytes(written.context)))
    }

    async fn close(&self) {
        self.client.clone().close().await;
    }
}

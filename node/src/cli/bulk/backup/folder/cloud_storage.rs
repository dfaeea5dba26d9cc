//! Files in an object store: `s3://`, `gs://` or `az://`.
//!
//! Credentials come from the environment, in the variables that the tools of each store use. The
//! callers are synchronous, so the requests run in a thread of their own.
//!
//! An object store has no locks, so writes are conditional: a file that this process has read is
//! replaced only if nobody has written it since. If two backups write to one prefix, both write the
//! manifest, and one of them fails.

use std::{
    collections::BTreeMap,
    env, io,
    sync::{Mutex, PoisonError},
    thread,
    time::SystemTime,
};

use bytes::Bytes;
use object_store::{
    Error, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion, parse_url_opts, path::Path,
};
use tokio::runtime::{self, Runtime};
use xxhash_rust::xxh3::xxh3_64;

use super::cloud_env_vars::provider_settings;

#[derive(Debug)]
pub(super) struct Objects {
    store: Box<dyn ObjectStore>,
    prefix: Path,
    pub(super) tag: String,
    /// For each object that this process has read or written: the precondition for overwriting it,
    /// which fails if another process has written it since.
    preconditions: Mutex<BTreeMap<String, PutMode>>,
    /// The runtime that runs the requests to the object store. `None` only during `drop`.
    runtime: Option<Runtime>,
}

impl Objects {
    pub(super) fn open(url: &str) -> io::Result<Self> {
        // The HTTP client brings no crypto provider of its own. An error only means that one is
        // already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let url = url.parse().map_err(io::Error::other)?;
        let settings = provider_settings(env::vars_os());
        let (store, prefix) = parse_url_opts(&url, settings)?;
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let process = format!("{} {:?}", std::process::id(), SystemTime::now());
        let tag = format!(".{:08x}", xxh3_64(process.as_bytes()) >> 32);
        Ok(Self {
            store,
            prefix,
            tag,
            preconditions: Mutex::default(),
            runtime: Some(runtime),
        })
    }

    pub(super) fn read(&self, file: &str, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
        let path = self.prefix.clone().join(file);
        let read = self.block_on(async {
            let found = self.store.get(&path).await?;
            let e_tag = found.meta.e_tag.clone();
            let version = found.meta.version.clone();
            let bytes = if found.meta.size > bytes_max {
                self.store.get_range(&path, 0..bytes_max).await?
            } else {
                found.bytes().await?
            };
            Ok((UpdateVersion { e_tag, version }, bytes))
        });
        match read {
            Ok((version, bytes)) => {
                self.set_precondition(file, PutMode::Update(version));
                Ok(Some(bytes.to_vec()))
            }
            Err(Error::NotFound { .. }) => {
                self.set_precondition(file, PutMode::Create);
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn set_precondition(&self, file: &str, next: PutMode) {
        let mut preconditions = self
            .preconditions
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        preconditions.insert(file.to_owned(), next);
    }

    pub(super) fn size(&self, file: &str) -> io::Result<Option<u64>> {
        let path = self.prefix.clone().join(file);
        match self.block_on(async { self.store.head(&path).await }) {
            Ok(about) => Ok(Some(about.size)),
            Err(Error::NotFound { .. }) => {
                self.set_precondition(file, PutMode::Create);
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn write(&self, file: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.prefix.clone().join(file);
        let bytes = Bytes::copy_from_slice(bytes);
        let preconditions = self
            .preconditions
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mode = preconditions.get(file).cloned().unwrap_or_default();
        drop(preconditions);
        let written = self.block_on(async {
            let conditional = self
                .store
                .put_opts(&path, bytes.clone().into(), mode.into());
            match conditional.await {
                // Some stores do not support conditional writes.
                Err(Error::NotImplemented { .. }) => self.store.put(&path, bytes.into()).await,
                other => other,
            }
        });
        match written {
            Ok(put) => {
                let e_tag = put.e_tag;
                let version = put.version;
                self.set_precondition(file, PutMode::Update(UpdateVersion { e_tag, version }));
                Ok(())
            }
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => {
                Err(io::Error::other("another backup is being written here"))
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn remove(&self, file: &str) -> io::Result<()> {
        let path = self.prefix.clone().join(file);
        Ok(self.block_on(async { self.store.delete(&path).await })?)
    }

    fn block_on<T: Send>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send,
    ) -> object_store::Result<T> {
        thread::scope(|scope| {
            let runtime = self
                .runtime
                .as_ref()
                .expect("only `drop` takes the runtime");
            let request = scope.spawn(|| runtime.block_on(request));
            request.join().expect("a request does not panic")
        })
    }
}

impl Drop for Objects {
    fn drop(&mut self) {
        // Dropping a runtime in async code panics, so shut it down without waiting.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

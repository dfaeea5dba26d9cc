//! Files in an object store: `s3://`, `gs://` or `az://`.
//!
//! An object store has no locks, so writes are conditional: a file that this process has read is
//! replaced only if nobody has written it since. If two backups write to one prefix, both write the
//! manifest, and one of them fails.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    sync::{
        Arc, LazyLock, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::{
    GetOptions, GetRange, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload, UpdateVersion,
    path::{Path, PathPart},
};
use tokio::runtime::{self, Runtime};
use xxhash_rust::xxh3::xxh3_64;

use super::{cloud_config::build_client, cloud_retry::RetryPolicy};
use crate::environment::Environment;

const DEFAULT_TIMEOUT: Duration = Duration::from_mins(5);
/// The unit in which the progress of an upload is observed.
const UPLOAD_CHUNK_BYTES: usize = 32 << 10;
/// The number of chunks that network buffers may hold. Each gets a second to arrive.
const BUFFERED_CHUNKS_MAX: usize = 128;

static RUNTIME: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| runtime::Builder::new_current_thread().enable_all().build());

#[derive(Debug)]
pub(super) struct ObjectStoreFolder {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    timeout: Duration,
    env: &'static dyn Environment,
    pub(super) tag: String,
    /// For each object that this process has read or written: the precondition for overwriting it,
    /// which fails if another process has written it since.
    preconditions: Mutex<BTreeMap<String, PutMode>>,
    lacks_conditional_writes: AtomicBool,
}

impl ObjectStoreFolder {
    pub(super) fn open(
        url: &str,
        timeout: Option<Duration>,
        env: &'static dyn Environment,
    ) -> Result<Self, String> {
        let (store, prefix) = build_client(url).map_err(|error| error.to_string())?;
        Ok(Self::new(store, prefix, timeout.unwrap_or(DEFAULT_TIMEOUT), env))
    }

    fn new(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        timeout: Duration,
        env: &'static dyn Environment,
    ) -> Self {
        let process = format!("{} {:?}", std::process::id(), SystemTime::now());
        Self {
            store,
            prefix,
            timeout,
            env,
            tag: format!(".{:08x}", xxh3_64(process.as_bytes()) >> 32),
            preconditions: Mutex::default(),
            lacks_conditional_writes: AtomicBool::new(false),
        }
    }

    pub(super) fn subfolder(&self, name: &str) -> Self {
        Self::new(self.store.clone(), self.object_path(name), self.timeout, self.env)
    }

    pub(super) fn parent(&self) -> Option<Self> {
        Some(Self::new(self.store.clone(), self.prefix.parent()?, self.timeout, self.env))
    }

    fn object_path(&self, name: &str) -> Path {
        self.prefix.clone().join(PathPart::parse(name).unwrap_or_else(|_| name.into()))
    }

    /// Returns the names and sizes directly below the prefix. The names of further prefixes end in a slash.
    pub(super) fn list(&self) -> io::Result<BTreeMap<String, u64>> {
        let list = || self.store.list_with_delimiter(Some(&self.prefix));
        let found = block_on(self.retry_policy("LIST", &self.prefix).run(list))?;
        let folders = found.common_prefixes.iter().filter_map(Path::filename);
        let files = found
            .objects
            .iter()
            .filter_map(|object| Some((object.location.filename()?.to_owned(), object.size)));
        Ok(folders.map(|name| (format!("{name}/"), 0)).chain(files).collect())
    }

    /// Reads up to `bytes_max` bytes of an object. An interrupted download continues where it stopped.
    pub(super) fn read(&self, file: &str, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
        let path = self.object_path(file);
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let (bytes, e_tag) = (Mutex::new(Vec::new()), Mutex::new(None));
        let position = || lock(&bytes).len();
        let policy = RetryPolicy { position: &position, ..self.retry_policy("GET", &path) };
        let read = block_on(policy.run(|| async {
            let options = GetOptions {
                range: (position() > 0).then(|| GetRange::Offset(position() as u64)),
                if_match: lock(&e_tag).clone(),
                ..GetOptions::default()
            };
            let found = self.store.get_opts(&path, options).await?;
            let meta = found.meta.clone();
            lock(&e_tag).clone_from(&meta.e_tag);
            let mut chunks = found.into_stream();
            while position() < bytes_max
                && let Some(chunk) = chunks.try_next().await?
            {
                lock(&bytes).extend_from_slice(&chunk);
            }
            Ok(UpdateVersion { e_tag: meta.e_tag, version: meta.version })
        }));
        Ok(self.none_if_missing(file, read)?.map(|version| {
            lock(&self.preconditions).insert(file.to_owned(), PutMode::Update(version));
            let mut bytes = std::mem::take(&mut *lock(&bytes));
            bytes.truncate(bytes_max);
            bytes
        }))
    }

    pub(super) fn size(&self, file: &str) -> io::Result<Option<u64>> {
        let path = self.object_path(file);
        // Read one byte, because the response to a HEAD request has no body that explains an error.
        let options = GetOptions::new().with_range(Some(0..1_u64));
        let get = || async {
            let found = self.store.get_opts(&path, options.clone()).await?;
            let size = found.meta.size;
            found.bytes().await.map(|_| size)
        };
        match block_on(self.retry_policy("GET", &path).run(get)) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(Some(0)),
            size => self.none_if_missing(file, size),
        }
    }

    fn none_if_missing<T>(&self, file: &str, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                lock(&self.preconditions).insert(file.to_owned(), PutMode::Create);
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    pub(super) fn write(&self, file: &str, bytes: &[u8]) -> io::Result<()> {
        let mode = lock(&self.preconditions).get(file).cloned();
        let Some(mode) = mode.filter(|_| !self.lacks_conditional_writes.load(Ordering::Relaxed))
        else {
            return self.upload_object(file, bytes, &PutMode::Overwrite);
        };
        match self.upload_object(file, bytes, &mode) {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                self.upload_object(file, bytes, &PutMode::Overwrite)?;
                self.lacks_conditional_writes.store(true, Ordering::Relaxed);
                self.env.note(
                    "warning: without conditional writes, concurrent backups are not detected",
                );
                Ok(())
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) =>
            {
                // If a response was lost, the retry conflicts with our own first attempt.
                if self.read(file, bytes.len() as u64 + 1)?.as_deref() == Some(bytes) {
                    return Ok(());
                }
                Err(io::Error::other(
                    "another backup is being written here. If none is running, the store mishandles \
                     conditional writes; set AWS_CONDITIONAL_PUT=disabled",
                ))
            }
            other => other,
        }
    }

    fn upload_object(&self, file: &str, bytes: &[u8], mode: &PutMode) -> io::Result<()> {
        let path = self.object_path(file);
        // The library reports no progress, but its HTTP client shares the chunks that it is sending. Each
        // attempt has its own chunks, because an abandoned connection may keep some.
        let sending = Mutex::new(PutPayload::new());
        let position = || {
            let shared = lock(&sending).as_ref().iter().position(|chunk| !chunk.is_unique());
            shared.unwrap_or(0) * UPLOAD_CHUNK_BYTES
        };
        let buffered_chunks = (bytes.len() / UPLOAD_CHUNK_BYTES).min(BUFFERED_CHUNKS_MAX);
        let policy = RetryPolicy {
            position: &position,
            drain_time: Duration::from_secs(buffered_chunks as u64),
            ..self.retry_policy("PUT", &path)
        };
        let put = block_on(policy.run(|| {
            let payload: PutPayload =
                bytes.chunks(UPLOAD_CHUNK_BYTES).map(Bytes::copy_from_slice).collect();
            lock(&sending).clone_from(&payload);
            self.store.put_opts(&path, payload, mode.clone().into())
        }))?;
        lock(&self.preconditions).insert(file.to_owned(), PutMode::Update(put.into()));
        Ok(())
    }

    pub(super) fn remove(&self, file: &str) -> io::Result<()> {
        let path = self.object_path(file);
        lock(&self.preconditions).remove(file);
        block_on(self.retry_policy("DELETE", &path).run(|| self.store.delete(&path)))
    }

    /// Renames a small object. An interruption can leave it under both names.
    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let bytes = self.read(from, u64::MAX)?.ok_or(ErrorKind::NotFound)?;
        self.upload_object(to, &bytes, &PutMode::Overwrite).map_err(io::Error::other)?;
        self.remove(from)
    }

    fn retry_policy(&self, method: &str, path: &Path) -> RetryPolicy<'static> {
        RetryPolicy {
            env: self.env,
            request: format!("{method} {path}"),
            timeout: self.timeout,
            position: &|| 0,
            drain_time: Duration::ZERO,
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a request in a thread of its own, because the synchronous caller may be inside another runtime.
fn block_on<T: Send>(request: impl Future<Output = io::Result<T>> + Send) -> io::Result<T> {
    let runtime = RUNTIME.as_ref().map_err(io::Error::other)?;
    let ended = thread::scope(|scope| scope.spawn(|| runtime.block_on(request)).join());
    ended.map_err(|_| io::Error::other("the request is invalid; check the provider's variables"))?
}

//! Clients that write while a test injects faults, and then check that no acknowledged write was lost.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_client::{Client, Context, OpId, Outcome};

use crate::{DevCluster, wait_until};

/// A client that writes its own keys in turn. Each write replaces the one before.
struct CheckedWriter {
    name: usize,
    client: Client,
    /// Per key: the last context, and the number of the last acknowledged value.
    keys: BTreeMap<String, (Context, u64)>,
}

const KEYS: u64 = 20;

impl CheckedWriter {
    /// Writes until `stop` is set. A write that is not acknowledged is retried with the same
    /// operation id.
    async fn run(mut self, stop: Arc<AtomicBool>, acknowledged: Arc<AtomicU64>) -> Self {
        let mut number = 0;
        while !stop.load(Ordering::Relaxed) {
            number += 1;
            let key = format!("w{}-{}", self.name, number % KEYS);
            let seen = self.keys.get(&key).map(|(context, _)| context.clone());
            let id = self.client.op_id();
            let context = loop {
                match self.put(&key, number, seen.as_ref(), id).await {
                    Some(context) => break context,
                    None => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            };
            self.keys.insert(key, (context, number));
            acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        self
    }

    async fn put(&self, key: &str, n: u64, seen: Option<&Context>, id: OpId) -> Option<Context> {
        let mut put = self.client.bucket("default").put(key, n.to_string()).op_id(id);
        if let Some(seen) = seen {
            put = put.context(seen);
        }
        match put.await {
            Ok(written) => {
                assert!(written.durable_on.len() >= 2, "{written:?}");
                Some(
                    written
                        .context()
                        .map_or_else(|conflict| conflict.context.unwrap(), Clone::clone),
                )
            }
            Err(error) => {
                let known = matches!(error.outcome(), Outcome::NotApplied | Outcome::Unknown);
                assert!(known, "{error}");
                None
            }
        }
    }

    /// Checks that each key holds only its last acknowledged value. Siblings would be an error,
    /// because each write carried the context of the one before.
    async fn check(&self, reader: &Client) {
        for (key, (_, number)) in &self.keys {
            let got = reader.bucket("default").get(key).await.expect("readable");
            let values: Vec<_> = got.siblings.iter().map(|v| v.value.clone()).collect();
            assert_eq!(values, [number.to_string()], "{key}");
        }
    }
}

async fn connect_writers(dev: &DevCluster, count: usize) -> Vec<CheckedWriter> {
    let mut writers = Vec::new();
    for name in 0..count {
        let client = dev.client().await;
        let keys = BTreeMap::new();
        writers.push(CheckedWriter { name, client, keys });
    }
    writers
}

/// Starts three nodes, and runs `faults` while four clients write. Panics if an acknowledged write is lost.
pub fn check_durability(faults: impl FnOnce(&DevCluster) + Send) {
    let dev = DevCluster::start();
    with_writers(&dev, |_| faults(&dev));
}

/// Runs `faults` while clients write to the cluster `dev`, then checks all acknowledged writes.
/// `faults` gets a function that waits for a given number of further acknowledged writes.
pub fn with_writers(dev: &DevCluster, faults: impl FnOnce(&dyn Fn(u64))) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = runtime
        .block_on(connect_writers(dev, 4))
        .into_iter()
        .map(|writer| runtime.spawn(writer.run(stop.clone(), acknowledged.clone())))
        .collect();
    let progress = |by: u64| {
        let goal = acknowledged.load(Ordering::Relaxed) + by;
        wait_until("more writes are acknowledged", || acknowledged.load(Ordering::Relaxed) >= goal);
    };
    progress(100);
    faults(&progress);
    progress(100);
    stop.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        let reader = dev.client().await;
        for task in tasks {
            let writer = task.await.expect("writers do not panic");
            assert!(!writer.keys.is_empty());
            writer.check(&reader).await;
        }
    });
    let writes = acknowledged.load(Ordering::Relaxed);
    eprintln!("{writes} writes acknowledged");
}

/// Sleeps for 300 ms, so that clients send requests during the current fault.
pub fn sleep_during_fault() {
    std::thread::sleep(Duration::from_millis(300));
}

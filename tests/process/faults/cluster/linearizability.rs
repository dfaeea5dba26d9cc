//! Records histories of strong keys under faults, and verifies them with a third-party checker.
//!
//! `todc-utils` provides both the algorithm (Wing, Gong and Lowe) and the model, which is the register of
//! Jepsen's etcd test. Every write has a unique value, so comparing versions amounts to comparing values.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use quorate_client::{Client, Outcome};
use quorate_harness::{DevCluster, wait_until, wait_until_async, words};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use todc_utils::{
    Action, History, WGLChecker,
    specifications::etcd::{
        EtcdOperation::{self, CompareAndSwap, Read, Write},
        EtcdSpecification,
        EtcdStatus::{Okay, Unknown},
    },
};

const BUCKET: &str = "registers";
/// Short enough that some writes end with an unknown outcome during a fault.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The response time of a write whose outcome is unknown, because it may be applied at any later time.
const NEVER: u32 = u32::MAX;

/// An operation with the logical times of its request and its response.
#[derive(Clone, Copy, Debug)]
struct TimedOperation {
    began_at: u32,
    ended_at: u32,
    operation: EtcdOperation,
}

/// A key, and the history that its clients record. Operations that certainly had no effect are omitted.
#[derive(Default)]
struct Register {
    key: String,
    clock: AtomicU32,
    acknowledged: AtomicU32,
    is_stopped: AtomicBool,
    history: Mutex<Vec<TimedOperation>>,
}

impl Register {
    fn new(key: &str) -> Self {
        Self { key: key.to_owned(), ..Self::default() }
    }

    fn tick(&self) -> u32 {
        self.clock.fetch_add(1, SeqCst)
    }

    fn record(&self, began_at: u32, ended_at: u32, operation: EtcdOperation) {
        self.history.lock().unwrap().push(TimedOperation { began_at, ended_at, operation });
    }

    /// Returns the value and its version, unless the read fails or the key is absent.
    async fn read(&self, client: &Client) -> Option<(u32, u64)> {
        let began_at = self.tick();
        let get = client.bucket(BUCKET).get(&self.key).timeout(TIMEOUT);
        let got = get.await.ok()?;
        let value = got.value().unwrap();
        let value = value.map(|text| str::from_utf8(text).unwrap().parse().unwrap());
        self.record(began_at, self.tick(), Read(Okay, value));
        Some((value?, got.version.unwrap_or(0)))
    }

    /// Writes the current logical time, conditional on the version in `expected` if given. True on success.
    async fn write(&self, client: &Client, expected: Option<(u32, u64)>) -> bool {
        let now = self.tick();
        let mut put = client.bucket(BUCKET).put(&self.key, now.to_string());
        if let Some((_, version)) = expected {
            put = put.if_version(version);
        }
        let (status, ended_at) = match put.timeout(TIMEOUT).await {
            Ok(_) => (Okay, self.tick()),
            Err(error) if error.outcome() == Outcome::Unknown => (Unknown, NEVER),
            Err(_) => return false,
        };
        let swap = expected.map(|(old, _)| CompareAndSwap(status, (old, now)));
        self.record(now, ended_at, swap.unwrap_or(Write(status, now)));
        self.acknowledged.fetch_add((status == Okay).into(), SeqCst);
        status == Okay
    }

    /// Runs a client. Even-numbered clients only read, so that an isolated node keeps receiving reads.
    async fn run(self: Arc<Self>, client: Client, number: u64) {
        let mut rng = Pcg64Mcg::seed_from_u64(number);
        while !self.is_stopped.load(SeqCst) {
            if number.is_multiple_of(2) {
                self.read(&client).await;
            } else if rng.random() {
                self.write(&client, None).await;
            } else {
                self.write(&client, self.read(&client).await).await;
            }
            // Pause to keep the history short, because the checker's cost is quadratic in its length.
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..60))).await;
        }
    }

    fn wait_for_writes(&self, count: u32) {
        let goal = self.acknowledged.load(SeqCst) + count;
        wait_until("writes are acknowledged", || self.acknowledged.load(SeqCst) >= goal);
    }
}

fn is_linearizable(history: &[TimedOperation]) -> bool {
    let was_read = |value| {
        history.iter().any(|one| matches!(one.operation, Read(_, read) if read == Some(value)))
    };
    let mut actions = Vec::new();
    for (id, one) in history.iter().enumerate() {
        // Omit unacknowledged writes that no read returned: each would double the search to no effect.
        if one.ended_at != NEVER || was_read(one.began_at) {
            actions.push((one.began_at, (id, Action::Call(one.operation))));
            actions.push((one.ended_at, (id, Action::Response(one.operation))));
        }
    }
    actions.sort_by_key(|(time, _)| *time);
    let actions = actions.into_iter().map(|(_, action)| action).collect();
    WGLChecker::<EtcdSpecification>::is_linearizable(History::from_actions(actions))
}

/// Makes one read return a value that had been overwritten before the read began.
fn make_one_read_stale(history: &mut [TimedOperation]) {
    let mut writes = history.iter().filter(|one| matches!(one.operation, Write(Okay, _)));
    let old = *writes.next().unwrap();
    let new = *writes.find(|one| one.began_at > old.ended_at).unwrap();
    let mut reads = history.iter_mut().filter(|one| matches!(one.operation, Read(..)));
    reads.find(|one| one.began_at > new.ended_at).unwrap().operation =
        Read(Okay, Some(old.began_at));
}

#[tokio::test(flavor = "multi_thread")]
async fn strong_keys_are_linearizable_under_kills_and_partitions() {
    let dev = DevCluster::start();
    dev.ok(&["bucket", "create", BUCKET, "--mode", "strong"]);
    // Each schedule has its own key. A majority is available at each semicolon.
    for schedule in [
        "node kill 1; node start 1",
        "cut n1; heal, cut n2; heal",
        "node pause 2; node resume 2",
        "cut n3; node kill 2, heal; node start 2",
        "node kill 1, node kill 2, node kill 3, node start 3, node start 2; node start 1",
    ] {
        let register = Arc::new(Register::new(schedule));
        let mut clients = Vec::new();
        for number in 0..6 {
            let client = dev.pinned_client(1 + number / 2).await;
            clients.push(tokio::spawn(register.clone().run(client, number.into())));
        }
        register.wait_for_writes(20);
        for step in schedule.split("; ") {
            for command in step.split(", ") {
                dev.ok(&words(&format!("dev {command}")));
            }
            tokio::time::sleep(TIMEOUT).await;
            register.wait_for_writes(10);
        }
        register.is_stopped.store(true, SeqCst);
        for client in clients {
            client.await.unwrap();
        }
        for node in 1..=3 {
            let client = dev.pinned_client(node).await;
            wait_until_async("the key is read", async || register.read(&client).await).await;
        }
        let mut history = register.history.lock().unwrap();
        let unknown = history.iter().filter(|one| one.ended_at == NEVER).count();
        eprintln!("{schedule}: {} operations, {unknown} unknown", history.len());
        assert!(is_linearizable(&history), "{schedule}: {history:?}");
        make_one_read_stale(&mut history);
        assert!(!is_linearizable(&history), "{schedule}: {history:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn linearizability_checker_detects_stale_read() {
    let dev = DevCluster::start();
    dev.ok(&["bucket", "create", BUCKET, "--mode", "lww", "--r", "1"]);
    let register = Register::new("k");
    let [n1, n3] = [dev.pinned_client(1).await, dev.pinned_client(3).await];
    wait_until_async("n3 writes", async || register.write(&n3, None).await).await;
    dev.ok(&words("dev cut n3"));
    wait_until_async("n1 writes", async || register.write(&n1, None).await).await;
    assert!(is_linearizable(&register.history.lock().unwrap()));
    wait_until_async("n3 reads", async || register.read(&n3).await).await;
    assert!(!is_linearizable(&register.history.lock().unwrap()));
}

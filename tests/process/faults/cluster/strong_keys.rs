//! Operations on strong keys must be linearizable while nodes are killed, paused and restarted.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use quorate_client::{Client, Outcome};
use quorate_harness::{DevCluster, wait_until};

const CLIENTS: usize = 6;

/// An acknowledged operation. `position` is the counter value or the version in its response.
#[derive(Debug)]
struct AckedOperation {
    began_at: Instant,
    ended_at: Instant,
    position: u64,
}

#[derive(Debug, Default)]
struct StrongHistory {
    acked: Vec<AckedOperation>,
    unknown_outcomes: u64,
}

impl StrongHistory {
    fn add(&mut self, began_at: Instant, position: Option<u64>) {
        match position {
            Some(position) => {
                self.acked.push(AckedOperation { began_at, ended_at: Instant::now(), position });
            }
            None => self.unknown_outcomes += 1,
        }
    }

    /// Checks linearizability: no two operations returned the same counter value or version, and their order
    /// agrees with real time.
    fn check(&mut self) {
        self.acked.sort_by_key(|one| one.position);
        let positions: BTreeSet<u64> = self.acked.iter().map(|one| one.position).collect();
        assert_eq!(positions.len(), self.acked.len());
        let mut latest_start = None;
        for one in &self.acked {
            assert!(latest_start <= Some(one.ended_at), "{one:?} began later");
            latest_start = latest_start.max(Some(one.began_at));
        }
    }
}

/// Increments the counter, and retries under the same operation id. Returns the new sum, or `None`
/// if the test stops first.
async fn increment(client: &Client, stop: &AtomicBool) -> Option<u64> {
    let id = client.op_id();
    while !stop.load(Ordering::Relaxed) {
        let add = client.bucket("agreed").increment("sum", 1).op_id(id);
        if let Ok(written) = add.timeout(Duration::from_secs(1)).await {
            return written.sum.and_then(|sum| u64::try_from(sum).ok());
        }
    }
    None
}

/// Appends a word by compare-and-set, and retries after conflicts. Returns the new version, or
/// `None` if the outcome is unknown.
async fn append_by_cas(client: &Client, word: &str) -> Option<u64> {
    loop {
        let Ok(got) = client.bucket("agreed").get("words").await else {
            continue;
        };
        let current = got.value().unwrap().map(|value| String::from_utf8_lossy(value).into_owned());
        let text = current.unwrap_or_default() + word + " ";
        let put = client.bucket("agreed").put("words", text);
        match put.if_version(got.version.unwrap_or(0)).await {
            Ok(written) => return written.version,
            Err(error) if error.outcome() == Outcome::Unknown => return None,
            Err(_) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strong_increments_and_cas_are_linearizable_under_faults() {
    let dev = DevCluster::with_nodes(3);
    dev.ok(&["bucket", "create", "agreed", "--mode", "strong"]);
    let stop = Arc::new(AtomicBool::new(false));
    let rounds = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for number in 0..CLIENTS {
        let client = dev.client().await;
        let stop = Arc::clone(&stop);
        let rounds = Arc::clone(&rounds);
        tasks.push(tokio::spawn(async move {
            let mut sums = StrongHistory::default();
            let mut words = StrongHistory::default();
            let mut own = vec![];
            while !stop.load(Ordering::Relaxed) {
                let began_at = Instant::now();
                sums.add(began_at, increment(&client, &stop).await);
                let began_at = Instant::now();
                let word = format!("{number}.{}", own.len());
                let version = append_by_cas(&client, &word).await;
                words.add(began_at, version);
                own.push((word, version));
                rounds.fetch_add(1, Ordering::Relaxed);
            }
            (sums, words, own)
        }));
    }
    for (fault, end, node) in [("kill", "start", 1), ("pause", "resume", 2), ("kill", "start", 3)] {
        tokio::time::sleep(Duration::from_millis(700)).await;
        dev.node(fault, node);
        tokio::time::sleep(Duration::from_millis(700)).await;
        dev.node(end, node);
    }
    wait_until("the history is long enough", || rounds.load(Ordering::Relaxed) > 50);
    stop.store(true, Ordering::Relaxed);
    let mut sums = StrongHistory::default();
    let mut words = StrongHistory::default();
    let mut own = vec![];
    for task in tasks {
        let ended = task.await.expect("the client does not panic");
        sums.acked.extend(ended.0.acked);
        sums.unknown_outcomes += ended.0.unknown_outcomes;
        words.acked.extend(ended.1.acked);
        own.extend(ended.2);
    }
    sums.check();
    words.check();
    let client = dev.client().await;
    let value = async |key| {
        let got = client.bucket("agreed").get(key).await.expect("all nodes are up");
        String::from_utf8_lossy(got.value().unwrap().expect("it was written")).into_owned()
    };
    let sum: u64 = value("sum").await.parse().expect("a number");
    let acked = sums.acked.len() as u64;
    assert!(
        (acked..=acked + sums.unknown_outcomes).contains(&sum),
        "{acked} increments were acknowledged, {} are unknown, and the sum is {sum}",
        sums.unknown_outcomes
    );
    let text = value("words").await;
    let found: Vec<&str> = text.split_whitespace().collect();
    for (word, version) in &own {
        let times = found.iter().filter(|one| *one == word).count();
        let fits = if version.is_some() { times == 1 } else { times <= 1 };
        assert!(fits, "{word}, with version {version:?}, is there {times} times");
    }
    assert!(acked > 50, "only {acked} increments were acknowledged");
}

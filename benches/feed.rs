//! Measures how soon a change reaches a consumer of the feed, and what waiters cost an idle cluster.
//!
//! It uses the running cluster of `QUORATE_PROFILE`, which needs the bucket `watched` with a feed. With the
//! feature `etcd`, it also measures a watch of the member at the address in `ETCD`.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a measurement ends with the first error"
)]

use std::{
    env, fs,
    time::{Duration, Instant},
};

use quorate_client::{Client, Profile};
use tokio::time::sleep;

const BUCKET: &str = "watched";
const PUTS: usize = 300;
const WAITERS: usize = 10_000;
/// The waiters' cost is measured for this long. Each asks again several times in it.
const WAITING: Duration = Duration::from_secs(20);

/// Writes one key after the other, and prints how long after its start and its answer each was `seen`.
async fn time(name: &str, mut put: impl AsyncFnMut(String), mut seen: impl AsyncFnMut(String)) {
    let mut from_start = Vec::new();
    let mut from_answer = Vec::new();
    for number in 0..PUTS {
        let key = format!("{}-{number}", std::process::id());
        let (began, answered, heard) = {
            let write = async {
                sleep(Duration::from_millis(20)).await;
                let began = Instant::now();
                put(key.clone()).await;
                (began, Instant::now())
            };
            let hear = async {
                seen(key.clone()).await;
                Instant::now()
            };
            let ((began, answered), heard) = tokio::join!(write, hear);
            (began, answered, heard)
        };
        from_start.push(heard - began);
        from_answer.push(heard.saturating_duration_since(answered));
    }
    for (from, mut times) in [("start", from_start), ("answer", from_answer)] {
        times.sort_unstable();
        let [p50, p99] = [50, 99].map(|percent| times[PUTS * percent / 100]);
        eprintln!("{name}, from the put's {from}: p50 {p50:.1?}, p99 {p99:.1?}");
    }
}

#[cfg(feature = "etcd")]
async fn time_etcd(address: String) {
    let mut etcd = etcd_client::Client::connect([address], None).await.unwrap();
    let all = etcd_client::WatchOptions::new().with_all_keys();
    let mut watch = etcd.watch("", Some(all)).await.unwrap();
    let put = async |key| drop(etcd.put(key, "value", None).await.unwrap());
    let seen = async |_| while watch.message().await.unwrap().unwrap().events().is_empty() {};
    time("etcd's watch", put, seen).await;
}

/// Returns the CPU time that the process `id` has used so far.
fn used(id: &str) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).unwrap();
    let ticks = stat.split(' ').skip(13).take(2);
    Duration::from_millis(ticks.map(|ticks| 10 * ticks.parse::<u64>().unwrap()).sum())
}

/// Prints the share of a core that each of the processes in `NODE_PIDS` uses.
async fn print_cost(what: &str) {
    let ids = env::var("NODE_PIDS").unwrap_or_default();
    let before: Vec<_> = ids.split_whitespace().map(|id| (id, used(id))).collect();
    sleep(WAITING).await;
    for (id, before) in before {
        let percent = 100.0 * used(id).saturating_sub(before).div_duration_f64(WAITING);
        eprintln!("{what}: process {id} uses {percent:.1} % of a core");
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let client = Client::connect(&Profile::find().unwrap()).await.unwrap();
    let bucket = client.bucket(BUCKET);
    let mut feed = client.feed(BUCKET).from_now();
    feed.next().await.unwrap();
    let put = async |key: String| drop(bucket.put(key, "value").send().await.unwrap());
    let seen = async |key: String| loop {
        let page = feed.next().await.unwrap();
        if page.changes.iter().any(|change| change.key == key) {
            break;
        }
    };
    time("Quorate's feed", put, seen).await;
    #[cfg(feature = "etcd")]
    if let Ok(address) = env::var("ETCD") {
        time_etcd(address).await;
    }

    print_cost("idle").await;
    let mut waiters = tokio::task::JoinSet::new();
    for number in 0..WAITERS {
        let get = bucket.get(format!("never-{number}")).unless(&None);
        waiters.spawn(get.wait(WAITING * 10).send());
        if number % 100 == 0 {
            sleep(Duration::from_millis(50)).await;
        }
    }
    print_cost(&format!("{WAITERS} waiters")).await;
    let ended = waiters.try_join_next();
    assert!(ended.is_none(), "a waiter has ended: {ended:?}");
}

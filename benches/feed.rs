//! Measures the delivery latency of the change feed, and the CPU cost of idle long polls.
//!
//! It uses the running cluster of `QUORATE_PROFILE`, which needs the bucket `watched` with a feed. With the
//! feature `etcd`, it also measures a watch of the member at the address in `ETCD`.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "a measurement ends with the first error"
)]

use std::{
    env,
    time::{Duration, Instant},
};

use procfs_core::{FromRead as _, process::Stat};
use quorate_client::{Client, Profile};
use tokio::time::sleep;

const BUCKET: &str = "watched";
const PUTS: usize = 300;
const WAITERS: usize = 10_000;
/// How long CPU usage is measured. Each long poll rechecks its key several times in this window.
const CPU_WINDOW: Duration = Duration::from_secs(20);

/// Writes keys sequentially, and prints the delivery latency from each put's start and from its response.
async fn measure_delivery(
    name: &str,
    mut put: impl AsyncFnMut(String),
    mut await_change: impl AsyncFnMut(String),
) {
    let mut from_start = Vec::new();
    let mut from_response = Vec::new();
    for number in 0..PUTS {
        let key = format!("{}-{number}", std::process::id());
        let (began, responded, delivered) = {
            let write = async {
                sleep(Duration::from_millis(20)).await;
                let began = Instant::now();
                put(key.clone()).await;
                (began, Instant::now())
            };
            let receive = async {
                await_change(key.clone()).await;
                Instant::now()
            };
            let ((began, responded), delivered) = tokio::join!(write, receive);
            (began, responded, delivered)
        };
        from_start.push(delivered - began);
        from_response.push(delivered.saturating_duration_since(responded));
    }
    for (from, mut times) in [("start", from_start), ("response", from_response)] {
        times.sort_unstable();
        let [p50, p99] = [50, 99].map(|percent| times[PUTS * percent / 100]);
        eprintln!("{name}, from the put's {from}: p50 {p50:.1?}, p99 {p99:.1?}");
    }
}

#[cfg(feature = "etcd")]
async fn measure_etcd_watch(address: String) {
    let mut etcd = etcd_client::Client::connect([address], None).await.unwrap();
    let all = etcd_client::WatchOptions::new().with_all_keys();
    let mut watch = etcd.watch("", Some(all)).await.unwrap();
    let put = async |key| drop(etcd.put(key, "value", None).await.unwrap());
    let await_change =
        async |_| while watch.message().await.unwrap().unwrap().events().is_empty() {};
    measure_delivery("etcd's watch", put, await_change).await;
}

/// Returns the CPU time that the process `id` has used so far.
fn cpu_time(id: &str) -> Duration {
    let stat = Stat::from_file(format!("/proc/{id}/stat")).unwrap();
    Duration::from_millis(10 * (stat.utime + stat.stime))
}

/// Prints the share of a core that each of the processes in `NODE_PIDS` uses.
async fn print_cpu_usage(label: &str) {
    let ids = env::var("NODE_PIDS").unwrap_or_default();
    let before: Vec<_> = ids.split_whitespace().map(|id| (id, cpu_time(id))).collect();
    sleep(CPU_WINDOW).await;
    for (id, before) in before {
        let percent = 100.0 * cpu_time(id).saturating_sub(before).div_duration_f64(CPU_WINDOW);
        eprintln!("{label}: process {id} uses {percent:.1} % of a core");
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let client = Client::connect(&Profile::find().unwrap()).await.unwrap();
    let bucket = client.bucket(BUCKET);
    let mut feed = client.bucket(BUCKET).feed().from_now();
    feed.next().await.unwrap();
    let put = async |key: String| drop(bucket.put(key, "value").await.unwrap());
    let await_change = async |key: String| loop {
        let page = feed.next().await.unwrap();
        if page.changes.iter().any(|change| change.key == key) {
            break;
        }
    };
    measure_delivery("Quorate's feed", put, await_change).await;
    #[cfg(feature = "etcd")]
    if let Ok(address) = env::var("ETCD") {
        measure_etcd_watch(address).await;
    }

    print_cpu_usage("idle").await;
    let mut waiters = tokio::task::JoinSet::new();
    for number in 0..WAITERS {
        let get = bucket.get(format!("never-{number}")).unless(&None);
        waiters.spawn(get.wait(CPU_WINDOW * 10).into_future());
        if number % 100 == 0 {
            sleep(Duration::from_millis(50)).await;
        }
    }
    print_cpu_usage(&format!("{WAITERS} waiters")).await;
    let ended = waiters.try_join_next();
    assert!(ended.is_none(), "a waiter has ended: {ended:?}");
}

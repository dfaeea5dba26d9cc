//! Counters add up exactly while the network is partitioned and nodes are killed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use quorate_client::{Client, OpId, Outcome};
use quorate_harness::DevCluster;

const INCREMENTS: u64 = 100_000;
const COUNTERS: u64 = 2_000;
const CLIENTS: u64 = 60;
/// The number of attempts after which a client abandons an increment.
const ATTEMPTS: u32 = 40;

#[derive(Default)]
struct IncrementTally {
    started: AtomicU64,
    acknowledged: AtomicU64,
    retried: AtomicU64,
    unknown_outcomes: AtomicU64,
}

/// Returns an operation id containing the current time, from which a counter determines a retry's age.
fn op_id_for(number: u64) -> OpId {
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis();
    OpId::from_parts(now_ms.try_into().unwrap(), (u128::from(number) << 48).to_be_bytes())
}

/// Sends increments until `INCREMENTS` have been started. Each retry goes to the next node, so retries cross
/// the network partition.
async fn run_increments(nodes: Vec<Client>, tally: Arc<IncrementTally>) {
    loop {
        let number = tally.started.fetch_add(1, Ordering::Relaxed);
        if number >= INCREMENTS {
            return;
        }
        let id = op_id_for(number);
        let key = (number % COUNTERS).to_string();
        let mut may_count = false;
        let mut outcome_count = &tally.unknown_outcomes;
        for (node, _) in
            nodes.iter().cycle().skip((number / COUNTERS % 3) as usize).zip(0..ATTEMPTS)
        {
            let increment = node.bucket("likes").increment(&key, 1).w(1);
            let increment = if may_count { increment.retry_of(id) } else { increment.op_id(id) };
            tally.retried.fetch_add(may_count.into(), Ordering::Relaxed);
            match increment.timeout(Duration::from_millis(500)).await {
                // Simulate a lost response for about 1 % of the increments, which forces a retry.
                Ok(_) if number.is_multiple_of(101) && !may_count => may_count = true,
                Ok(_) => {
                    outcome_count = &tally.acknowledged;
                    break;
                }
                Err(error) => may_count |= error.outcome() != Outcome::NotApplied,
            }
        }
        outcome_count.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_increments_count_once_under_kills_and_partitions() {
    let dev = DevCluster::start();
    dev.ok(&["bucket", "create", "likes", "--mode", "counter"]);
    dev.wait_until_settled();
    let nodes =
        vec![dev.pinned_client(1).await, dev.pinned_client(2).await, dev.pinned_client(3).await];
    let tally = Arc::new(IncrementTally::default());
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| tokio::spawn(run_increments(nodes.clone(), Arc::clone(&tally))))
        .collect();
    let faults = [
        "cut n3",
        "node kill 1",
        "node start 1",
        "node kill 3",
        "node start 3",
        "heal",
        "cut n1",
        "heal",
    ];
    for (tenths, fault) in (1..).zip(faults) {
        while tally.started.load(Ordering::Relaxed) < tenths * INCREMENTS / 10 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        dev.ok(&quorate_harness::words(&format!("dev {fault}")));
    }
    for client in clients {
        client.await.unwrap();
    }
    dev.ok(&["repair", "--wait"]);
    let [acknowledged, retried, unknown] =
        [&tally.acknowledged, &tally.retried, &tally.unknown_outcomes]
            .map(|count| count.load(Ordering::Relaxed));
    let mut sum = 0;
    for key in 0..COUNTERS {
        let got = nodes[1].bucket("likes").get(key.to_string()).r(3).await.unwrap();
        sum += serde_json::from_slice::<u64>(&got.siblings[0].value).unwrap();
    }
    eprintln!("sum {sum}, acknowledged {acknowledged}, retried {retried}, unknown {unknown}");
    assert!(retried >= INCREMENTS / 101 && unknown < CLIENTS * 8);
    assert!((acknowledged..=acknowledged + unknown).contains(&sum));
}

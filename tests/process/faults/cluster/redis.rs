//! Redis clients send commands while nodes are killed, paused and restarted. Every acknowledged command must
//! take effect exactly once.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use quorate_harness::{
    DevCluster, WAIT_MAX,
    redis::{RedisClient, has_prefix},
};
use serde_json::{Value, json};

const CLIENTS: u16 = 6;
/// Longer than the node's own timeout for a command, so that the node's error arrives first.
const READ_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Default)]
struct RedisHistory {
    /// The results of the acknowledged increments.
    incr_results: Vec<u64>,
    unknown_incrs: u64,
    /// Each element that was sent to the list, and whether its push was acknowledged.
    pushed: Vec<(String, bool)>,
}

/// Increments a counter and pushes to a list until `stop` is set. After an unknown outcome, the
/// client moves to the next node.
fn run_client(
    addresses: &[SocketAddr],
    token: &str,
    client: u16,
    stop: &AtomicBool,
) -> RedisHistory {
    let mut history = RedisHistory::default();
    let mut connection = None;
    let mut turn = usize::from(client);
    let deadline = Instant::now() + WAIT_MAX;
    // Continue after the faults until there are enough results, which takes longer on a slow machine.
    while !stop.load(Ordering::Relaxed)
        || (history.incr_results.len() < 20 && Instant::now() < deadline)
    {
        let Some(open) = &mut connection else {
            turn += 1;
            connection =
                RedisClient::connect(addresses[turn % addresses.len()], token, READ_TIMEOUT);
            continue;
        };
        let element = format!("{client}.{}", history.pushed.len());
        let sum = open.try_call("INCR visits");
        let pushed = open.try_call(&format!("RPUSH log {element}"));
        let is_unknown = |response: &Option<Value>| {
            response.as_ref().is_none_or(|response| has_prefix(response, "-UNKNOWN"))
        };
        history.incr_results.extend(sum.as_ref().and_then(Value::as_u64));
        history.unknown_incrs += u64::from(is_unknown(&sum));
        if pushed.as_ref().is_some_and(Value::is_u64) {
            history.pushed.push((element, true));
        } else {
            // Record a failed push too, because the name of the next element is derived from the length of
            // `pushed`.
            let certain = !is_unknown(&pushed);
            history.pushed.push((element, false));
            if !certain {
                connection = None;
            }
        }
    }
    history
}

#[test]
fn acked_redis_commands_apply_exactly_once_under_faults() {
    let dev = DevCluster::with_nodes(3);
    let token = dev.token();
    let addresses: Vec<_> = (1..=3).map(|number| dev.ports.redis(number)).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let threads: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let addresses = addresses.clone();
            let token = token.clone();
            let stop = Arc::clone(&stop);
            thread::spawn(move || run_client(&addresses, &token, client, &stop))
        })
        .collect();
    for (fault, end, node) in [("kill", "start", 1), ("pause", "resume", 2), ("kill", "start", 3)] {
        thread::sleep(Duration::from_millis(700));
        dev.node(fault, node);
        thread::sleep(Duration::from_millis(700));
        dev.node(end, node);
    }
    stop.store(true, Ordering::Relaxed);
    let history: Vec<RedisHistory> =
        threads.into_iter().map(|t| t.join().expect("it ends")).collect();

    let mut connection = RedisClient::open_ready(&dev, 1);
    let sum: u64 = connection.call("GET visits").as_str().unwrap().parse().expect("a number");
    let mut sums: Vec<u64> =
        history.iter().flat_map(|history| history.incr_results.clone()).collect();
    let acked = sums.len();
    let unknown = history.iter().map(|t| t.unknown_incrs).sum::<u64>();
    sums.sort_unstable();
    sums.dedup();
    assert_eq!(sums.len(), acked, "two increments returned the same sum");
    let possible = acked as u64..=acked as u64 + unknown;
    assert!(possible.contains(&sum), "{sum} is not in {possible:?}");

    let mut occurrences = BTreeMap::new();
    let log: Vec<String> = serde_json::from_value(connection.call("LRANGE log 0 -1")).unwrap();
    for element in log {
        *occurrences.entry(element).or_insert(0) += 1;
    }
    for (element, certain) in history.into_iter().flat_map(|history| history.pushed) {
        let count = occurrences.remove(&element).unwrap_or(0);
        assert!(count == 1 || (count == 0 && !certain), "{element}: {count} times");
    }
    assert!(occurrences.is_empty(), "nobody pushed {occurrences:?}");
    assert!(acked > 100, "only {acked} increments were acknowledged");
}

#[test]
fn incomplete_command_cannot_exhaust_memory() {
    const WORDS: usize = 400;
    let dev = DevCluster::with_nodes(1);
    let value = format!("$1000000\r\n{}\r\n", "x".repeat(1_000_000));
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{value}");
    for (begin, more) in [("*1000000\r\n$4\r\nMGET", &value), ("MULTI", &set)] {
        let mut connection = RedisClient::open(&dev, 1);
        let mut result = connection.write(&format!("{begin}\r\n"));
        for _ in 0..WORDS {
            result = result.and_then(|()| connection.write(more));
        }
        result.expect_err("the node has closed the connection");
    }
    let mut other = RedisClient::open(&dev, 1);
    assert_eq!(other.call("PING"), "+PONG");
}

#[test]
fn unread_replies_cannot_exhaust_memory() {
    const CLIENTS: usize = 8;
    let dev = DevCluster::with_nodes(1);
    let mut other = RedisClient::open(&dev, 1);
    let value = "x".repeat(1_000_000);
    assert_eq!(other.call(&format!("SET k {value}")), "+OK");
    let before = dev.memory(1);
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let mut client = RedisClient::open(&dev, 1);
        client.write(&"GET k\r\n".repeat(200)).expect("the node reads");
        clients.push(client);
    }
    // The clients do not read their replies. Without backpressure, the node would buffer them all meanwhile.
    thread::sleep(Duration::from_secs(2));
    let grown = dev.memory(1).saturating_sub(before);
    assert!(grown < 400 << 20, "{grown} bytes for replies of 1.6 GB");
    assert_eq!(other.call("PING"), "+PONG", "others are served");
}

#[test]
fn worst_case_glob_pattern_does_not_block_other_commands() {
    let dev = DevCluster::with_nodes(1);
    let open = || RedisClient::open(&dev, 1);
    let mut slow = open();
    let long = "a".repeat(4_000_000);
    assert_eq!(slow.call(&format!("SADD s {long}")), 1);
    slow.send(&format!("SSCAN s 0 MATCH *{}b", &long[..1_022]));
    let mut other = open();
    assert_eq!(other.call("INCR k"), 1);
    assert_eq!(other.call("MULTI"), "+OK");
    assert_eq!(other.call("MGET k"), "+QUEUED");
    assert_eq!(other.call("EXEC"), json!([["1"]]), "MGET returns an array");
    assert_eq!(slow.read(), json!(["0", []]));
}

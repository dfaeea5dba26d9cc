//! Counts the allocations of a put and a get, and fails if a count has risen by more than 5 %.
//!
//! The allocator counts for the whole process, so this file must have only one test.
#![cfg(test)]

mod in_memory_cluster;

use std::{
    alloc::System,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use quorate_harness::{DevCluster, embedded_cluster::start_node, http::HttpClient, wait_until};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use in_memory_cluster::{Cluster, ROUND_REQUESTS, VALUE};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Allocations and reallocations per [`ROUND_REQUESTS`] requests.
const RECORDED: [(&str, usize); 4] =
    [("core put", 2_818), ("core get", 849), ("HTTP put", 2_770), ("HTTP get", 1_634)];
const ROUNDS: usize = 50;

/// Returns the allocations of a round of requests. Timers add to some rounds, depending on the speed of the
/// machine, so this takes the tenth percentile.
fn count_allocations(mut round: impl FnMut()) -> usize {
    let mut counts = [0; ROUNDS];
    for count in &mut counts {
        let region = Region::new(ALLOCATOR);
        round();
        let change = region.change();
        *count = change.allocations + change.reallocations;
    }
    counts.sort_unstable();
    counts[ROUNDS / 10]
}

/// Sends a request and reads its successful response, without allocating.
fn send_request(stream: &mut TcpStream, request: &[u8]) {
    stream.write_all(request).unwrap();
    let mut buffer = [0_u8; 4096];
    let mut filled = 0;
    loop {
        let read = stream.read(&mut buffer[filled..]).unwrap();
        assert!(read > 0, "the response is incomplete");
        filled += read;
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        if let httparse::Status::Complete(head) = response.parse(&buffer[..filled]).unwrap() {
            assert!(matches!(response.code, Some(200..300)), "{response:?}");
            let length: usize = response
                .headers
                .iter()
                .find(|header| header.name.eq_ignore_ascii_case("content-length"))
                .map_or(0, |header| str::from_utf8(header.value).unwrap().parse().unwrap());
            if filled == head + length {
                return;
            }
        }
    }
}

/// Counts puts of new keys, and gets of them, on a server in this process. The server has no peers, because
/// the batching of their messages would depend on timing.
fn count_through_http() -> [usize; 2] {
    let dev = DevCluster::with_engine(1, "fjall");
    dev.node("stop", 1);
    let mut config = quorate_server::read_config(&dev.path("node1/node.toml")).unwrap();
    config.threads = Some(1);
    let _node = start_node(config);
    let (address, token) = (dev.ports.http(1), dev.token());
    wait_until("the node listens", || TcpStream::connect(address).is_ok());
    let client = HttpClient::new(&dev, 1);
    wait_until("the node accepts writes", || {
        client.put("/kv/default/probe", VALUE, &[]).status < 300
    });
    let mut stream = client.connect();
    [("PUT", VALUE), ("GET", &VALUE[..0])].map(|(method, body)| {
        let requests: Vec<Vec<u8>> = (0..ROUNDS * ROUND_REQUESTS)
            .map(|key| {
                let head = format!(
                    "{method} /kv/default/{key:04} HTTP/1.1\r\nHost: {address}\r\n\
                     Authorization: Bearer {token}\r\nContent-Length: {}\r\n\r\n",
                    body.len()
                );
                [head.as_bytes(), body].concat()
            })
            .collect();
        let mut rounds = requests.chunks(ROUND_REQUESTS);
        count_allocations(|| {
            rounds.next().unwrap().iter().for_each(|request| send_request(&mut stream, request));
        })
    })
}

#[test]
fn puts_and_gets_allocate_at_most_five_percent_more_than_recorded() {
    let mut cluster = Cluster::populated();
    let core =
        [count_allocations(|| cluster.put_round()), count_allocations(|| cluster.get_round())];
    let counts = [core, count_through_http()].concat();
    let measured: Vec<_> = RECORDED.iter().map(|row| row.0).zip(counts).collect();
    eprintln!("allocations per {ROUND_REQUESTS} requests: {measured:?}");
    assert!(
        measured.iter().zip(RECORDED).all(|(now, recorded)| now.1 * 100 <= recorded.1 * 105),
        "allocations have risen by more than 5 %.\nmeasured: {measured:?}\nrecorded: {RECORDED:?}\n\
         For counts by call site, run `valgrind --tool=dhat --num-callers=40 {}`, open its output in \
         Valgrind's dh_view.html, and sort by total blocks. If the rise is justified, update RECORDED.",
        std::env::current_exe().unwrap().display()
    );
}

//! Sends hostile input in each field of every HTTP route, Redis command and QUIC request, leaves the
//! response unread, and compares the memory that the node allocates with what it charges to its pools.
//!
//! The lists of requests come from the code, so a new request is covered without a change here. The node
//! runs in this process, which must therefore contain only one test.

#![cfg(debug_assertions)] // other builds do not count the charges
#![allow(clippy::unwrap_used, reason = "anything unexpected fails the test")]

mod http;
mod quic;
mod redis;

use std::{alloc::System, net::SocketAddr};

use bytes::Bytes;
use peakmem_alloc::{PeakMemAlloc, PeakMemAllocTrait as _};
use quorate_client::transport;
use quorate_harness::{
    WAIT_MAX,
    embedded_cluster::{EmbeddedCluster, EmbeddedNode},
};
use quorate_runtime::message::Role;
use quorate_server::{Sockets, access::bearer_token::Claims, charged_bytes};
use quorate_wire::error::TEXT_BYTES_MAX;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

#[global_allocator]
static ALLOCATOR: PeakMemAlloc<&StatsAlloc<System>> = PeakMemAlloc::new(&INSTRUMENTED_SYSTEM);

/// The size of a hostile field.
const INPUT_BYTES: usize = 128 << 10;
/// The size of the stored values, and so of large responses.
const STORED_BYTES: usize = 256 << 10;
/// Hostile texts consist of this character, which takes six bytes when an error quotes it.
const HOSTILE_CHARACTER: &str = "\x7f";
/// The buffers of sockets and streams are this small, so that an unread response stays in the node.
const SOCKET_BUFFER_BYTES: u32 = 4 << 10;
/// How much of a response is read after the measurement.
const RESPONSE_START_BYTES: u64 = 8 << 10;

/// An unread response may hold this many times its charge, because a vector has spare capacity.
const HELD_PER_CHARGED_BYTE: isize = 2;
/// The buffers of one connection, which the limit on connections covers.
const CONNECTION_BYTES: isize = 96 << 10;
/// A response exists in several forms while it is built.
const PEAK_PER_CHARGED_BYTE: isize = 3;
/// The additional memory for parsing one byte of input, provided that the input is charged.
const PEAK_PER_INPUT_BYTE: isize = 12;
const PEAK_UNCHARGED_BYTES: isize = 512 << 10;
/// The node's background work disturbs some measurements, whereas a missing charge shows in all.
const ATTEMPTS: usize = 4;

#[tokio::test]
async fn no_request_allocates_much_more_than_it_is_charged() {
    let cluster = EmbeddedCluster::new(1);
    let claims = Claims { name: "sweep", role: Role::Admin, scoped: false, expires: None };
    let token = cluster.token_key().issue_token(&claims).unwrap().text;
    let (_node, redis_address) = start_node(&cluster);
    let mut http = http::Routes::new(cluster.http(0), &token).await;
    let mut sweep =
        Sweep { barrier: redis::connect(redis_address, &token, 0).await, failures: Vec::new() };
    http.sweep(&mut sweep).await;
    quic::sweep(&mut sweep, &cluster).await;
    redis::sweep(&mut sweep, redis_address, &token).await;
    redis::flood(&mut sweep, redis_address, &token).await;
    http.flood(&mut sweep).await;
    assert!(sweep.failures.is_empty(), "{}", sweep.failures.join("\n"));
}

/// Starts the node, and returns its Redis address.
fn start_node(cluster: &EmbeddedCluster) -> (EmbeddedNode, SocketAddr) {
    let listen = |address| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.set_send_buffer_size(SOCKET_BUFFER_BYTES).unwrap();
        socket.bind(address).unwrap();
        socket.listen(128).unwrap().into_std().unwrap()
    };
    let redis = listen("127.0.0.1:0".parse().unwrap());
    let address = redis.local_addr().unwrap();
    let sockets = Sockets {
        quic: transport::bind(cluster.address(0)).unwrap(),
        http: listen(cluster.http(0)),
        redis: Some(redis),
    };
    let mut config = cluster.config(0);
    config.redis = Some(address.to_string());
    // With one thread, a response on the barrier shows that the earlier tasks have run.
    config.threads = Some(1);
    (EmbeddedNode::start(config, Some(sockets)).unwrap(), address)
}

/// Returns large, repetitive and deeply nested JSON, each of about [`INPUT_BYTES`].
fn hostile_json() -> [(&'static str, String); 6] {
    let repeat = |text: &str| text.repeat(INPUT_BYTES / text.len());
    let fields: Vec<_> = (0..INPUT_BYTES / 10).map(|name| format!(r#""{name}":0"#)).collect();
    let depth = INPUT_BYTES / 6;
    [
        ("a long text", format!(r#""{}""#, repeat(HOSTILE_CHARACTER))),
        ("many numbers", format!("[{}0]", repeat("0,"))),
        ("many objects", format!("[{}0]", repeat(r#"{"":0},"#))),
        ("many fields", format!("{{{}}}", fields.join(","))),
        ("an array in a field", format!(r#"{{"a":[{}0]}}"#, repeat("0,"))),
        ("deep nesting", format!("{}0{}", r#"{"a":"#.repeat(depth), "}".repeat(depth))),
    ]
}

/// A client of one protocol.
trait Client {
    /// Sends a request, and waits until its response begins.
    async fn send(&mut self, request: Bytes);

    /// Makes the node release the response, and returns its first [`RESPONSE_START_BYTES`] if it is an error.
    async fn finish(&mut self) -> Option<Vec<u8>>;
}

async fn connect_with_small_buffer(address: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES).unwrap();
    let stream = socket.connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// Sends `request` until the response begins, which may be before the node has read all of it.
async fn send_until_response(stream: &mut TcpStream, request: &[u8]) {
    let (mut reader, mut writer) = stream.split();
    let mut first = [0];
    tokio::select! {
        _ = reader.peek(&mut first) => {}
        () = async {
            let _ = writer.write_all(request).await;
            std::future::pending::<()>().await;
        } => {}
    }
}

/// Closes the connection. Returns the start of the response if its first bytes satisfy `is_error`.
async fn read_if_error(mut stream: TcpStream, is_error: fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut start = Vec::with_capacity(2 << 10);
    stream.read_buf(&mut start).await.ok()?;
    is_error(&start).then_some(())?;
    // The node may reset a connection whose request it has not read.
    let _ = stream.take(RESPONSE_START_BYTES).read_to_end(&mut start).await;
    Some(start)
}

#[derive(Clone, Copy)]
struct Usage {
    allocated: isize,
    charged: isize,
}

struct Sweep {
    /// An idle Redis connection.
    barrier: TcpStream,
    failures: Vec<String>,
}

impl Sweep {
    /// Sends `request`, and records a failure if the node exceeds a bound in every attempt.
    async fn check(&mut self, name: &str, client: &mut impl Client, request: Bytes) {
        for attempt in 1..=ATTEMPTS {
            let measured = timeout(WAIT_MAX, self.measure(client, request.clone())).await;
            match measured.unwrap_or_else(|_| panic!("{name}: no response")) {
                Ok(()) => return,
                Err(excess) if attempt == ATTEMPTS => {
                    self.failures.push(format!("{name}: {excess}"));
                }
                Err(_) => {}
            }
        }
    }

    async fn measure(&mut self, client: &mut impl Client, request: Bytes) -> Result<(), String> {
        let before = Usage::now();
        ALLOCATOR.reset_peak_memory();
        charged_bytes::take_peak();
        client.send(request.clone()).await;
        let unread = self.settled_usage().await;
        let peak = ALLOCATOR.get_peak_memory().cast_signed();
        let charged = charged_bytes::take_peak() - before.charged;
        let error = client.finish().await.unwrap_or_default();
        let after = self.settled_usage().await;

        let (held, held_charge) =
            (unread.allocated - after.allocated, unread.charged - after.charged);
        if held > HELD_PER_CHARGED_BYTE * held_charge + CONNECTION_BYTES {
            return Err(format!(
                "the unread response holds {held} bytes, and is charged {held_charge}"
            ));
        }
        // What a write leaves in the store and the caches has its own budget.
        let peak = peak - (after.allocated - before.allocated).max(0);
        let input = charged.min(request.len().cast_signed());
        if peak
            > PEAK_PER_CHARGED_BYTE * charged + PEAK_PER_INPUT_BYTE * input + PEAK_UNCHARGED_BYTES
        {
            return Err(format!("the request allocates {peak} bytes, and is charged {charged}"));
        }
        let error = String::from_utf8_lossy(&error);
        let spellings = [HOSTILE_CHARACTER, r"\u{7f}", r"\x7f", "%7f"];
        let quoted: usize = spellings.iter().flat_map(|one| error.matches(one)).map(str::len).sum();
        // An error has its problem in two fields.
        if quoted > 3 * TEXT_BYTES_MAX {
            return Err(format!("the error quotes at least {quoted} bytes"));
        }
        Ok(())
    }

    /// Returns the usage after the node has handled everything that it has received.
    async fn settled_usage(&mut self) -> Usage {
        for _ in 0..2 {
            self.barrier.write_all(b"ECHO a\r\n").await.unwrap();
            self.barrier.read_exact(&mut [0; b"$1\r\na\r\n".len()]).await.unwrap();
        }
        Usage::now()
    }
}

impl Usage {
    fn now() -> Self {
        let stats = INSTRUMENTED_SYSTEM.stats();
        Self {
            allocated: stats.bytes_allocated.cast_signed() - stats.bytes_deallocated.cast_signed(),
            charged: charged_bytes::current(),
        }
    }
}

//! Requests with a `traceparent` reach a collector, with a span for each replica.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest, trace::v1::Span,
};
use prost::Message as _;
use quorate_client::{Client, TraceParent};
use quorate_harness::{DevCluster, WAIT_MAX, http::HttpClient, wait_until};

const CALLER_SPAN_ID: u64 = 0xca11;

/// Starts a cluster that exports to `collector`.
fn start(nodes: &str, collector: &TcpListener) -> DevCluster {
    let dev = DevCluster::unstarted();
    let endpoint = format!("http://{}", collector.local_addr().unwrap());
    let output = dev
        .dev_command(&["--detach", "--nodes", nodes])
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
        .env("OTEL_BSP_SCHEDULE_DELAY", "50")
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    dev
}

fn traceparent(trace: u128) -> String {
    format!("00-{trace:032x}-{CALLER_SPAN_ID:016x}-01")
}

/// Reads and acknowledges one OTLP export request, and returns its spans.
fn receive_spans(stream: TcpStream) -> Option<Vec<Span>> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    assert_eq!(head.first()?, "POST /v1/traces HTTP/1.1");
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "))?;
    let mut body = vec![0; length.parse().unwrap()];
    reader.read_exact(&mut body).ok()?;
    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    reader.get_mut().write_all(response).ok()?;
    let export = ExportTraceServiceRequest::decode(&body[..]).unwrap();
    let scopes = export.resource_spans.into_iter().flat_map(|node| node.scope_spans);
    Some(scopes.flat_map(|scope| scope.spans).collect())
}

/// Returns the spans that the collector has received so far, at any time.
fn collect_spans(collector: TcpListener) -> Arc<Mutex<Vec<Span>>> {
    let spans = Arc::new(Mutex::new(Vec::new()));
    let received = spans.clone();
    thread::spawn(move || {
        for batch in collector.incoming().flatten().filter_map(receive_spans) {
            received.lock().unwrap().extend(batch);
        }
    });
    spans
}

fn children<'a>(spans: &'a [Span], parent: &[u8]) -> Vec<&'a Span> {
    let children = spans.iter().filter(|span| span.parent_span_id == parent);
    children.collect()
}

/// True if some request of the trace has a span for each of these replicas.
fn has_replica_spans(spans: &[Span], trace: u128, replicas: &BTreeSet<&str>) -> bool {
    let mut requests = spans.iter().filter(|span| span.trace_id == trace.to_be_bytes());
    requests.any(|request| {
        let calls = children(spans, &request.span_id).into_iter();
        let calls = calls.filter_map(|call| call.name.split_once(' '));
        let calls = calls.filter(|(what, _)| ["disk", "read", "write", "vote"].contains(what));
        calls.map(|(_, node)| node).collect::<BTreeSet<_>>() == *replicas
    })
}

#[test]
fn forwarded_request_has_span_for_each_replica() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let dev = start("4", &collector);
    let spans = collect_spans(collector);
    dev.ok(&["bucket", "create", "locks", "--mode", "strong"]);
    // Send each request to the one node that is not a replica of its key.
    for (trace, method, bucket, query) in [
        (1, "PUT", "default", "w=3&pw=3"),
        (2, "GET", "default", "r=3&pr=3"),
        (3, "PUT", "locks", "timeout=9s"),
    ] {
        let place = dev.ok(&["ring", "show", "--key", bucket, "secret"]).json;
        let replicas = place["replicas"].as_array().unwrap().iter();
        let replicas: BTreeSet<_> = replicas.map(|name| name.as_str().unwrap()).collect();
        let outsider = (1..=4).find(|number| !replicas.contains(&*format!("n{number}")));
        let web = HttpClient::new(&dev, outsider.unwrap());
        let path = format!("/kv/{bucket}/secret?{query}");
        let body = if method == "PUT" { "v" } else { "" };
        let unsampled = traceparent(7).replace("-01", "-00");
        for header in ["00-8-9-01", "nonsense", &unsampled, &traceparent(trace)] {
            wait_until("the request succeeds", || {
                let response =
                    web.request(method, &path, &[("traceparent", header)], body.as_bytes());
                response.status <= 300
            });
        }
        wait_until("each replica has a span", || {
            let spans = spans.lock().unwrap();
            let is_whole = spans.iter().all(|span| {
                let is_parent = |other: &Span| other.span_id == span.parent_span_id;
                span.parent_span_id == CALLER_SPAN_ID.to_be_bytes() || spans.iter().any(is_parent)
            });
            let names: Vec<_> = spans.iter().map(|span| span.name.clone()).collect();
            (is_whole && has_replica_spans(&spans, trace, &replicas)).then_some(()).ok_or(names)
        });
    }
    let spans = spans.lock().unwrap();
    let requests = children(&spans, &CALLER_SPAN_ID.to_be_bytes());
    let names: BTreeSet<_> = requests.iter().map(|span| span.name.as_str()).collect();
    assert_eq!(names, ["get default", "put default", "put locks"].into());
    let traces: BTreeSet<_> = spans.iter().map(|span| span.trace_id[15]).collect();
    assert_eq!(traces, [1, 2, 3].into());
    let ids: BTreeSet<_> = spans.iter().map(|span| &span.span_id).collect();
    assert_eq!(ids.len(), spans.len());
    for span in spans.iter() {
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
        let bytes = span.encode_to_vec();
        assert!(!String::from_utf8_lossy(&bytes).contains("secret"));
    }
}

#[tokio::test]
async fn rust_client_passes_the_span_of_each_calling_task() {
    tokio::task_local!(static TRACE: u128);
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let dev = start("1", &collector);
    let spans = collect_spans(collector);
    let current =
        || TRACE.try_with(|&trace_id| TraceParent { trace_id, span_id: CALLER_SPAN_ID }).ok();
    let builder = Client::builder(&dev.profile()).timeout(WAIT_MAX).trace_parent(current);
    let bucket = builder.connect().await.unwrap().bucket("default");
    // Concurrent requests share a packet, and a large one arrives in chunks.
    let (put, untraced, get) = tokio::join!(
        TRACE.scope(1, bucket.put("large", vec![7; 500_000]).into_future()),
        bucket.delete("other").into_future(),
        TRACE.scope(2, bucket.get("k").into_future()),
    );
    assert!(put.is_ok() && untraced.is_ok() && get.is_ok(), "{put:?} {untraced:?} {get:?}");
    wait_until("the traced requests have spans, and no others", || {
        let spans = spans.lock().unwrap();
        let requests = children(&spans, &CALLER_SPAN_ID.to_be_bytes()).into_iter();
        let found: BTreeSet<_> = requests.map(|span| (span.trace_id[15], &*span.name)).collect();
        let is_expected = found == [(1, "put default"), (2, "get default")].into();
        is_expected.then_some(()).ok_or_else(|| format!("{found:?}"))
    });
}

#[test]
fn hanging_trace_collector_blocks_neither_requests_nor_shutdown() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let dev = start("1", &collector);
    let web = HttpClient::new(&dev, 1);
    let header = traceparent(1);
    let read = |count: usize| {
        let operation = serde_json::json!({ "op": "get", "bucket": "default", "key": "k" });
        let batch = serde_json::json!({ "operations": vec![operation; count] }).to_string();
        let response =
            web.request("POST", "/kv/_batch", &[("traceparent", &header)], batch.as_bytes());
        assert_eq!(response.status, 200);
    };
    read(1);
    let hanging = collector.accept().unwrap();
    // Produce more spans than the export queue holds.
    (0..8).for_each(|_| read(250));
    drop((hanging, collector));
    wait_until("the log names the collector", || {
        read(1);
        let log = fs::read_to_string(dev.path("node1/node.log")).unwrap();
        log.contains("the collector is not accepting traces")
    });
    dev.node("stop", 1);
}

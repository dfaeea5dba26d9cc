//! The server over real QUIC: startup, shutdown, and responses to raw frames.

mod cancellation_and_server_push;

use std::{
    env, fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::{fs::PermissionsExt as _, process::ExitStatusExt as _},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use quinn::{ConnectionError::ApplicationClosed, VarInt};
use quorate_client::{
    tls::{Alpn, Role},
    transport::close,
};
use quorate_harness::{
    embedded_cluster::{CLUSTER_ID, EmbeddedCluster, FrameClient, start_node},
    quorate, signal, wait_until_async,
};
use quorate_server::{ExitReason, ServeError};
use quorate_wire::{
    ErrorCode, GetReply, GetRequest, MaintenanceRequest, Request, Response, WriteReply,
    WriteRequest,
    frame::{HEADER_BYTES, Header, kind},
};
use tokio::time::timeout;

const TIMEOUT_MS: u32 = 10_000;

fn put(key: &'static [u8], value: &'static [u8], op: u8) -> Request {
    Request::Put(WriteRequest {
        bucket: "default".to_owned(),
        key: Bytes::from_static(key),
        value: Some(Bytes::from_static(value)),
        op_id: Bytes::from(vec![op; 16]),
        timeout_ms: TIMEOUT_MS,
        ..WriteRequest::default()
    })
}

fn get(key: &'static [u8]) -> Request {
    Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: Bytes::from_static(key),
        timeout_ms: TIMEOUT_MS,
        ..GetRequest::default()
    })
}

async fn expect_write(client: &mut FrameClient, request: Request) -> WriteReply {
    match retry_while_unavailable(client, &request).await {
        Response::Written(reply) => reply,
        other => panic!("{other:?}"),
    }
}

async fn expect_read(client: &mut FrameClient, request: Request) -> GetReply {
    match retry_while_unavailable(client, &request).await {
        Response::Got(reply) => reply,
        other => panic!("{other:?}"),
    }
}

/// Retries a request while it fails with `unavailable` or `overloaded`. A node that has just started does not
/// count towards quorums until it has registered with its peers.
async fn retry_while_unavailable(client: &mut FrameClient, request: &Request) -> Response {
    let ask = async || match client.call(request).await {
        Response::Error(error)
            if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Overloaded) =>
        {
            Err(error)
        }
        other => Ok(other),
    };
    wait_until_async("a quorum responds", ask).await
}

/// Waits until the first node's readiness check returns this HTTP status.
async fn wait_for_readiness(cluster: &EmbeddedCluster, status: u16) {
    let line = format!("HTTP/1.1 {status}");
    let has_status = async || http_get(cluster, 0, "/health/ready", "").starts_with(&line);
    wait_until_async(&format!("/health/ready returns {status}"), has_status).await;
}

fn http_get(cluster: &EmbeddedCluster, node: usize, path: &str, host: &str) -> String {
    let mut stream = TcpStream::connect(cluster.http(node)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

#[tokio::test]
async fn put_is_readable_from_all_three_nodes() {
    let cluster = EmbeddedCluster::new(3);
    let nodes: Vec<_> = (0..3).map(|node| cluster.start(node)).collect();
    let mut clients = Vec::new();
    for node in 0..3 {
        clients.push(cluster.client(node, Role::Write).await);
    }
    let reply = expect_write(&mut clients[0], put(b"key", b"value", 1)).await;
    assert!(reply.durable_on.len() >= 2, "{reply:?}");
    for client in &mut clients {
        let reply = expect_read(client, get(b"key")).await;
        assert_eq!(reply.siblings.len(), 1);
        assert_eq!(reply.siblings[0].value.as_deref(), Some(&b"value"[..]));
    }
    let metrics = http_get(&cluster, 0, "/metrics", "localhost");
    assert!(metrics.contains("quorate_requests_total{op=\"put\",outcome=\"ok\"} 1"), "{metrics}");
    // A node serves requests before it is ready. It is ready once it has compared its list of buckets
    // with all other nodes.
    wait_for_readiness(&cluster, 200).await;
    assert!(http_get(&cluster, 0, "/health/live", "db-1.example").starts_with("HTTP/1.1 200"));
    assert!(http_get(&cluster, 0, "/", "db-1.example").starts_with("HTTP/1.1 403"));
    for node in nodes {
        assert_eq!(node.stop().unwrap(), ExitReason::Graceful);
    }
}

#[tokio::test]
async fn draining_node_is_not_ready_but_serves_during_grace_period() {
    let cluster = EmbeddedCluster::new(1);
    let mut config = cluster.config(0);
    config.drain_grace.0 = Duration::from_hours(1);
    config.http_allowed_hosts = vec!["db-1.example".to_owned()];
    let node = start_node(config);
    let mut client = cluster.client(0, Role::Admin).await;
    let Request::Put(mut write) = put(b"key", b"value", 1) else {
        unreachable!();
    };
    write.w = Some(1);
    wait_for_readiness(&cluster, 200).await;
    let mut drain = async |on| {
        let node = "n1".to_owned();
        let request = MaintenanceRequest::Drain { node, on }.with_timeout(TIMEOUT_MS);
        let response = client.call(&request).await;
        assert!(!matches!(response, Response::Error(_)), "{response:?}");
    };
    drain(true).await;
    wait_for_readiness(&cluster, 503).await;
    drain(false).await;
    wait_for_readiness(&cluster, 200).await;
    node.request_stop();
    wait_for_readiness(&cluster, 503).await;
    expect_write(&mut client, Request::Put(write)).await;
    // The stopping node still accepts new clients, and redirects them on their next request.
    let page = http_get(&cluster, 0, "/", "db-1.example:8400");
    assert!(page.starts_with("HTTP/1.1 200"), "{page}");
    cluster.client(0, Role::Read).await;
    drop(node);
}

#[tokio::test]
async fn restart_keeps_data_and_rejects_other_cluster_id() {
    let cluster = EmbeddedCluster::new(1);
    let node = cluster.start(0);
    let mut client = cluster.client(0, Role::Write).await;
    let Request::Put(mut write) = put(b"key", b"value", 1) else {
        unreachable!();
    };
    write.w = Some(1);
    write.sloppy = Some(false);
    let reply = expect_write(&mut client, Request::Put(write)).await;
    assert_eq!(reply.durable_on, ["n1"]);
    assert_eq!(node.stop().unwrap(), ExitReason::Graceful);

    let node = cluster.start(0);
    let mut client = cluster.client(0, Role::Read).await;
    let Request::Get(mut read) = get(b"key") else {
        unreachable!();
    };
    read.r = Some(1);
    assert_eq!(expect_read(&mut client, Request::Get(read)).await.siblings.len(), 1);
    drop(client);
    node.stop().unwrap();

    cluster.write_certificates(0, CLUSTER_ID + (1 << 64)).unwrap();
    let error = cluster.start(0).wait_for_exit().unwrap_err();
    assert!(matches!(error, ServeError::Identity { .. }), "{error}");
    assert_eq!(error.exit_code(), 1);
}

#[tokio::test]
async fn startup_fails_if_port_or_data_dir_is_in_use() {
    let cluster = EmbeddedCluster::new(2);
    let _first = cluster.start(0);
    cluster.client(0, Role::Read).await;
    let error = cluster.start(0).wait_for_exit().unwrap_err();
    assert!(matches!(error, ServeError::Open(_)), "{error}");
    let mut config = cluster.config(1);
    config.listen = cluster.address(0).to_string();
    let error = start_node(config).wait_for_exit().unwrap_err();
    assert!(matches!(error, ServeError::Bind { .. }), "{error}");
    assert!(error.to_string().contains("`listen`"), "{error}");
    let mut config = cluster.config(1);
    config.http = cluster.http(0).to_string();
    let error = start_node(config).wait_for_exit().unwrap_err();
    assert!(error.to_string().contains("`http`"), "{error}");
}

#[test]
fn startup_rejects_world_readable_keys_and_wrong_certificate() {
    let cluster = EmbeddedCluster::new(2);
    for key in ["node.key", "cluster.key"] {
        let path = cluster.node_dir(0).join(key);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = cluster.start(0).wait_for_exit().unwrap_err();
        assert!(error.to_string().contains("chmod 600"), "{error}");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    }
    let mut config = cluster.config(0);
    config.tls.cert = cluster.node_dir(1).join("node.pem");
    config.tls.key = cluster.node_dir(1).join("node.key");
    let error = start_node(config).wait_for_exit().unwrap_err();
    assert!(matches!(error, ServeError::WrongCertificate { .. }), "{error}");
    let mut config = cluster.config(0);
    config.listen = "nowhere".to_owned();
    let error = start_node(config).wait_for_exit().unwrap_err();
    assert_eq!(error.exit_code(), 2, "{error}");
}

#[tokio::test]
async fn connections_require_matching_role_and_ring_membership() {
    let cluster = EmbeddedCluster::new(1);
    let _node = cluster.start(0);
    let mut reader = cluster.client(0, Role::Read).await;
    match reader.call(&put(b"key", b"value", 1)).await {
        Response::Error(error) => assert_eq!(error.code, ErrorCode::Denied),
        other => panic!("{other:?}"),
    }
    // Three wrong peers: a client that speaks the node protocol, a node that speaks the client
    // protocol, and a node that is not in the ring.
    for (role, name, alpn) in [
        (Role::Admin, "tester", Alpn::Peer),
        (Role::Node, "n1", Alpn::Client),
        (Role::Node, "n9", Alpn::Peer),
    ] {
        let credentials = cluster.credentials(role, name);
        let outcome = FrameClient::try_connect(cluster.address(0), &credentials, alpn).await;
        // A node outside the ring may ask to join, so the response to its hello precedes the rejection.
        // The client receives that response unless the closing of the connection discards it.
        if let Ok(outsider) = outcome {
            assert_eq!(name, "n9", "{role} {name} was accepted");
            let closed = timeout(Duration::from_mins(1), outsider.connection.closed()).await;
            let role_code = VarInt::from_u32(close::ROLE);
            assert!(
                matches!(&closed, Ok(ApplicationClosed(why)) if why.error_code == role_code),
                "{closed:?}"
            );
        }
    }
    assert!(matches!(reader.call(&Request::Status).await, Response::Status(_)));
}

#[tokio::test]
async fn malformed_frame_closes_only_its_connection() {
    let cluster = EmbeddedCluster::new(1);
    let _node = cluster.start(0);
    let mut witness = cluster.client(0, Role::Read).await;
    let too_long = Header { length: 0, kind: kind::GET, flags: 0, id: 1 };
    let mut too_long = too_long.encode();
    too_long[..4].copy_from_slice(&[0xff; 4]);
    for garbage in [&[0xff; 100][..], &too_long, b"GET / HTTP/1.1\r\n\r\n"] {
        let mut client = cluster.client(0, Role::Admin).await;
        client.write(garbage).await.unwrap();
        assert!(client.read().await.is_err());
    }
    // A complete frame with an invalid body gets an error, and the connection stays open.
    let mut client = cluster.client(0, Role::Admin).await;
    for (kind, body) in [(kind::PUT, &[0xc1; 7][..]), (999, b"\x80"), (203, b"\x80")] {
        let length = u32::try_from(body.len()).unwrap();
        let header = Header { length, kind, flags: 0, id: 77 };
        let mut out = BytesMut::with_capacity(HEADER_BYTES);
        out.extend_from_slice(&header.encode());
        out.extend_from_slice(body);
        client.write(&out).await.unwrap();
        let frame = client.read().await.unwrap();
        assert_eq!((frame.kind, frame.id), (kind::ERROR, 77));
    }
    assert!(matches!(client.call(&Request::Status).await, Response::Status(_)));
    assert!(matches!(witness.call(&Request::Status).await, Response::Status(_)));
}

#[tokio::test]
async fn large_batch_responds_in_order_despite_overlong_bucket_name() {
    let cluster = EmbeddedCluster::new(1);
    let _node = cluster.start(0);
    let mut client = cluster.client(0, Role::Write).await;
    let too_long = Request::Get(GetRequest {
        bucket: "b".repeat(1 << 16),
        key: Bytes::from_static(b"key"),
        ..GetRequest::default()
    });
    let mut out = BytesMut::new();
    too_long.append_to(&mut out, 1).unwrap();
    let last = 192;
    for id in 2..=last {
        Request::Ring.append_to(&mut out, id).unwrap();
    }
    client.write(&out).await.unwrap();
    for id in 1..=last {
        let expected = if id == 1 { kind::ERROR } else { kind::RING_REPLY };
        let frame = client.read().await.unwrap();
        assert_eq!((frame.id, frame.kind), (id, expected));
    }
}

fn spawn_node(cluster: &EmbeddedCluster, node: usize) -> Child {
    Command::new(quorate())
        .args(["serve", "--config"])
        .arg(cluster.config_path(node))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// No input can trigger an assertion failure, so this test reruns itself in a child process. The child runs a
/// node, and fails an assertion in a task when its stdin closes.
#[tokio::test]
async fn failed_assertion_aborts_process_and_is_logged() {
    const CONFIG_ENV_VAR: &str = "CONFIG_OF_FAILING_NODE";
    const SIGABRT: i32 = 6;
    if let Some(path) = env::var_os(CONFIG_ENV_VAR) {
        let config = quorate_server::read_config(path.as_ref()).unwrap();
        thread::spawn(move || {
            quorate_server::serve_standalone(&config, quorate_server_redis::start, false).is_ok()
        });
        let lines = std::io::stdin().lines().count();
        // By default, tokio would catch the panic, and the process would keep running.
        let task = tokio::spawn(async move { assert!(lines > 0, "an invariant") });
        task.await.unwrap_err();
        return;
    }
    let cluster = EmbeddedCluster::new(1);
    let node = Command::new(env::current_exe().unwrap())
        .arg("failed_assertion_aborts_process_and_is_logged")
        .env(CONFIG_ENV_VAR, cluster.config_path(0))
        .env("QUORATE_LOG", "off")
        .current_dir(cluster.node_dir(0))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    expect_write(&mut cluster.client(0, Role::Write).await, put(b"key", b"value", 1)).await;
    let result = node.wait_with_output().unwrap();
    let log = String::from_utf8_lossy(&result.stderr);
    assert_eq!(result.status.signal(), Some(SIGABRT), "{log}");
    let parts = ["internal error: the node is stopping", "an invariant", file!()];
    assert!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{log}");
    let _node = cluster.start(0);
    let reply = expect_read(&mut cluster.client(0, Role::Read).await, get(b"key")).await;
    assert_eq!(reply.siblings.len(), 1);
}

#[tokio::test]
async fn restarted_node_sends_stateless_reset_to_old_connection() {
    let cluster = EmbeddedCluster::new(1);
    let mut first = spawn_node(&cluster, 0);
    let mut client = cluster.client(0, Role::Read).await;
    client.call(&Request::Status).await;
    first.kill().unwrap();
    first.wait().unwrap();
    let mut second = spawn_node(&cluster, 0);
    cluster.client(0, Role::Read).await;
    // A stateless reset must end the old connection, before its idle timeout does.
    assert!(client.try_call(&Request::Status).await.is_err());
    let reason = client.connection.close_reason().unwrap();
    assert!(matches!(reason, quinn::ConnectionError::Reset), "{reason}");
    signal(second.id(), "TERM");
    assert_eq!(second.wait().unwrap().code(), Some(0));
}

#[tokio::test]
async fn second_process_on_same_data_dir_exits_with_error() {
    let cluster = EmbeddedCluster::new(1);
    let mut first = spawn_node(&cluster, 0);
    cluster.client(0, Role::Read).await;
    assert_eq!(spawn_node(&cluster, 0).wait().unwrap().code(), Some(1));
    first.kill().unwrap();
    first.wait().unwrap();
}

#[cfg(not(feature = "otlp"))]
#[test]
fn exporting_traces_without_otlp_feature_fails_startup() {
    let dev = quorate_harness::DevCluster::unstarted();
    let mut up = dev.dev_command(&["--detach", "--nodes", "1"]);
    up.env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4318");
    let output = up.output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && message.contains("--features otlp"), "{output:?}");
    assert!(TcpStream::connect(dev.ports.http(1)).is_err());
    let disabled = up.env("OTEL_SDK_DISABLED", "True").output().unwrap();
    assert!(disabled.status.success(), "{disabled:?}");
}

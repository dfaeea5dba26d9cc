//! What a service needs of the Rust library in production: a start without the cluster, new certificates,
//! statistics and logs.

use std::{
    fmt::Debug,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{
    Certificates, Client, ErrorCode, Outcome, Profile, Reachability, TlsError, TraceParent, Update,
    admin::{BucketSettings, Mode},
    blocking,
    tls::Role,
};
use quorate_harness::{WAIT_MAX, embedded_cluster::EmbeddedCluster, wait_until_async};
use quorate_test::TestCluster;

#[tokio::test]
async fn lazy_client_is_created_while_cluster_is_down_and_works_once_it_is_up() {
    let cluster = TestCluster::start(1).await.unwrap();
    cluster.stop("n1").await;
    let client = Client::builder(&cluster.profile()).timeout(WAIT_MAX).connect_lazy().unwrap();
    let bucket = client.bucket("default");
    let error = bucket.put("k", "early").timeout(Duration::from_millis(200)).await.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (ErrorCode::Unavailable, Outcome::NotApplied));
    assert!(error.to_string().contains(&cluster.profile().nodes[0]), "{error}");
    let (written, ()) =
        tokio::join!(bucket.put("k", "waited").into_future(), cluster.restart("n1"));
    written.unwrap();
    assert_eq!(bucket.get("k").await.unwrap().value().unwrap().unwrap(), "waited");
    assert_eq!(client.stats().nodes[0].name.as_deref(), Some("n1"));
}

#[tokio::test]
async fn reloaded_certificates_replace_rejected_ones_and_bad_ones_change_nothing() {
    let cluster = EmbeddedCluster::new(1);
    let node = cluster.start(0);
    cluster.client(0, Role::Read).await;
    // This certificate names the right cluster, but comes from another CA.
    let foreign = EmbeddedCluster::new(1).certificates(Role::Write, "app").unwrap();
    let profile = Profile::new([cluster.address(0).to_string()], foreign);
    let client = Client::builder(&profile).timeout(WAIT_MAX).connect_lazy().unwrap();
    let bucket = client.bucket("default");
    assert_eq!(bucket.get("k").await.unwrap_err().code(), ErrorCode::Denied);

    client.reload_certificates(&cluster.certificates(Role::Read, "app").unwrap()).unwrap();
    wait_until_async("the client may read", async || bucket.get("k").await).await;
    assert_eq!(bucket.put("k", "v").await.unwrap_err().code(), ErrorCode::Denied);

    client.reload_certificates(&cluster.certificates(Role::Write, "app").unwrap()).unwrap();
    let error = client.reload_certificates(&Certificates::from_pem("a", "b", "c")).unwrap_err();
    assert!(error.to_string().contains("`ca`"), "{error}");
    let other = EmbeddedCluster::new(2);
    other.write_certificates(0, 7).unwrap();
    let files = |key_of: usize| {
        let (dir, key) = (other.node_dir(0), other.node_dir(key_of).join("node.key"));
        Certificates::from_files(dir.join("ca.pem"), dir.join("node.pem"), key)
    };
    assert!(matches!(client.reload_certificates(&files(0)), Err(TlsError::OtherCluster)));
    assert!(matches!(client.reload_certificates(&files(1)), Err(TlsError::Rustls(_))));
    drop(node);
    let _node = cluster.start(0);
    wait_until_async("the new connection may write", async || bucket.put("k", "v").await).await;
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn count(&self, parts: [&str; 2]) -> usize {
        let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
        text.lines().filter(|line| parts.iter().all(|part| line.contains(part))).count()
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn outage_is_logged_once_and_shown_in_statistics() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    // While there is only one subscriber, `tracing` disables a log statement for all threads if the first
    // thread to reach it has none.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _logging = tracing::subscriber::set_default(subscriber);
    let cluster = TestCluster::start(1).await.unwrap();
    // The subscriber belongs to this thread, so the client must run on it.
    let builder = cluster.builder().runtime(tokio::runtime::Handle::current());
    let client = builder.connect().await.unwrap();
    let bucket = client.bucket("default");
    bucket.put("k", "v").await.unwrap();
    let before = client.stats();
    assert_eq!((before.errors, &before.nodes[0].state), (0, &Reachability::Connected));

    bucket.put("k", "v").if_absent().await.unwrap_err();
    cluster.lose_next_response("default");
    bucket.put("k", "v").await.unwrap_err();
    cluster.stop("n1").await;
    for _ in 0..20 {
        bucket.get("k").timeout(Duration::from_millis(20)).await.unwrap_err();
    }
    let lost = ["cannot reach a node", "n1"];
    wait_until_async("the loss is logged", async || log.count(lost) > 0).await;
    let stats = client.stats();
    assert_eq!((stats.errors, stats.unavailable, stats.unknown_outcomes), (22, 20, 1));
    assert!(stats.requests >= before.requests + 22, "{stats:?}");
    assert!(matches!(stats.nodes[0].state, Reachability::Down(_)), "{stats:?}");

    // The client sends no request, and must still notice the node's return.
    cluster.restart("n1").await;
    let regained = ["reached the node again", "n1"];
    wait_until_async("the return is logged", async || log.count(regained) > 0).await;
    assert_eq!((log.count(lost), log.count(regained)), (1, 1));
    assert!(log.count(["WARN", "requests have failed"]) > 0);
    assert!(client.stats().connections_opened > before.connections_opened);
}

#[tokio::test]
async fn node_that_exports_no_traces_serves_traced_client() {
    let cluster = TestCluster::start(1).await.unwrap();
    let traced = cluster.builder().trace_parent(|| Some(TraceParent { trace_id: 1, span_id: 2 }));
    traced.connect().await.unwrap().bucket("default").put("k", "v").await.unwrap();
}

#[tokio::test]
async fn debug_output_of_handles_and_builders_is_short() {
    let cluster = TestCluster::start(1).await.unwrap();
    let locks = BucketSettings::new().mode(Mode::Strong);
    let locks = cluster.create_bucket("locks", locks).await.unwrap();
    let (client, large) = (cluster.client(), "x".repeat(10_000));
    let (bucket, session) = (client.bucket("default"), client.session());
    for key in 0..50 {
        session.bucket("default").put(format!("key-{key}"), format!("{large:?}")).await.unwrap();
    }
    let typed = bucket.json::<String>();
    let (mut keys, mut scan) = (bucket.keys(), typed.scan());
    keys.next().await.unwrap().unwrap();
    scan.next().await.unwrap().unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    let all: [&dyn Debug; 22] = [
        &cluster,
        &cluster.profile(),
        &cluster.builder(),
        &client,
        &blocking::Client::from(client.clone()),
        &client.admin(),
        &session,
        &bucket,
        &typed,
        &bucket.get("k"),
        &bucket.put("k", large.clone()),
        &bucket.delete("k"),
        &bucket.get_many((0..100).map(|key| key.to_string())),
        &typed.update("k", |_| Update::Keep),
        &typed.watch("k"),
        &keys,
        &scan,
        &bucket.items("k"),
        &bucket.find("index"),
        &bucket.feed(),
        &locks.lock("k"),
        &guard,
    ];
    for value in all {
        let text = format!("{value:?}");
        assert!(text.len() <= 160, "{text}");
    }
}

//! The test cluster's faults, its isolation from other tests, and its cleanup.

#![allow(clippy::unwrap_used, reason = "anything unexpected fails the test")]
#![allow(clippy::disallowed_methods, reason = "these tests start threads")]

use std::{env, fs, process::Command, thread, time::Duration};

use quorate_client::{
    Bucket, ErrorCode, Outcome, Retry,
    admin::{BucketSettings, Mode},
    blocking,
};
use quorate_test::TestCluster;

async fn values(bucket: &Bucket, key: &str) -> Vec<String> {
    let siblings = bucket.get(key).await.unwrap().siblings;
    let mut values: Vec<_> =
        siblings.iter().map(|one| String::from_utf8_lossy(&one.value).into_owned()).collect();
    values.sort();
    values
}

#[tokio::test]
async fn sides_of_a_cut_diverge_until_it_is_healed() {
    let cluster = TestCluster::start(3).await.unwrap();
    cluster.create_bucket("carts", BucketSettings::new().r(1).w(1)).await.unwrap();
    cluster.create_bucket("stock", BucketSettings::new().mode(Mode::Strong)).await.unwrap();
    let (majority, minority) = (cluster.client_via(&["n1", "n2"]), cluster.client_via(&["n3"]));
    cluster.cut(&["n3"]).await;
    for (client, item, nodes) in [(&majority, "milk", 2), (&minority, "tea", 1)] {
        client.bucket("carts").put("anna", item).w(nodes).await.unwrap();
        assert_eq!(values(&client.bucket("carts"), "anna").await, [item]);
    }
    majority.bucket("stock").put("tea", "1").await.unwrap();
    let error = minority.bucket("stock").put("tea", "2").await.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (ErrorCode::Unavailable, Outcome::NotApplied));
    cluster.heal().await;
    for node in ["n1", "n2", "n3"] {
        let client = cluster.client_via(&[node]);
        assert_eq!(values(&client.bucket("carts"), "anna").await, ["milk", "tea"]);
        assert_eq!(values(&client.bucket("stock"), "tea").await, ["1"]);
    }
}

#[tokio::test]
async fn stopped_nodes_cost_the_quorum_and_return_with_their_data() {
    let cluster = TestCluster::start(3).await.unwrap();
    let bucket = cluster.client().bucket("default");
    bucket.put("before", "1").w(3).await.unwrap();
    cluster.stop("n3").await;
    bucket.put("during", "2").await.unwrap();
    cluster.stop("n2").await;
    assert_eq!(bucket.get("before").await.unwrap_err().code(), ErrorCode::Unavailable);
    cluster.stop("n1").await;
    cluster.restart("n3").await;
    cluster.restart("n2").await;
    assert_eq!(values(&cluster.client_via(&["n3"]).bucket("default"), "during").await, ["2"]);
    cluster.restart("n1").await;
    assert_eq!(values(&bucket, "before").await, ["1"]);
}

#[tokio::test]
async fn lost_write_has_unknown_outcome_and_its_retry_applies_once() {
    let cluster = TestCluster::start(1).await.unwrap();
    let settings = BucketSettings::new().mode(Mode::Counter);
    let visits = cluster.create_bucket("visits", settings).await.unwrap();
    for (key, applied) in [("response", &["1"][..]), ("request", &[])] {
        match key {
            "response" => cluster.lose_next_response("visits"),
            _ => cluster.lose_next_request("visits"),
        }
        cluster.client().bucket("default").put(key, "in another bucket").await.unwrap();
        let error = visits.increment(key, 1).await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert_eq!(values(&visits, key).await, applied);
        let Retry::SameOperation(id) = error.retry() else { panic!("{error:?}") };
        visits.increment(key, 1).retry_of(id).await.unwrap();
        assert_eq!(values(&visits, key).await, ["1"]);
    }
}

#[test]
fn blocking_test_needs_no_runtime() {
    let cluster = TestCluster::start_blocking(1).unwrap();
    let client = blocking::Client::connect_with(cluster.builder()).unwrap();
    let bucket = client.bucket("default");
    client.wait(bucket.put("k", "v")).unwrap();
    cluster.wait(cluster.restart("n1"));
    assert_eq!(client.wait(values(&bucket, "k")), ["v"]);
}

#[tokio::test]
async fn misuse_is_explained() {
    let error = TestCluster::start(0).await.unwrap_err();
    assert!(error.to_string().contains("1 to 16 nodes"), "{error}");
    let cluster = TestCluster::start(1).await.unwrap();
    let panic = tokio::spawn(async move { cluster.stop("n2").await }).await.unwrap_err();
    assert!(panic.to_string().contains("the nodes are n1 to n1"), "{panic}");
}

#[test]
fn twenty_clusters_run_in_parallel() {
    thread::scope(|scope| {
        for number in 0..20 {
            scope.spawn(move || {
                let cluster = TestCluster::start_blocking(if number < 4 { 3 } else { 1 }).unwrap();
                let bucket = cluster.client().bucket("default");
                cluster.wait(bucket.put("k", number.to_string()).into_future()).unwrap();
                cluster.wait(cluster.restart("n1"));
                assert_eq!(cluster.wait(values(&bucket, "k")), [number.to_string()]);
            });
        }
    });
}

/// Reruns itself in a child process, where no other test has threads, sockets or temporary files.
#[test]
#[cfg(target_os = "linux")]
fn panicking_test_leaves_no_thread_socket_or_directory() {
    const IS_CHILD: &str = "IS_CHILD_OF_CLEANUP_TEST";
    if env::var_os(IS_CHILD).is_none() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new(env::current_exe().unwrap());
        child.arg("panicking_test_leaves").env(IS_CHILD, "1").env("TMPDIR", dir.path());
        let output = child.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
        return;
    }
    let entries = |dir: &str| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let resources = || {
        let threads =
            entries("/proc/self/task").filter_map(|task| fs::read(task.join("comm")).ok());
        let files = entries("/proc/self/fd").filter_map(|fd| fs::read_link(fd).ok());
        let mut all: Vec<_> = threads.map(|name| String::from_utf8(name).unwrap()).collect();
        all.extend(files.map(|file| file.display().to_string()));
        all.extend(entries(env::temp_dir().to_str().unwrap()).map(|dir| dir.display().to_string()));
        all.sort();
        all
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // The first runtime of a process opens sockets for signals, which tokio never closes.
    drop(runtime());
    let before = resources();
    let test = thread::spawn(move || {
        runtime().block_on(async {
            let cluster = TestCluster::start(3).await.unwrap();
            let bucket = cluster.client_via(&["n1"]).bucket("default");
            bucket.put("k", "v").await.unwrap();
            cluster.restart("n2").await;
            // Fail in the middle of a fault, and with a task that still uses the cluster.
            tokio::spawn(async move { while bucket.get("k").await.is_ok() {} });
            let _ = tokio::time::timeout(Duration::from_millis(1), cluster.stop("n3")).await;
            panic!("the test fails");
        });
    });
    assert_eq!(test.join().unwrap_err().downcast_ref(), Some(&"the test fails"));
    // A thread that has finished its work stays in /proc for a moment.
    for _ in 0..1_000 {
        if resources() == before {
            break;
        }
        thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(resources(), before);
}

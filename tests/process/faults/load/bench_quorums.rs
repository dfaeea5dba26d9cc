//! Checks `quorate-bench quorums` against a known replication delay, and checks that it cleans up.

use std::{fs, process::Stdio};

use quorate_harness::{DevCluster, quorate_bench, signal, wait_until, words};
use serde_json::Value;

/// Runs `quorate-bench quorums` and returns its rows. Panics if overlapping strict quorums read stale data.
fn measure(dev: &DevCluster, more: &[&str]) -> Result<Vec<Value>, String> {
    let line = words("quorums --duration 12s --rate 15 --json - --report q.html");
    let output = dev.bench(&[&line[..], more].concat());
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!text.contains("returned stale data"), "{text}");
    if !output.status.success() {
        return Err(text);
    }
    let stats: Value = serde_json::from_slice(&output.stdout).unwrap();
    Ok(stats["quorums"].as_array().unwrap().clone())
}

fn is_positive(count: &Value) -> bool {
    count.as_u64().unwrap() > 0
}

fn wait_until_bucket_is_dropped(dev: &DevCluster) {
    wait_until("no scratch bucket is left", || {
        !dev.retry(&["bucket", "list"]).to_string().contains("bench-quorums")
    });
}

#[test]
fn replication_delay_causes_stale_reads_unless_quorums_overlap() {
    let dev = DevCluster::unstarted();
    let up =
        dev.dev_command(&words("--detach --nodes 2 --zones 2 --delay 150ms")).output().unwrap();
    assert!(up.status.success(), "{up:?}");
    dev.wait_until_settled();
    // A machine stall can hide or lengthen the delay, so the two conditions may be met in different runs.
    let (mut was_stale, mut was_fresh) = (false, false);
    wait_until("reads are stale after 30 ms, and fresh after 500", || {
        let rows = measure(&dev, &[])?;
        assert_eq!(rows.len(), 4, "two nodes hold two replicas");
        assert!(rows[1..].iter().all(|row| row["stale_reads"] == 0));
        let oldest = rows[0]["by_age"].as_array().unwrap().last().unwrap();
        was_stale |= rows[0]["oldest_stale_us"].as_u64() >= Some(30_000);
        was_fresh |= is_positive(&oldest["reads"]) && oldest["stale_reads"] == 0;
        (was_stale && was_fresh).then_some(()).ok_or_else(|| format!("{rows:?}"))
    });
    let page = fs::read_to_string(dev.dir.path().join("q.html")).unwrap();
    assert_eq!(page.matches("<polyline").count(), 4);
}

#[test]
fn killed_node_fails_only_quorums_that_need_it() {
    let dev = DevCluster::start();
    wait_until("quorums of three have failed", || {
        let rows = measure(&dev, &["--fault", "kill n2 @0s"])?;
        let is_expected = rows.iter().all(|row| {
            if row["w"] == 3 {
                is_positive(&row["failed_writes"])
            } else if row["r"] == 3 {
                is_positive(&row["failed_reads"])
            } else {
                is_positive(&row["reads"])
            }
        });
        is_expected.then_some(()).ok_or_else(|| format!("{rows:?}"))
    });
    wait_until_bucket_is_dropped(&dev);
}

/// The profile's first node is partitioned, so it never sees the scratch bucket.
#[test]
fn scratch_bucket_is_dropped_despite_partitioned_node() {
    let dev = DevCluster::start();
    dev.retry(&words("dev cut n1"));
    let name = wait_until("the majority has created and dropped a bucket", || {
        let output = dev.bench(&words("quorums --duration 1s --rate 15"));
        let text = String::from_utf8_lossy(&output.stderr);
        let (_, rest) = text.split_once("created the scratch bucket ")?;
        let name = rest.lines().next()?.to_owned();
        (!text.contains("may still exist")).then_some(name)
    });
    wait_until("the bucket is gone", || {
        let line = format!("bucket list --pin --node {}", dev.address(2));
        !dev.retry(&words(&line)).to_string().contains(&name)
    });
}

#[test]
fn signal_reverts_faults_and_drops_scratch_bucket() {
    let dev = DevCluster::with_nodes(1);
    for name in ["INT", "TERM"] {
        let child = wait_until("the measurement has killed the node", || {
            let mut bench = dev.program(quorate_bench());
            bench.args(words("quorums --duration 1h --rate 10 --fault"));
            bench.arg("kill n1 @0s, start n1 @50m");
            let mut child = bench.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            wait_until("the node or the measurement has ended", || {
                !dev.is_running(1) || child.try_wait().unwrap().is_some()
            });
            (!dev.is_running(1)).then_some(child)
        });
        signal(child.id(), name);
        let output = child.wait_with_output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("interrupted"), "{output:?}");
        wait_until_bucket_is_dropped(&dev);
    }
}

#[test]
fn bench_quorums_reports_missing_admin_role() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("tls client --ca quorate-dev/ca --role write --out app"));
    let profile = format!(
        "nodes = [\"{}\"]\nca = \"ca.pem\"\ncert = \"client.pem\"\nkey = \"client.key\"\n",
        dev.address(1)
    );
    fs::write(dev.dir.path().join("app/client.toml"), profile).unwrap();
    let output = wait_until("the measurement is denied", || {
        let output = dev.bench(&words("quorums --profile app/client.toml"));
        if output.status.code() == Some(7) { Ok(output) } else { Err(output) }
    });
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("nothing was measured") && text.contains("admin role"), "{text}");
}

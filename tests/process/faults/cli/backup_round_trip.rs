//! Backs up and restores random data in every bucket mode. All data must be restored, even if the commands
//! are killed and rerun, or run concurrently.

use std::{
    fs,
    process::Stdio,
    thread::sleep,
    time::{Duration, Instant},
};

use quorate_harness::{DevCluster, cli_output::export, http::HttpClient, wait_until, words};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use serde_json::{Map, Value, json};

/// The bucket modes. The tests create one bucket per mode, named after it.
const MODES: [&str; 5] = ["counter", "document", "lww", "siblings", "strong"];

fn create_buckets(dev: &DevCluster) {
    for mode in MODES {
        dev.ok(&["bucket", "create", mode, "--mode", mode]);
    }
}

fn export_all(dev: &DevCluster) -> [Vec<String>; 5] {
    MODES.map(|mode| export(dev, mode))
}

fn import(dev: &DevCluster, bucket: &str, lines: impl IntoIterator<Item = Value>) {
    let lines: Vec<_> = lines.into_iter().map(|line| line.to_string()).collect();
    fs::write(dev.dir.path().join("lines"), lines.join("\n")).unwrap();
    dev.ok(&["import", bucket, "lines", "--replace"]);
}

/// Returns a random JSON object. Objects share four field names, so concurrent writes often conflict.
fn random_object(rng: &mut Pcg64Mcg, depth: u8) -> Map<String, Value> {
    let fields = ["a", "~/", "\u{1}", ""].map(|name| {
        let value = match rng.random_range(0..5) {
            0 | 1 if depth > 0 => random_object(rng, depth - 1).into(),
            0 => json!({}),
            2 => Value::Null,
            _ => json!([rng.random_range(0..4)]),
        };
        (name.to_owned(), value)
    });
    fields.into_iter().collect()
}

/// Writes a random value without reading the key first. A rejection by the bucket's limits is ignored.
fn write_randomly(web: &HttpClient, rng: &mut Pcg64Mcg, mode: &str, key: u32) {
    let quorum = if mode == "strong" { "" } else { "&w=1" };
    let path = format!("/kv/{mode}/%FF{key}?timeout=30s{quorum}");
    let expiring = format!("{path}&ttl={}h", rng.random_range(0..3));
    let mut document = random_object(rng, 2);
    if key == 0 {
        document.extend((0..900).map(|_| (rng.random::<u32>().to_string(), json!(0))));
    } else if key == 1 {
        // These fields produce more conflicts than fit in one response.
        let value = rng.random::<u32>();
        let fields = (0..400).map(|field| (field.to_string(), value));
        document.insert("\u{1}".repeat(1_000), fields.collect());
    }
    let document = Value::from(document).to_string();
    let bytes: Vec<u8> = (0..rng.random_range(0..64)).map(|_| rng.random()).collect();
    let increment = format!("{path}&op=increment&by={}", rng.random::<i64>() / 16);
    wait_until("the node has decided", || {
        let response = match mode {
            "counter" => web.post(&increment, b""),
            "document" => web.put(&expiring, document.as_bytes(), &[("X-Quorate-Context", "")]),
            _ => web.put(&expiring, &bytes, &[("Content-Type", "image/png")]),
        };
        response.status < 500
    });
}

#[test]
fn randomly_merged_data_survives_backup_and_restore() {
    let dev = DevCluster::start();
    let rng = &mut Pcg64Mcg::seed_from_u64(1);
    create_buckets(&dev);
    for mode in ["siblings", "document"] {
        dev.ok(&["bucket", "set", mode, "--siblings-max=2", "--siblings-warn=2"]);
    }
    dev.ok(&words("bucket set counter --ttl 1h"));
    dev.ok(&words("bucket set document --r 1"));
    // n3 must compare its clock with its peers before the partition, or it would reject these writes.
    write_randomly(&HttpClient::new(&dev, 3), rng, "lww", 0);
    dev.ok(&words("dev cut n3"));
    for (node, modes) in [(1, &MODES[..]), (3, &MODES[..4])] {
        let web = HttpClient::new(&dev, node);
        for mode in modes {
            (0..24).for_each(|n| write_randomly(&web, rng, mode, n % 8));
        }
    }
    dev.ok(&words("dev heal"));
    dev.retry(&words("cluster wait-converged"));
    dev.ok(&words("bucket set document --r 2"));
    for mode in MODES {
        dev.ok(&["bucket", "set", mode, "--value-bytes-max=1"]);
    }
    let expected = export_all(&dev);
    assert!(expected.iter().all(|lines| lines.len() == 8));
    assert!(expected[1].iter().any(|line| line.len() > 2_000_000));
    assert!(expected[1].iter().any(|line| line.matches(":0").count() > 1_024));
    assert!(expected[3].iter().any(|line| line.matches("image/png").count() > 2));
    dev.ok(&words("backup b"));
    dev.ok(&words("backup verify b"));
    let other = DevCluster::with_nodes(1);
    other.ok(&["restore", dev.dir.path().join("b").to_str().unwrap()]);
    assert_eq!(export_all(&other), expected);
}

#[test]
fn keys_over_bucket_limits_survive_backup_and_restore() {
    let dev = DevCluster::with_nodes(1);
    create_buckets(&dev);
    let siblings: Vec<_> = (0..1_500).map(|n| json!({"value": n.to_string()})).collect();
    import(&dev, "siblings", [json!({"key": "many", "siblings": siblings})]);
    // Each conflict's path repeats the long field name, so the exported line exceeds 2 MB.
    let name = "\u{1}".repeat(64);
    let fields: Map<_, _> = (0..5_000).map(|n| (n.to_string(), json!(1))).collect();
    let conflicts: Map<_, _> =
        fields.keys().map(|field| (format!("/{name}/{field}"), json!([2]))).collect();
    let value = json!({name: fields}).to_string();
    let wide = json!({"key": "wide", "siblings": [{"value": value}], "conflicts": conflicts});
    let others = (0..20).map(|n| json!({"key": n.to_string(), "siblings": [{"value": "{}"}]}));
    import(&dev, "document", others.chain([wide]));
    let expected = export_all(&dev);
    assert!(expected[1][20].len() > 2_000_000);
    for line in [
        "backup b",
        "backup verify b",
        "bucket drop document --yes",
        "bucket drop siblings --yes",
        "restore b",
    ] {
        dev.ok(&words(line));
    }
    assert!(export_all(&dev) == expected);
}

/// Overwrites a random fraction `share` of the keys in each bucket.
fn overwrite_keys(dev: &DevCluster, rng: &mut Pcg64Mcg, share: f64) {
    for mode in MODES {
        let lines = (0..100).filter_map(|key| {
            let count = if mode == "siblings" { rng.random_range(1..4) } else { 1 };
            let values = (0..count).map(|_| match mode {
                "document" => Value::from(random_object(rng, 1)).to_string(),
                _ => rng.random::<i32>().to_string(),
            });
            let siblings: Vec<_> = values.map(|value| json!({"value": value})).collect();
            rng.random_bool(share).then(|| json!({"key": key.to_string(), "siblings": siblings}))
        });
        import(dev, mode, lines);
    }
}

#[test]
fn killed_or_concurrent_backups_and_restores_stay_correct() {
    let dev = DevCluster::start();
    let rng = &mut Pcg64Mcg::seed_from_u64(2);
    let spawn = |line: &str| dev.command(&words(line)).stdout(Stdio::null()).spawn().unwrap();
    let kill_within = |line: &str, time: Duration, rng: &mut Pcg64Mcg| {
        let mut child = spawn(line);
        sleep(time.mul_f64(rng.random()));
        child.kill().unwrap();
        child.wait().unwrap();
    };
    create_buckets(&dev);
    overwrite_keys(&dev, rng, 1.0);
    let began = Instant::now();
    dev.ok(&words("backup b0"));
    let time = began.elapsed();
    for round in 1..=3 {
        overwrite_keys(&dev, rng, 0.3);
        let before = export_all(&dev).concat();
        let backup = format!("backup b{round} --since b{}", round - 1);
        kill_within(&backup, time, rng);
        overwrite_keys(&dev, rng, 0.3);
        let after = export_all(&dev).concat();
        // Of two concurrent backups, one fails because the directory is locked or the backup is complete.
        for mut child in [spawn(&backup), spawn(&backup)] {
            assert!(matches!(child.wait().unwrap().code(), Some(0 | 2)));
        }
        assert_eq!(dev.ok(&["backup", "verify", &format!("b{round}")]).json["keys"], 500);

        let restore = format!("restore b{round} --replace");
        overwrite_keys(&dev, rng, 0.5);
        kill_within(&restore, 3 * time, rng);
        overwrite_keys(&dev, rng, 0.5);
        dev.sleep_past_restore_margin();
        for mut child in [spawn(&restore), spawn(&restore)] {
            assert!(child.wait().unwrap().success());
        }
        let restored = export_all(&dev).concat();
        assert_eq!(restored.len(), 500);
        for (at, line) in restored.iter().enumerate() {
            assert!(*line == before[at] || *line == after[at], "{line}");
        }
    }
}

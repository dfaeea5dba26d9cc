//! Long-running commands that are killed at random points and rerun after the data has changed, or that run
//! concurrently. Whenever a command reports success, its result must be complete.

use std::{
    collections::BTreeMap,
    fs, thread,
    time::{Duration, Instant},
};

use quorate_harness::{
    DevCluster,
    cli_output::{export, json_lines},
    spawn, words,
};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use serde_json::{Value, json};

const KEYS: usize = 100;

type ValuesByKey = BTreeMap<String, Vec<Value>>;

/// Writes the file `in` in export or TSV format. Returns the values expected after importing it.
fn write_input(dev: &DevCluster, mode: &str, number: u8, is_export: bool) -> ValuesByKey {
    let value = if mode == "document" { json!({ "n": number }) } else { json!(number) }.to_string();
    let keys = (0..KEYS).map(|key| key.to_string());
    let text = keys.clone().map(|key| {
        if is_export {
            json!({ "key": key, "siblings": [{ "value": value }] }).to_string()
        } else {
            format!("{key}\t{value}")
        }
    });
    fs::write(dev.dir.path().join("in"), text.collect::<Vec<_>>().join("\n")).unwrap();
    keys.map(|key| (key, vec![json!(value)])).collect()
}

/// Applies the lines that `export` or `feed` has printed.
fn apply_records(by_key: &mut ValuesByKey, records: impl IntoIterator<Item = Value>) {
    for record in records {
        let siblings = record["siblings"].as_array().unwrap().iter();
        let values = siblings.map(|sibling| sibling["value"].clone()).collect();
        by_key.insert(record["key"].as_str().unwrap().to_owned(), values);
    }
    by_key.retain(|_, values| !values.is_empty());
}

fn exported(dev: &DevCluster, bucket: &str) -> ValuesByKey {
    let mut by_key = ValuesByKey::new();
    apply_records(&mut by_key, json_lines(dev, &format!("export {bucket}")));
    by_key
}

/// Runs a command that must succeed, and returns how long it took.
fn time_command(dev: &DevCluster, line: &str) -> Duration {
    let began = Instant::now();
    dev.ok(&words(line));
    began.elapsed()
}

/// Kills a command after `delay`. Returns the complete JSON lines that it printed.
fn kill_after(dev: &DevCluster, line: &str, delay: Duration) -> Vec<Value> {
    let mut child = spawn(&mut dev.command(&words(line)));
    thread::sleep(delay);
    child.kill().unwrap();
    let text = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
    text.lines().flat_map(serde_json::from_str).collect()
}

#[test]
fn killed_import_completes_when_rerun() {
    let dev = DevCluster::with_nodes(1);
    let mut rng = Pcg64Mcg::seed_from_u64(1);
    for mode in ["siblings", "lww", "strong", "counter", "document"] {
        dev.ok(&["bucket", "create", mode, "--mode", mode]);
        let import = format!("import {mode} in --replace --concurrency 8");
        write_input(&dev, mode, 9, false);
        let took = time_command(&dev, &import);
        for round in 1..=4 {
            let swaps = round > 2 && mode != "strong";
            let line = format!("{import}{}", if swaps { " --swap" } else { "" });
            let mut expected = write_input(&dev, mode, round, round % 2 == 0);
            kill_after(&dev, &line, took.mul_f64(rng.random_range(0.2..1.5)));
            // These writes may fail: an open bulk load rejects them, and each mode supports only some.
            for change in ["delete B 1", r#"put B 2 {"x":1}"#, "increment B 3"] {
                dev.run(&words(&format!("{} --timeout 500ms", change.replace('B', mode))));
            }
            if rng.random_ratio(1, 3) {
                expected = write_input(&dev, mode, round + 10, rng.random());
            }
            dev.ok(&words(&line));
            assert_eq!(exported(&dev, mode), expected, "{line}, round {round}");
        }
    }
}

#[test]
fn concurrent_imports_of_same_file_apply_once() {
    let dev = DevCluster::start();
    let mut wrong = Vec::new();
    for (bucket, mode) in
        [("plain", "siblings"), ("expiring", "siblings --ttl 1h"), ("counts", "counter")]
    {
        dev.ok(&words(&format!("bucket create {bucket} --mode {mode}")));
        for round in 1..=4 {
            let line =
                format!("import {bucket} in {}", if round == 4 { "--swap" } else { "--replace" });
            let expected = write_input(&dev, mode, round, round > 2);
            let both = [(); 2].map(|()| spawn(&mut dev.command(&words(&line))));
            let both = both.map(|child| child.wait_with_output().unwrap());
            assert!(both.iter().any(|one| one.status.success()), "{both:?}");
            let mut found = exported(&dev, bucket);
            assert_eq!(found.len(), KEYS, "{line}");
            found.retain(|key, values| expected[key] != *values);
            wrong.extend(found.pop_first().map(|key| (line, round, key)));
        }
    }
    assert_eq!(wrong, []);
}

#[test]
fn killed_export_feed_and_maintenance_commands_can_be_rerun() {
    let dev = DevCluster::start();
    let mut rng = Pcg64Mcg::seed_from_u64(2);
    dev.ok(&words("bucket set default --feed 1h --w 3"));
    let mut expected = write_input(&dev, "siblings", 1, false);
    dev.ok(&words("import default in"));
    let took = time_command(&dev, "export default");
    let feed = "feed default --cursor-file cursor --until-current -- cat";
    let mut mirror = ValuesByKey::new();
    for line in ["export default", "repair --wait", "scrub --wait", "compact", "verify"] {
        kill_after(&dev, line, took.mul_f64(rng.random_range(0.2..1.5)));
        let delay = took.mul_f64(rng.random_range(0.2..1.5));
        apply_records(&mut mirror, kill_after(&dev, feed, delay));
        dev.ok(&["delete", "default", &expected.pop_first().unwrap().0]);
        dev.ok(&words(line));
        assert_eq!(exported(&dev, "default"), expected, "{line}");
    }
    apply_records(&mut mirror, json_lines(&dev, feed));
    assert_eq!(mirror, expected);
}

#[test]
fn concurrent_counter_imports_never_add_up() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket create counts --mode counter"));
    for count in [5, 7] {
        write_input(&dev, "counter", count, count == 5);
        fs::rename(dev.dir.path().join("in"), dev.dir.path().join(format!("in{count}"))).unwrap();
    }
    write_input(&dev, "counter", 1, false);
    for files in [["in5", "in5"], ["in7", "in7"], ["in5", "in7"]].repeat(2) {
        dev.ok(&words("import counts in --replace"));
        // Separate state directories simulate imports on different machines, which share no lock.
        let both = [0, 1].map(|run| {
            let mut import = dev.command(&["import", "counts", files[run], "--replace"]);
            spawn(import.env("XDG_STATE_HOME", dev.dir.path().join(format!("state{run}"))))
        });
        let both = both.map(|child| child.wait_with_output().unwrap());
        assert!(files[0] != files[1] || both.iter().all(|one| one.status.success()), "{both:?}");
        let found = exported(&dev, "counts");
        assert_eq!(found.len(), KEYS);
        for values in found.values() {
            assert!(files.iter().any(|file| *values == [&file[2..]]), "{values:?} from {files:?}");
        }
    }
}

#[test]
fn killed_rdb_import_completes_when_rerun() {
    let dev = DevCluster::with_nodes(1);
    let mut rng = Pcg64Mcg::seed_from_u64(3);
    let snapshot = include_bytes!("../../../../node/redis/snapshots/valkey-9.1.rdb");
    fs::write(dev.dir.path().join("dump.rdb"), snapshot).unwrap();
    dev.ok(&words("bucket create whole --mode lww"));
    let began = Instant::now();
    let whole = dev.run(&words("import whole dump.rdb"));
    let took = began.elapsed();
    let expected = export(&dev, "whole");
    assert!(expected.len() > 2);
    for bucket in ["a", "b", "c"] {
        dev.ok(&["bucket", "create", bucket, "--mode", "lww"]);
        let import = format!("import {bucket} dump.rdb --replace");
        kill_after(&dev, &import, took.mul_f64(rng.random_range(0.2..1.2)));
        dev.ok(&["put", bucket, "hash:small", "changed"]);
        assert_eq!(dev.run(&words(&import)).exit, whole.exit);
        assert!(export(&dev, bucket) == expected);
    }
}

#[test]
fn killed_range_delete_completes_when_rerun() {
    let dev = DevCluster::with_nodes(1);
    let mut rng = Pcg64Mcg::seed_from_u64(4);
    dev.ok(&words("bucket create orders --sorted"));
    let items = (0..KEYS).map(|n| json!({ "user": "anna", "id": format!("a{n}") }).to_string());
    fs::write(dev.dir.path().join("in"), items.collect::<Vec<_>>().join("\n")).unwrap();
    dev.ok(&words("put orders anna --sort b kept"));
    let expected = export(&dev, "orders");
    let delete = "items orders anna --prefix a --delete";
    for _ in 0..3 {
        let took = time_command(&dev, "import orders in --key user --sort id");
        kill_after(&dev, delete, took.mul_f64(rng.random_range(0.2..1.2)));
        dev.ok(&words("put orders anna --sort a0 again"));
        dev.ok(&words(delete));
        assert_eq!(export(&dev, "orders"), expected);
    }
}

//! Imports and restores that are interrupted or get bad input, and exports of many pages.

use std::{
    fmt::Write as _,
    fs,
    io::Write as _,
    process::{Child, Stdio},
};

use quorate_harness::{DevCluster, cli_output::export, parse_output, wait_until, words};

const KEYS: usize = 3_000;

fn tsv_lines(keys: usize) -> String {
    let mut text = String::new();
    for number in 0..keys {
        writeln!(text, "{number}\t{}", number * 7).unwrap();
    }
    text
}

/// Checks that the bucket's TSV export has exactly these lines, which also rules out siblings.
fn assert_exports(dev: &DevCluster, bucket: &str, lines: &str) {
    let exported = dev.text_command(&["export", bucket, "--format", "tsv"]).output();
    let exported = String::from_utf8(exported.unwrap().stdout).unwrap();
    let [found, expected] = [exported.as_str(), lines].map(|text| {
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        lines
    });
    assert!(found == expected, "{} of {} lines", found.len(), expected.len());
}

/// Starts an import into `default`, and waits until it has written its first line.
fn start_import(dev: &DevCluster, args: &[&str]) -> Child {
    let child = dev.command(args).stdout(Stdio::piped()).spawn().unwrap();
    wait_until("the import has begun", || {
        let bucket = dev.ok(&words("bucket show default")).json;
        let generation = bucket["loads"]["open"]["contents"].as_str();
        dev.run(&["get", generation.unwrap_or("default"), "0"]).exit == 0
    });
    child
}

#[test]
fn import_fails_if_input_file_changes() {
    let dev = DevCluster::with_nodes(1);
    fs::write(dev.dir.path().join("in"), tsv_lines(KEYS)).unwrap();
    let child = start_import(&dev, &words("import default in --concurrency 1"));
    fs::write(dev.dir.path().join("in"), tsv_lines(1)).unwrap();
    let failed = parse_output(&child.wait_with_output().unwrap());
    assert!(failed.json.to_string().contains("has changed"), "{failed:?}");
}

#[test]
fn killed_restore_rechecks_every_key() {
    let dev = DevCluster::start();
    let text = tsv_lines(8 * KEYS);
    fs::write(dev.dir.path().join("in"), &text).unwrap();
    dev.ok(&words("import default in"));
    dev.ok(&words("backup saved"));
    let mut restored = String::new();
    wait_until("a restore is killed before its end", || {
        let mut restore = dev.command(&words("restore saved --as copy")).spawn().unwrap();
        wait_until("a part is restored", || {
            let listed = dev.text_command(&words("keys copy --limit 1")).output().unwrap();
            restored = String::from_utf8(listed.stdout).unwrap();
            !restored.trim().is_empty()
        });
        restore.kill().unwrap();
        restore.wait().unwrap();
        // Count keys instead of checking the exit status: a restore deletes its checkpoint before it exits.
        let is_partial = export(&dev, "copy").len() < 8 * KEYS;
        if !is_partial {
            dev.ok(&words("bucket drop copy --yes"));
        }
        is_partial
    });
    dev.fails(6, "conflict", &words("restore saved")); // Another bucket is not partly restored.
    dev.ok(&["delete", "copy", restored.trim()]);
    assert_eq!(dev.ok(&words("restore saved --as copy")).json["keys"], 8 * KEYS);
    assert_exports(&dev, "copy", &text);
    dev.fails(6, "conflict", &words("restore saved --as copy"));
}

/// Kills the only node, restarts it with a full disk and runs `act`. Then restarts it with free space.
fn with_full_disk(dev: &DevCluster, act: impl FnOnce()) {
    dev.node("kill", 1);
    let config = dev.path("node1/node.toml");
    let settings = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("disk_free_min = \"1000PiB\"\n{settings}")).unwrap();
    dev.node("start", 1);
    dev.ok(&words("bucket create probe --mode strong"));
    wait_until("the disk is full", || {
        dev.run(&words("put probe k v")).json["error"]["limit"] == "disk_full"
    });
    act();
    dev.node("kill", 1);
    fs::write(&config, settings).unwrap();
    dev.node("start", 1);
}

#[test]
fn import_resumes_after_node_kill_and_full_disk() {
    let dev = DevCluster::with_nodes(1);
    let text = tsv_lines(KEYS);
    fs::write(dev.dir.path().join("in"), &text).unwrap();
    let import = words("import default in --format tsv --concurrency 1");
    let mut child = start_import(&dev, &import);
    with_full_disk(&dev, || {
        child.kill().unwrap();
        child.wait().unwrap();
    });
    assert_eq!(dev.ok(&import[..5]).json["imported"], KEYS);
    assert_exports(&dev, "default", &text);
}

#[test]
fn swap_import_stays_hidden_and_resumes_after_kill_and_full_disk() {
    let dev = DevCluster::with_nodes(1);
    let text = tsv_lines(KEYS);
    fs::write(dev.dir.path().join("in"), &text).unwrap();
    dev.ok(&words("put default old 1"));
    let import = words("import default in --format tsv --swap --concurrency 1");
    let mut child = start_import(&dev, &import);
    with_full_disk(&dev, || {
        child.kill().unwrap();
        child.wait().unwrap();
        assert_exports(&dev, "default", "old\t1");
    });
    assert_eq!(dev.ok(&import[..6]).json["swapped"], true);
    assert_exports(&dev, "default", &text);
}

#[test]
fn cancelled_or_failed_bulk_load_is_cleaned_up_despite_full_disk() {
    let dev = DevCluster::with_nodes(1);
    fs::write(dev.dir.path().join("in"), tsv_lines(KEYS)).unwrap();
    let mut child =
        start_import(&dev, &words("import default in --format tsv --swap --concurrency 1"));
    child.kill().unwrap();
    child.wait().unwrap();
    with_full_disk(&dev, || {
        dev.ok(&words("bucket cancel-load default"));
        wait_until("the log reports the deletion", || {
            fs::read_to_string(dev.path("node1/node.log"))
                .unwrap()
                .contains("removed records of dropped buckets")
        });
        // Keep the file short, because each rejected line is retried until its timeout.
        fs::write(dev.dir.path().join("in"), tsv_lines(3)).unwrap();
        let failed = dev.run(&words("import default in --format tsv --swap --timeout 3s"));
        assert_eq!(failed.json["swapped"], false, "{}", failed.json);
    });
    assert_exports(&dev, "default", "");
    assert!(dev.ok(&words("bucket show default")).json["loads"]["open"].is_null());
}

#[test]
fn export_lists_each_key_once_despite_stale_replica() {
    let dev = DevCluster::start();
    let text = tsv_lines(KEYS);
    let import = |text: &str| {
        let output =
            dev.run_with_stdin(&words("import default - --format tsv --replace"), text.as_bytes());
        assert!(output.status.success(), "{output:?}");
    };
    import(&tsv_lines(KEYS / 2).replace("0\n", "older\n"));
    dev.node("kill", 3);
    import(&text);
    dev.node("kill", 1);
    dev.node("start", 3);
    assert_exports(&dev, "default", &text);
}

#[test]
fn import_memory_stays_below_input_size() {
    let dev = DevCluster::with_nodes(1);
    let mut import = dev.command(&words("import default - --format tsv"));
    let mut child = import.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    let value = "v".repeat(1 << 20);
    for number in 0..300 {
        writeln!(input, "{number}\t{value}").unwrap();
    }
    let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    drop(input);
    assert_eq!(parse_output(&child.wait_with_output().unwrap()).json["imported"], 300);
    let peak = status.split_once("VmHWM:").unwrap().1;
    let kib: usize = peak.split_whitespace().next().unwrap().parse().unwrap();
    assert!(kib < 256 << 10, "{kib} KiB");
}

//! Runs `quorate-bench peers` without the other stores. `tests/external/peers` runs it with them.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _},
    net::{TcpListener, TcpStream},
    process::{Command, Stdio},
};

use quorate_harness::{DevCluster, quorate_bench, signal, words};

/// Returns a `quorate-bench peers` command that uses the directory and the HTTP ports of `dev`.
fn bench_peers(dev: &DevCluster, line: &str) -> Command {
    let port = dev.ports.http(1).port();
    let mut command = dev.program(quorate_bench());
    command.args(words(&format!(
        "peers --clients 4 --records 20 --warm-up 0s --base-port {port} {line}"
    )));
    command
}

#[track_caller]
fn assert_cleaned_up(dev: &DevCluster) {
    assert!((1..=9).all(|number| TcpStream::connect(dev.ports.http(number)).is_err()));
    let names = fs::read_dir(dev.dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name != "state").count(), 0);
}

#[test]
fn bench_peers_reports_ycsb_and_plots_latency_for_every_interface() {
    let dev = DevCluster::unstarted();
    let output =
        bench_peers(&dev, "--without etcd,valkey --rounds 1 --duration 1s --report load.html")
            .output()
            .unwrap();
    assert!(output.status.success(), "{output:?}");
    let table = String::from_utf8(output.stdout).unwrap();
    for op in ["a", "b", "c"] {
        for interface in ["QUIC, siblings", "QUIC, strong", "HTTP, siblings", "Redis port, strong"]
        {
            let start = format!("| {op} | Quorate, {interface} | ");
            let row = table.lines().find_map(|line| line.strip_prefix(&start));
            let cells: Vec<_> = row.expect(&table).split(" | ").collect();
            assert_ne!(cells[0], "0", "the rate: {table}");
            assert_eq!(cells[5], "0", "the failures: {table}");
            assert!(cells[9].ends_with("iB"), "the memory: {table}");
        }
    }
    assert!(table.contains(concat!("Quorate ", env!("CARGO_PKG_VERSION"))), "{table}");
    let report = dev.dir.path().join("load.html");
    let page = fs::read_to_string(&report).unwrap();
    assert_eq!(page.matches("<polyline").count(), 2 * 4, "{page}");
    fs::remove_file(report).unwrap();
    assert_cleaned_up(&dev);
}

#[test]
fn bench_peers_failover_reports_and_plots_killed_and_paused_nodes() {
    let dev = DevCluster::unstarted();
    let line = "--failover --without etcd --rounds 1 --duration 4s --report failover.html";
    let output = bench_peers(&dev, line).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let table = String::from_utf8(output.stdout).unwrap();
    let progress = String::from_utf8(output.stderr).unwrap();
    for (fault, sent) in [("killed", "sent SIGKILL"), ("paused", "sent SIGSTOP")] {
        assert_eq!(progress.matches(sent).count(), 2, "{progress}");
        for mode in ["siblings", "strong"] {
            let start = format!("| {fault} | Quorate node, {mode} | ");
            let row = table.lines().find_map(|line| line.strip_prefix(&start));
            let cells: Vec<_> = row.expect(&table).split(" | ").collect();
            assert_ne!(cells[3], "0", "the requests: {table}");
        }
    }
    let report = dev.dir.path().join("failover.html");
    let page = fs::read_to_string(&report).unwrap();
    assert_eq!(page.matches("<polyline").count(), 4, "{page}");
    fs::remove_file(report).unwrap();
    assert_cleaned_up(&dev);
}

#[test]
fn bench_peers_stops_servers_and_deletes_data_on_sigint() {
    let dev = DevCluster::unstarted();
    let mut command = bench_peers(&dev, "--without etcd,valkey --duration 1h");
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(child.stderr.take().unwrap());
    let is_measuring = (&mut progress).lines().any(|line| line.unwrap().contains("op/s"));
    assert!(is_measuring);
    signal(child.id(), "INT");
    let mut rest = String::new();
    progress.read_to_string(&mut rest).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1), "{rest}");
    assert!(rest.contains("interrupted"), "{rest}");
    assert_cleaned_up(&dev);
}

#[test]
fn bench_peers_reports_missing_program_and_busy_port() {
    let dev = DevCluster::unstarted();
    let _taken = TcpListener::bind(dev.ports.http(2)).unwrap();
    for (line, advice) in [
        ("--without etcd", "`valkey-server` cannot be run"),
        ("--without valkey", "--without etcd"),
        ("--without etcd,valkey", "--base-port"),
    ] {
        let output = bench_peers(&dev, line).env("PATH", "/nowhere").output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(advice), "{output:?}");
    }
}

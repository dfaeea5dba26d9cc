//! The life cycle of Quorate's processes: signals, closed pipes, clean-up, and the death of a node.

use std::{
    fs,
    io::Read as _,
    net::{TcpStream, UdpSocket},
    process::Command,
};

use quorate_harness::{
    DevCluster, JsonRepl, quorate, run_in, signal, spawn, wait_for_forks, wait_until, words,
};
use serde_json::Value;

#[test]
fn failed_dev_start_cleans_up_and_can_be_retried() {
    let dev = DevCluster::unstarted();
    let taken = UdpSocket::bind(dev.ports.quic(2)).unwrap();
    let failed = dev.start_nodes();
    let message = failed.json["error"]["message"].as_str().unwrap();
    assert_eq!((failed.exit, failed.code()), (1, "internal"));
    assert!(message.contains(&format!("port {}", dev.ports.quic(2).port())), "{message}");
    assert!(!dev.path("client.toml").exists() && !dev.path("node1").exists());
    drop(taken);
    wait_for_forks();
    assert_eq!(dev.start_nodes().exit, 0);
    dev.ok(&["put", "default", "k", "v"]);
    dev.fails(2, "invalid_argument", &["dev", "--detach", "--nodes", "5"]);

    // `--fresh` must not delete a directory that contains unrelated files.
    let home = dev.dir.path().join("home");
    fs::create_dir(&home).unwrap();
    fs::write(home.join("letter"), "dear").unwrap();
    dev.fails(2, "invalid_argument", &["dev", "--detach", "--fresh", "--dir", "home"]);
    assert!(home.join("letter").exists());
}

#[test]
fn dev_prints_commands_that_run_verbatim() {
    let dev = DevCluster::unstarted();
    let mut up = dev.dev_command(&["--detach"]);
    let printed = String::from_utf8(up.output().unwrap().stdout).unwrap();
    let program = quorate().to_str().unwrap();
    let commands = printed.lines().filter_map(|line| line.find(program).map(|at| &line[at..]));
    let commands: Vec<&str> = commands.map(|line| line.split("  ").next().unwrap()).collect();
    assert_eq!(commands.len(), 6, "{printed}");
    for command in commands {
        let mut bash = Command::new("bash");
        let bash = bash.args(["-c", command]).current_dir(&dev.dir);
        let result = bash.env("XDG_STATE_HOME", dev.dir.path()).output().unwrap();
        assert!(result.status.success(), "{command}: {result:?}");
    }
    assert!(!dev.is_running(1));
    assert_eq!(fs::read_to_string(dev.path(".gitignore")).unwrap(), "*\n");
}

#[test]
fn foreground_dev_accepts_commands_and_stops_on_sigterm() {
    let dev = DevCluster::unstarted();
    let mut repl = JsonRepl::start(&mut dev.dev_command(&["--output", "json"]));
    assert_eq!(repl.read_response()["ready"], true);
    assert!((1..=3).all(|number| dev.is_running(number)));
    repl.send_line(":kill n2");
    assert!(2 <= repl.call("put default k v")["durable_on"].as_array().unwrap().len());
    assert!(!dev.is_running(2));
    repl.send_line(":start n2");
    assert_eq!(repl.call("get default k")["siblings"][0]["value"], "v");
    assert!(dev.is_running(2));
    repl.send_line(":cut n1,n2");
    assert!(repl.call("put default k v --w 3 --timeout 1s")["error"].is_object());
    repl.send_line(":heal");
    assert!(repl.call("repair --wait")["pairs"].is_array());
    assert_eq!(repl.call("frobnicate")["error"]["code"], "invalid_argument");
    signal(repl.pid(), "TERM");
    assert_eq!(repl.wait_for_exit(), Some(0));
    assert!(!(1..=3).any(|number| dev.is_running(number)));
}

#[test]
fn dev_stops_nodes_when_stdout_is_closed() {
    let dev = DevCluster::unstarted();
    let mut child = spawn(&mut dev.dev_command(&["--output", "json"]));
    drop(child.stdout.take());
    let stdin = child.stdin.take();
    assert_eq!(child.wait().unwrap().code(), Some(0));
    drop(stdin);
    let mut printed = String::new();
    child.stderr.unwrap().read_to_string(&mut printed).unwrap();
    assert!(printed.lines().all(|line| line.contains("unoptimised")), "{printed}");
    assert!(dev.path("client.toml").exists());
    assert!(!(1..=3).any(|number| dev.is_running(number)));
}

#[test]
fn serve_reuses_dev_node_data_and_stops_cleanly_on_sigterm() {
    let dev = DevCluster::start();
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    dev.node("stop", 1);
    let mut serve = dev.command(&["serve", "--config", "quorate-dev/node1/node.toml"]);
    let mut serve = spawn(&mut serve);
    wait_until("the node listens", || TcpStream::connect(dev.ports.http(1)));
    // The process is running already, so this only waits until it is ready.
    dev.node("start", 1);
    let own = ["get", "default", "k", "--r", "1"];
    assert_eq!(dev.run_on(1, &own).values(), ["v"]);
    signal(serve.id(), "TERM");
    assert_eq!(serve.wait().unwrap().code(), Some(0));
    dev.node("start", 1);
    assert_eq!(dev.run_on(1, &own).values(), ["v"]);
}

#[test]
fn environment_variables_set_options_and_verbose_logs() {
    let dev = DevCluster::shared_with_bucket("options");
    dev.ok(&["put", "options", "k", "v", "--w", "3"]);
    let mut get = dev.text_command(&[]);
    get.current_dir("/")
        .args(["get", "options", "k", "--r", "1", "-v"])
        .env("QUORATE_OUTPUT", "json")
        .env("QUORATE_PROFILE", dev.path("client.toml"))
        .env("QUORATE_NODE", dev.address(2))
        .env("QUORATE_PIN", "1")
        .env("QUORATE_TIMEOUT", "9s");
    let got = get.output().unwrap();
    let json: Value = serde_json::from_slice(&got.stdout).unwrap();
    assert_eq!(json["siblings"][0]["value"], "v");
    assert_eq!(json["replicas"]["asked"], 1);
    assert!(!got.stderr.is_empty(), "-v logs to stderr");
    get.env("QUORATE_TIMEOUT", "soon");
    assert_eq!(get.output().unwrap().status.code(), Some(2));
    let addresses = [dev.address(1), dev.address(2)];
    let both = ["--node", &addresses[0], "--node", &addresses[1], "--pin"];
    let both = [&both[..], &["get", "options", "k"]].concat();
    dev.fails(2, "invalid_argument", &both);
}

#[test]
fn status_watch_reports_node_state_changes() {
    let dev = DevCluster::start();
    let mut watch = JsonRepl::start(&mut dev.command(&["cluster", "status", "--watch"]));
    let state = |status: &Value| status["nodes"][1]["state"].as_str().map(str::to_owned);
    assert_eq!(state(&watch.read_response()).as_deref(), Some("up"));
    dev.node("kill", 2);
    wait_until("the kill is reported", || state(&watch.read_response()).as_deref() != Some("up"));
    // If the reader closes the pipe, the command ends without an error.
    assert_eq!(watch.close_stdout(), Some(0));
    dev.node("start", 2);
    // The shell prints one response per command, so it rejects a `--watch` that would never end.
    let mut shell = JsonRepl::start(&mut dev.command(&["shell"]));
    assert_eq!(shell.call("cluster status --watch")["exit"], 2);
    assert_eq!(shell.call("ring transfers --watch")["state"], "stable");
    assert_eq!(shell.wait_for_exit(), Some(0));
}

#[test]
fn dev_clusters_with_free_ports_start_at_once_and_keep_their_ports() {
    let start = |dev: &DevCluster| {
        let args = ["dev", "--detach", "--free-ports", "--nodes", "1"];
        dev.ok(&args).json["nodes"][0].clone()
    };
    let clusters = [DevCluster::unstarted(), DevCluster::unstarted()];
    let nodes = std::thread::scope(|scope| {
        clusters.each_ref().map(|dev| scope.spawn(move || start(dev))).map(|up| up.join().unwrap())
    });
    for kind in ["address", "http", "redis"] {
        assert_ne!(nodes[0][kind], nodes[1][kind]);
        let port = nodes[0][kind].as_str().unwrap().rsplit(':').next().unwrap();
        assert!(port.parse::<u16>().unwrap() >= 61_000, "{nodes:?}");
    }
    clusters[0].ok(&["put", "default", "k", "v"]);
    assert_eq!(start(&clusters[0]), nodes[0]);
}

#[test]
fn commands_end_on_signals_as_first_process() {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--pid", "--fork", "--kill-child"]);
        command
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: this machine does not allow PID namespaces");
        return;
    }
    let dev = DevCluster::unstarted();
    let (dir, ports) = (dev.dir.path(), &dev.ports);
    // This socket never responds, so commands wait for a connection, and the node waits to join.
    let silent = UdpSocket::bind(ports.quic(1)).unwrap();
    silent.set_nonblocking(true).unwrap();
    let new = format!("init --add {},http={}", ports.quic(2), ports.http(2).port());
    for line in [&format!("init {}", ports.quic(1)), &new] {
        assert_eq!(run_in(dir, &words(line)).exit, 0);
    }
    for (line, name, code) in [
        ("--profile cluster/client.toml --timeout 1h feed default", "TERM", 143),
        ("--profile cluster/client.toml --timeout 1h cluster status", "INT", 130),
        ("serve --config cluster/n2/node.toml", "TERM", 0),
    ] {
        while silent.recv(&mut [0]).is_ok() {}
        let mut outer = spawn(unshare().arg(quorate()).args(words(line)).current_dir(dir));
        wait_until("the command dials", || silent.recv(&mut [0]));
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", outer.id()));
        signal(children.unwrap().trim().parse().unwrap(), name);
        let exit = wait_until("the command ends", || outer.try_wait().unwrap());
        assert_eq!(exit.code(), Some(code), "{line}");
    }
}

//! Grows and repairs a cluster from `quorate init`, using only the commands that Quorate itself prints.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Stdio},
    thread,
};

use quorate_harness::{Ports, bash, print_log_tail, quorate_in, run_in, wait_until, words};
use quorate_server::read_config;
use serde_json::{Value, json};
use tempfile::TempDir;

/// An operator's terminal, and the nodes that were started from it. Dropping this kills them.
struct Operator {
    dir: TempDir,
    ports: Ports,
    /// The `export` command that `init` has printed.
    export: String,
    nodes: BTreeMap<u16, Child>,
}

impl Operator {
    fn new() -> Self {
        let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::reserve());
        Self { dir, ports, export: "true".to_owned(), nodes: BTreeMap::new() }
    }

    /// Creates and starts n1 to n3 in the zones a, b and c. n2 and n3 have weight 2.
    fn with_three_nodes() -> Self {
        let mut this = Self::new();
        let nodes = [(1, ",zone=a"), (2, ",zone=b,weight=2"), (3, ",zone=c,weight=2")];
        let nodes = nodes.map(|(number, options)| this.host(number) + options).join(" ");
        let printed = this.run(&format!("quorate init --partitions 16 {nodes}"));
        this.export = printed_command(&printed, "export ");
        (1..=3).for_each(|number| this.start(number));
        this.retry("quorate put default k v --w 3 --op-id 00000000000000000000000000000001");
        this.follow(&printed, "quorate cluster status");
        this.follow(&printed, "quorate tls token");
        this
    }

    fn host(&self, number: u16) -> String {
        format!("{},http={}", self.ports.quic(number), self.ports.http(number).port())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn config(&self, number: u16) -> String {
        fs::read_to_string(self.path(&format!("cluster/n{number}/node.toml"))).unwrap()
    }

    fn write_config(&self, number: u16, text: &str) {
        fs::write(self.path(&format!("cluster/n{number}/node.toml")), text).unwrap();
    }

    fn member_entry(&self, number: u16) -> String {
        format!("\n[[members]]\nname = \"n{number}\"\naddress = \"{}\"\n", self.ports.quic(number))
    }

    /// Returns what a node has logged since its last start.
    fn log(&self, number: u16) -> String {
        fs::read_to_string(self.path(&format!("n{number}.log"))).unwrap()
    }

    /// Waits until a node has failed to join or is serving, and returns its log.
    fn await_failed_join(&self, number: u16) -> String {
        wait_until("the node fails to join, or serves", || {
            let log = self.log(number);
            (log.contains("cannot join") || log.contains("serving")).then_some(log)
        })
    }

    fn start(&mut self, number: u16) {
        self.start_with(number, &[]);
    }

    fn start_with(&mut self, number: u16, options: &[&str]) {
        let mut command = quorate_in(&self.path(&format!("cluster/n{number}")));
        let log = File::create(self.path(&format!("n{number}.log"))).unwrap();
        command
            .args(words("serve --config node.toml"))
            .args(options)
            .stdin(Stdio::null())
            .stderr(log);
        self.nodes.insert(number, command.spawn().unwrap());
    }

    fn kill(&mut self, number: u16) {
        let mut node = self.nodes.remove(&number).unwrap();
        node.kill().unwrap();
        node.wait().unwrap();
    }

    /// Waits until a node exits because of its configuration, and returns its log.
    fn await_rejection(&mut self, number: u16) -> String {
        let node = self.nodes.get_mut(&number).unwrap();
        let exit = wait_until("the node exits", || node.try_wait().unwrap());
        let log = self.log(number);
        assert_eq!(exit.code(), Some(2), "{log}");
        log
    }

    /// Runs a line of shell, and returns all its output; as `Err` if it has failed.
    fn try_run(&self, line: &str) -> Result<String, String> {
        let output = bash(self.dir.path(), &format!("{} && {line} 2>&1", self.export)).output();
        let output = output.unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn run(&self, line: &str) -> String {
        self.try_run(line).unwrap_or_else(|text| panic!("{line}: {text}"))
    }

    fn retry(&self, line: &str) -> String {
        wait_until(line, || self.try_run(line))
    }

    /// Repeats a command until its output contains `part`.
    fn await_output(&self, line: &str, part: &str) -> String {
        wait_until(&format!("{line} prints {part}"), || {
            let text = self.try_run(line)?;
            if text.contains(part) { Ok(text) } else { Err(text) }
        })
    }

    /// Runs the command in `printed` that begins with `start`. Retries, because nodes learn of changes in
    /// turn.
    fn follow(&self, printed: &str, start: &str) -> String {
        self.retry(&printed_command(printed, start))
    }

    /// Follows the printed commands from `ring plan` to the end of the change, and returns the last output.
    fn apply(&self, printed: &str) -> String {
        let committed = wait_until("the plan is committed", || {
            let plan = self.follow(printed, "quorate ring plan");
            self.try_run(&printed_command(&plan, "quorate ring commit"))
        });
        self.follow(&committed, "quorate ring wait")
    }

    /// Prepares and starts nodes, each with its options. Returns the output of `init --add`.
    fn add(&mut self, nodes: &[(u16, &str)]) -> String {
        let hosts: Vec<_> = nodes.iter().map(|(number, more)| self.host(*number) + more).collect();
        let printed = self.run(&format!("quorate init --add {}", hosts.join(" ")));
        for (number, _) in nodes {
            self.start(*number);
            self.await_output("quorate cluster status", &format!("n{number} asks to join"));
        }
        printed
    }

    fn zone_and_weight(&self, name: &str) -> Value {
        let status = self.run("quorate cluster status -o json");
        let status: Value = serde_json::from_str(&status).unwrap();
        let node = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name);
        node.map_or(Value::Null, |node| json!([node["zone"], node["weight"], node["state"]]))
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        for (number, mut node) in std::mem::take(&mut self.nodes) {
            // Ignore errors: the node may have exited already.
            let _ = node.kill();
            let _ = node.wait();
            if thread::panicking() {
                print_log_tail(&self.path(&format!("n{number}.log")));
            }
        }
    }
}

fn without_join(config: &str) -> String {
    config.split_inclusive('\n').filter(|line| !line.starts_with("join")).collect()
}

/// Returns the first command in `printed` that begins with `start`.
fn printed_command(printed: &str, start: &str) -> String {
    let at = printed.find(start).unwrap_or_else(|| panic!("no `{start}` in:\n{printed}"));
    let rest = &printed[at..];
    let end = ["\n", "  ", "`", ", then"].iter().filter_map(|end| rest.find(end)).min();
    rest[..end.unwrap_or(rest.len())].to_owned()
}

#[test]
#[ignore = "second tier"]
fn printed_commands_grow_cluster_to_six_nodes() {
    let mut operator = Operator::with_three_nodes();
    operator.retry("quorate bucket create small --n 1");
    let added = operator.add(&[(4, ",zone=b"), (5, ",zone=C"), (6, "")]);
    let staged = operator.follow(&added, "quorate ring stage join");
    let plan = operator.follow(&staged, "quorate ring plan");
    operator.follow(&plan, "quorate ring stage zone n6");
    operator.follow(&plan, "quorate ring stage zone n5");
    operator.follow(&plan, "quorate bucket set small");
    operator.run("quorate ring stage weight n6 2");
    let plan = operator.follow(&staged, "quorate ring plan");
    for warning in ["has no zone", "new zone", "does not raise"] {
        assert!(!plan.contains(warning), "{plan}");
    }
    operator.apply(&staged);
    operator.await_output("quorate cluster status", "6 of 6 up, as seen by n");
    assert_eq!(operator.zone_and_weight("n6"), json!(["a", 2, "up"]));
    assert_eq!(operator.zone_and_weight("n5"), json!(["c", 1, "up"]));
    operator.await_output("quorate get default k --r 3", "v");

    let drained = operator.run("quorate drain n2");
    operator.await_output("quorate cluster status", "n2 is draining");
    operator.follow(&drained, "quorate cluster wait-converged");
    operator.follow(&operator.run("quorate cluster status"), "quorate drain n2");
    wait_until("n2 serves again", || !operator.run("quorate cluster status").contains("draining"));
}

#[test]
fn replacements_inherit_settings_and_departed_nodes_cause_no_warnings() {
    let mut operator = Operator::with_three_nodes();
    let added = operator.add(&[(4, "")]);
    // The status recommends a join, which the replacement then takes the place of.
    operator.follow(&operator.run("quorate cluster status"), "quorate ring stage join n4");
    let staged = operator.follow(&added.replace("OLD", "n3"), "quorate ring stage replace");
    assert!(staged.starts_with("staged\n  replace n3 n4\nnote"), "{staged}");
    assert!(staged.contains("supersedes the earlier change: join n4"), "{staged}");
    let twice = operator.try_run("quorate ring stage replace n2 n4").unwrap_err();
    assert!(twice.contains("n4 is already staged to replace n3"), "{twice}");
    operator.apply(&staged);
    operator.await_output("quorate ring wait", "n3 can be stopped now");
    assert_eq!(operator.zone_and_weight("n4"), json!(["c", 2, "up"]));
    operator.kill(3);

    // The replacement of a dead member takes over its address, and states its own weight.
    operator.kill(2);
    operator.run(&format!("quorate init --add {},name=n5,weight=1", operator.host(2)));
    operator.start(5);
    let wrong_node = "expected node n2, but the certificate belongs to n5";
    let status = operator.await_output("quorate cluster status", wrong_node);
    assert!(!status.contains("OtherError"), "{status}");
    let status = operator.await_output("quorate cluster status", "replace n2 n5");
    let staged = operator.follow(&status, "quorate ring stage replace");
    let plan = operator.await_output(&printed_command(&staged, "quorate ring plan"), "n2 is down");
    operator.apply(&operator.follow(&plan, "quorate ring stage remove n2"));
    assert_eq!(operator.zone_and_weight("n5"), json!(["b", 1, "up"]));
    operator.await_output("quorate get default k --r 3", "v");

    for command in [
        "cluster status",
        "hints",
        "slow",
        "top --once",
        "verify",
        "access list",
        "access revoke x --yes",
    ] {
        wait_until(&format!("{command} warns about no former member"), || {
            let text = operator.try_run(&format!("quorate {command}"))?;
            let is_warning =
                |line: &&str| ["!", "respon", "confirm"].iter().any(|w| line.contains(w));
            // `slow` quotes the latest error, which may date from the start of the cluster.
            let mut warnings = text
                .lines()
                .filter(is_warning)
                .filter(|line| !line.contains("a cluster forms only"));
            let is_clean = !warnings.any(|line| line.contains("n2") || line.contains("n3"));
            if is_clean { Ok(()) } else { Err(text) }
        });
    }
}

#[test]
fn nodes_with_copied_initial_members_are_told_to_join() {
    let mut operator = Operator::with_three_nodes();
    operator.run(&format!("quorate init --add {} {}", operator.host(4), operator.host(5)));
    let first = operator.config(1);
    let members = &first[first.find("\n[cluster]").unwrap()..];
    let own = [4, 5].map(|number| without_join(&operator.config(number)));
    operator.write_config(4, &format!("{}{members}", own[0]));
    operator.start(4);
    assert!(operator.await_rejection(4).contains("put join = ["));

    let more = operator.member_entry(4) + &operator.member_entry(5);
    for (number, own) in [4, 5].into_iter().zip(&own) {
        operator.write_config(number, &format!("{own}{members}{more}"));
        operator.start(number);
    }
    operator.await_rejection(5);
    let first_log = operator.await_rejection(4);
    operator.start(4);
    let second_log = operator.await_rejection(4);
    for log in [&first_log, &second_log] {
        assert!(log.contains("created by n1, n2, n3"), "{log}");
        assert!(!log.lines().any(|line| line.ends_with(" ready")), "{log}");
    }

    let join = &second_log[second_log.find("join = [").unwrap()..];
    let join = &join[..=join.find(']').unwrap()];
    operator.write_config(4, &format!("{join}\n{}", own[0]));
    operator.start(4);
    let status = operator.await_output("quorate cluster status", "n4 asks to join");
    operator.apply(&operator.follow(&status, "quorate ring stage join n4"));
    operator.await_output(
        &format!("quorate get default k --r 3 --pin --node {}", operator.ports.quic(4)),
        "v",
    );
}

#[test]
fn wiped_member_is_rebuilt_although_its_initial_members_were_edited() {
    let mut operator = Operator::with_three_nodes();
    (1..=3).for_each(|number| operator.kill(number));
    fs::remove_dir_all(operator.path("cluster/n3/data")).unwrap();
    fs::remove_file(operator.path("cluster/n3/node.joined")).unwrap();
    operator.write_config(3, &(operator.config(3) + &operator.member_entry(4)));
    operator.start(3);
    wait_until("n3 has stored its ring", || operator.log(3).contains("serving"));
    (1..=2).for_each(|number| operator.start(number));
    let get = format!("quorate get default k --r 3 --pin --node {}", operator.ports.quic(3));
    operator.await_output(&get, "v");
}

#[test]
fn reinstalled_majority_waits_for_the_initial_member_with_the_data() {
    let mut operator = Operator::with_three_nodes();
    operator.retry("quorate bucket create shop");
    operator.retry("quorate put shop k tea --w 3");
    (1..=3).for_each(|number| operator.kill(number));
    for number in 1..=2 {
        fs::remove_dir_all(operator.path(&format!("cluster/n{number}/data"))).unwrap();
        fs::remove_file(operator.path(&format!("cluster/n{number}/node.joined"))).unwrap();
        operator.start(number);
    }
    wait_until("n1 says how to proceed", || operator.log(1).contains("--bootstrap-without"));
    operator.await_output("quorate cluster status", "n2 waits for n3:");
    for line in ["get default k", "get shop k", "put default k 0 --if-absent", "bucket create b"] {
        wait_until("the nodes name the missing member", || {
            let error = operator.try_run(&format!("quorate {line}")).unwrap_err();
            assert!(!error.contains("not found") && !error.contains("does not exist"), "{error}");
            if error.contains("--bootstrap-without n3") { Ok(()) } else { Err(error) }
        });
    }

    operator.start(3);
    let get = format!("quorate get shop k --r 1 --pin --node {}", operator.ports.quic(1));
    operator.await_output(&get, "tea");
}

#[test]
fn cluster_can_be_bootstrapped_without_a_lost_member() {
    let mut operator = Operator::new();
    let hosts = [1, 2, 3].map(|number| operator.host(number)).join(" ");
    let printed = operator.run(&format!("quorate init --partitions 16 {hosts}"));
    operator.export = printed_command(&printed, "export ");
    for (lost, why) in [("n9", "the initial members are n1, n2, n3"), ("n2,n3", "a majority")] {
        operator.start_with(1, &["--bootstrap-without", lost]);
        let log = operator.await_rejection(1);
        assert!(log.contains(why), "{log}");
    }
    operator.start(1);
    operator.start_with(2, &["--bootstrap-without", "n3"]);
    operator.retry(&format!("quorate put default k v --pin --node {}", operator.ports.quic(1)));
    operator.retry("quorate ring stage remove n3 --dead");
}

#[test]
fn initial_member_with_join_creates_no_cluster() {
    let mut operator = Operator::new();
    operator.run(&format!("quorate init {}", operator.host(1)));
    let join = format!("join = [\"{}\"]", operator.ports.quic(2));
    operator.write_config(1, &format!("{join}\n{}", operator.config(1)));
    operator.start(1);
    let log = operator.await_failed_join(1);
    assert!(!log.contains("serving"), "{log}");
}

#[test]
fn node_with_address_of_running_member_cannot_join() {
    let mut operator = Operator::with_three_nodes();
    operator.run(&format!("quorate init --add {}", operator.host(4)));
    let copied = format!("advertise = \"{}\"", operator.ports.quic(1));
    operator.write_config(4, &format!("{copied}\n{}", operator.config(4)));
    wait_until("n1 rejects n4", || {
        operator.start(4);
        let log = operator.await_failed_join(4);
        operator.kill(4);
        assert!(!log.contains("serving"), "{log}");
        if log.contains("n1 is running at") { Ok(()) } else { Err(log) }
    });
}

#[test]
fn node_joins_once_its_unchecked_initial_members_are_replaced_by_join() {
    let mut operator = Operator::new();
    operator.run(&format!("quorate init --partitions 16 {}", operator.host(1)));
    let added = operator.run(&format!("quorate init --add {}", operator.host(2)));
    operator.export = printed_command(&added, "export ");
    let correct = operator.config(2);
    let wrong = without_join(&correct) + &operator.member_entry(1) + &operator.member_entry(2);
    operator.write_config(2, &wrong);
    operator.start(2);
    wait_until("n2 has stored its ring", || operator.log(2).contains("serving"));
    operator.kill(2);

    operator.write_config(2, &correct);
    operator.start(1);
    operator.start(2);
    wait_until("n2 is ready", || operator.log(2).lines().any(|line| line.ends_with(" ready")));
    operator.apply(&operator.follow(&added, "quorate ring stage join n2"));
}

#[test]
fn init_add_follows_existing_nodes_and_overwrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| run_in(dir.path(), &words(line));
    let path = |name: &str| dir.path().join("cluster").join(name);
    assert!(run("init --add 10.0.0.4").json.to_string().contains("set --out"));
    let init = "init 10.0.0.1,site=eu 10.0.0.2,site=eu --alias db.example --data-dir /srv/db";
    assert_eq!(run(init).exit, 0);
    let added = run("init --add 10.0.0.3 db4.example,zone=b --add 10.0.0.5").json;
    let names: Vec<_> =
        added["nodes"].as_array().unwrap().iter().map(|node| &node["name"]).collect();
    assert_eq!(names, ["n3", "db4", "n5"]);
    let config = read_config(&path("db4/node.toml")).unwrap();
    let own = config.own_ring_member().unwrap();
    assert_eq!([own.address, own.site, own.zone], ["db4.example:7400", "eu", "b"]);
    assert_eq!(config.join, ["10.0.0.1:7400", "10.0.0.2:7400"]);
    assert_eq!(config.http_allowed_hosts, ["db4.example", "db.example"]);
    assert_eq!((config.data_dir.to_str(), config.weight), (Some("/srv/db"), None));

    fs::remove_dir_all(path("db4")).unwrap();
    fs::create_dir(path("notes")).unwrap();
    assert_eq!(run("tls node --ca cluster/ca --host h --out elsewhere/n9/tls").exit, 0);
    for (bad, why) in [
        ("db4.example", "already been issued"),
        ("10.0.0.9,name=n9", "already been issued"),
        ("10.0.0.9,name=notes", "already exists"),
        ("10.0.0.3", "another node has the address"),
        ("10.0.0.1:7401,http=8400", "HTTP port"),
        ("10.0.0.9 10.0.0.9", "two nodes"),
        ("10.0.0.9 10.0.0.10,weight=0", "weight"),
    ] {
        let rejected = run(&format!("init --add {bad}"));
        let message = rejected.json.to_string();
        assert!(
            message.contains(why) && message.contains("Nothing was written"),
            "{bad}: {message}"
        );
        assert_eq!((rejected.exit, path("n10").exists()), (2, false), "{bad}");
    }
    assert_eq!(run("init --add 10.0.0.9").json["nodes"][0]["name"], "n10");
}

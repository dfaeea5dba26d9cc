//! Runs the tutorial's commands, and uses the nodes' metrics to check that each section triggers the
//! mechanism that it describes.
//!
//! The blocks have the same format as in `readme`. In addition, `NAME=$(…)` sets a variable for later
//! commands, and a command that ends with `# repeat` is run until it prints the expected output.

use std::{
    sync::mpsc::{self, TryRecvError},
    thread,
};

use quorate_harness::{DevCluster, bash, http::metrics, wait_until, words};

use super::readme::{ConsoleStep, matches_pattern, parse_steps, run_steps};

const TUTORIAL: &str = include_str!("../../../node/docs/tutorial.md");

const HANDOFF_METRIC: &str = "quorate_hints_replayed_total";
const READ_REPAIR_METRIC: &str = "quorate_read_repairs_total";
const ANTI_ENTROPY_METRIC: &str = "quorate_antientropy_keys_repaired_total";

/// Runs the tutorial one section at a time.
struct TutorialRunner<'a> {
    dev: &'a DevCluster,
    sections: std::str::Split<'static, &'static str>,
    /// Shell assignments for the variables that have been set so far.
    variables: String,
}

impl<'a> TutorialRunner<'a> {
    fn new(dev: &'a DevCluster) -> Self {
        let (_, sections) = TUTORIAL.split_once("\n## ").unwrap();
        Self { dev, sections: sections.split("\n## "), variables: String::new() }
    }

    /// Returns a command with this cluster's ports and the current variables.
    fn expand_command(&self, command: &str) -> String {
        let command = format!("{}{command}", self.variables);
        (1..=4).fold(command, |command, number| {
            let expected = format!("127.0.0.1:{}", 7_399 + number);
            command.replace(&expected, &self.dev.address(number))
        })
    }

    /// Runs a command once. Returns what it printed, or a description of its failure.
    fn run(&self, command: &str, expected: &[&str]) -> Result<String, String> {
        let mut shell = bash(self.dev.dir.path(), &self.expand_command(command));
        let output = shell.output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        let mut lines = printed.lines();
        let is_printed = |expected: &&str| lines.any(|line| matches_pattern(line, expected));
        if output.status.success() && expected.iter().all(is_printed) {
            Ok(printed.into_owned())
        } else {
            Err(format!("{command} should print {expected:?}: {output:?}"))
        }
    }

    /// Returns the commands of the next section, which must have this title.
    fn next_section(&mut self, title: &str) -> Vec<ConsoleStep<'static>> {
        let section = self.sections.next().unwrap();
        assert!(section.starts_with(title), "{section}");
        let blocks = section.split("```console\n").skip(1);
        blocks.flat_map(|block| parse_steps(block.split("```").next().unwrap())).collect()
    }

    fn run_section(&mut self, title: &str) {
        for (command, expected) in self.next_section(title) {
            if let Some((name, _)) = command.split_once("=$(") {
                let declaration = self.run(&format!("{command} && declare -p {name}"), &expected);
                self.variables.push_str(&declaration.unwrap());
            } else if command.ends_with("# repeat") {
                wait_until("the output matches", || self.run(&command, &expected));
            } else {
                self.run(&command, &expected).unwrap();
            }
        }
    }

    /// Runs a section, and checks that the counter `mechanism` increases on `nodes` while the counters of any
    /// other hinted handoff or read repair do not. The anti-entropy counter may always increase, because
    /// connected nodes keep comparing; the network partition stops them from repairing the key on n3.
    fn run_repair_section(&mut self, title: &str, mechanism: &str, nodes: &[u16]) {
        let dev = self.dev;
        let counters = [HANDOFF_METRIC, READ_REPAIR_METRIC, mechanism];
        let before = counters.map(|name| (name, metric_total(dev, nodes, name)));
        self.run_section(title);
        // A repair is counted when it is acknowledged, slightly after it becomes visible.
        let increased = wait_until("a repair is counted", || {
            let increased: Vec<&str> = before
                .iter()
                .filter(|(name, before)| metric_total(dev, nodes, name) > *before)
                .map(|(name, _)| *name)
                .collect();
            increased.contains(&mechanism).then_some(increased)
        });
        assert!(increased.iter().all(|name| *name == mechanism), "{title}: {increased:?}");
    }

    /// Runs a section under the tutorial's load generator. Short runs are repeated until the section ends, so
    /// that the load covers the whole ring change on any machine.
    fn run_section_under_load(&mut self, title: &str) {
        let dev = self.dev;
        let line = |start| TUTORIAL.lines().find(|it| it.starts_with(start)).unwrap();
        let command = line("cargo run --bin quorate-bench");
        let (_, args) = command.split_once(" -- ").unwrap();
        let args = args.replace("--duration 2m", "--duration 5s");
        let verdict = line("verified: ");
        let commands = self.next_section(title);
        thread::scope(|scope| {
            // The load stops when the sender is dropped, including on a panic.
            let (_running, stop) = mpsc::channel::<()>();
            scope.spawn(move || {
                while stop.try_recv() == Err(TryRecvError::Empty) {
                    let output = dev.bench(&words(&args));
                    let report = String::from_utf8_lossy(&output.stdout);
                    let is_verified = report.lines().any(|line| matches_pattern(line, verdict));
                    assert!(output.status.success() && is_verified, "{output:?}");
                }
            });
            wait_until("the load generator has written its records", || {
                let keys = dev.output(&["keys", "bench"]).stdout;
                String::from_utf8_lossy(&keys).lines().count() >= 500
            });
            run_steps(dev.dir.path(), None, &commands, |command| self.expand_command(command));
        });
    }
}

/// Returns the sum of a metric over all its labels on these nodes.
fn metric_total(dev: &DevCluster, nodes: &[u16], name: &str) -> u64 {
    let pages: String = nodes.iter().map(|node| metrics(dev, *node)).collect();
    let samples = pages.lines().filter(|line| line.starts_with(name));
    samples.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
}

#[test]
#[ignore = "second tier"]
fn tutorial_sections_trigger_documented_mechanisms() {
    let dev = DevCluster::start();
    dev.wait_until_settled();
    let mut runner = TutorialRunner::new(&dev);
    runner.run_section("Locate a key");
    runner.run_section("Create and resolve siblings");
    runner.run_section_under_load("Add a node under load");
    assert!(metric_total(&dev, &[4], "quorate_transfer_bytes_total") > 0);
    runner.run_section("Detect a failure");
    wait_until("gossip marks n3 as down", || {
        metric_total(&dev, &[1], r#"quorate_members{state="down"}"#) == 1
    });
    runner.run_repair_section("Watch a hint", HANDOFF_METRIC, &[1, 2, 3, 4]);
    runner.run_repair_section("See a read repair", READ_REPAIR_METRIC, &[1, 2, 3, 4]);
    // This section kills n1.
    runner.run_repair_section("Let anti-entropy repair", ANTI_ENTROPY_METRIC, &[2, 3, 4]);
    runner.run_section("Next steps");
    assert_eq!(runner.sections.next(), None);
}

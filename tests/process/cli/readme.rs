//! Runs the commands of the README and the chapters, and compares their output with the text.
//!
//! Blocks of `console` are run line by line against a cluster. In the expected output `…` stands
//! for any text, and lines may be missing.

use std::path::Path;

use quorate_harness::{DevCluster, Ports, bash, example};

const README: &str = include_str!("../../../README.md");
const DEPLOY_DOC: &str = include_str!("../../../node/docs/how-to/deploy.md");
const BACKUP_DOC: &str = include_str!("../../../node/docs/backup.md");
const CHANGE_RING_DOC: &str = include_str!("../../../node/docs/how-to/change-ring.md");
const SECURITY_DOC: &str = include_str!("../../../node/docs/security.md");
const DATA_TYPES_DOC: &str = include_str!("../../../node/docs/data-types.md");
const GUARANTEES_DOC: &str = include_str!("../../../node/docs/guarantees.md");
const FEEDS_DOC: &str = include_str!("../../../node/docs/concepts/feeds.md");
const SITES_DOC: &str = include_str!("../../../node/docs/how-to/sites.md");
const QUICKSTART_SOURCE: &str = include_str!("../../../client/examples/quickstart.rs");
const CLIENT_README: &str = include_str!("../../../client/README.md");
const CLIENT_LIB_SOURCE: &str = include_str!("../../../client/src/lib.rs");

/// A command, and the expected lines of its output.
pub(super) type ConsoleStep<'a> = (String, Vec<&'a str>);

pub(super) fn parse_steps(block: &str) -> Vec<ConsoleStep<'_>> {
    let mut steps: Vec<ConsoleStep<'_>> = Vec::new();
    for line in block.lines() {
        let more = line.strip_prefix("> ");
        match (line.strip_prefix("$ "), more, steps.last_mut()) {
            (Some(command), ..) => steps.push((command.to_owned(), Vec::new())),
            (None, Some(more), Some((command, _))) => {
                command.push('\n');
                command.push_str(more);
            }
            (None, None, Some((_, shown))) => shown.push(line),
            (None, _, None) => panic!("{line:?} is no command"),
        }
    }
    steps
}

/// True if `text` matches `pattern`, where each `…` stands for any text.
pub(super) fn matches_pattern(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('…');
    let first = parts.next().unwrap();
    let Some(mut rest) = text.strip_prefix(first) else {
        return false;
    };
    let mut open = false;
    for part in parts {
        open = part.is_empty();
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    open || rest.is_empty()
}

/// Returns the commands of a section, with their expected output.
fn section_steps(document: &'static str, title: &str) -> Vec<ConsoleStep<'static>> {
    let section = document.split(&format!("\n## {title}\n")).nth(1).unwrap();
    let section = section.split("\n## ").next().unwrap();
    let blocks = section.split("```console\n").skip(1);
    let blocks = blocks.map(|block| block.split("```").next().unwrap());
    let steps: Vec<ConsoleStep<'_>> = blocks.flat_map(parse_steps).collect();
    assert!(steps.len() > 5, "{steps:?}");
    steps
}

/// Returns the word after `before` in the output of a command.
fn word_after<'a>(printed: &'a str, before: &str) -> Option<&'a str> {
    let line = printed.lines().find_map(|line| line.split(before).nth(1))?;
    line.split_whitespace().next()
}

/// Runs the commands of a section of the documentation. `map_ports` replaces their ports by free ones.
pub(super) fn run_steps(
    dir: &Path,
    profile: Option<&str>,
    steps: &[ConsoleStep<'_>],
    map_ports: impl Fn(&str) -> String,
) {
    let mut digest = String::new();
    let mut profile = profile.map(str::to_owned);
    for (command, shown) in steps {
        if let Some(path) = command.strip_prefix("export QUORATE_PROFILE=") {
            profile = Some(path.to_owned());
            continue;
        }
        let command = map_ports(command).replace("DIGEST", &digest);
        let output = bash(dir, &command)
            .envs(profile.iter().map(|path| ("QUORATE_PROFILE", path)))
            .output()
            .unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command}: {printed}{stderr}");
        if let Some(found) = word_after(&printed, "ring commit ") {
            found.clone_into(&mut digest);
        }
        let mut lines = printed.lines();
        for expected in shown {
            let expected = expected.replace("DIGEST", &digest);
            assert!(
                lines.any(|line| matches_pattern(line, &expected)),
                "{command} does not show {expected:?}:\n{printed}"
            );
        }
    }
}

/// Runs commands that name the nodes of `quorate dev` by their usual ports.
fn run_on_dev(dev: &DevCluster, steps: &[ConsoleStep<'_>]) {
    let map_ports = |command: &str| {
        (1..=3).fold(command.to_owned(), |command, number| {
            let shown = format!("127.0.0.1:{}", 7_399 + number);
            command.replace(&shown, &dev.address(number))
        })
    };
    run_steps(dev.dir.path(), None, steps, map_ports);
}

/// Runs the example that contains the README's Rust code. The code's last comment is the expected output.
fn run_readme_program(dev: &DevCluster) {
    let code = README.split("```rust\n").nth(1).unwrap().split("\n```").next().unwrap();
    assert!(QUICKSTART_SOURCE.replace("\n    ", "\n").contains(code), "the example differs");
    let output = dev.program(example("quickstart")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let (_, shown) = code.rsplit_once("// ").unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap().trim_end(), shown);
}

#[test]
fn readme_and_ring_change_examples_match_output() {
    let dev = DevCluster::start();
    run_readme_program(&dev);
    run_on_dev(&dev, &section_steps(README, "Cut the network"));
    run_on_dev(&dev, &section_steps(CHANGE_RING_DOC, "Change the ring"));
}

#[test]
fn feed_and_lock_doc_examples_match_output() {
    run_on_dev(&DevCluster::start(), &section_steps(FEEDS_DOC, "Try it"));
}

#[test]
fn access_control_doc_examples_match_output() {
    run_on_dev(
        &DevCluster::start(),
        &section_steps(SECURITY_DOC, "Two applications on one cluster"),
    );
}

#[test]
#[ignore = "second tier"]
fn multi_site_doc_examples_match_output() {
    let dev = DevCluster::unstarted();
    let mut up = dev.dev_command(&["--detach", "--sites", "eu=3,us=3", "--delay", "40ms"]);
    let output = up.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    dev.wait_until_settled();
    run_on_dev(&dev, &section_steps(SITES_DOC, "Try it"));
}

#[test]
#[ignore = "second tier"]
fn data_modelling_doc_examples_match_output() {
    let dev = DevCluster::start();
    for title in ["Collections", "Indexes", "Documents", "Counters"] {
        run_on_dev(&dev, &section_steps(DATA_TYPES_DOC, title));
    }
    run_on_dev(&dev, &section_steps(GUARANTEES_DOC, "Strong keys"));
}

/// When dropped, kills the processes that a failed test has left running.
struct KillOnDrop<'a>(&'a Path);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        bash(self.0, "kill -9 $(cat pids)").output().unwrap();
    }
}

#[test]
fn deployment_doc_examples_match_output() {
    run_with_own_nodes(&section_steps(DEPLOY_DOC, "Rehearse on one machine"));
}

#[test]
#[ignore = "second tier"]
fn total_loss_drill_restores_data_and_application_access() {
    run_with_own_nodes(&section_steps(BACKUP_DOC, "Recover from a total loss"));
}

/// Runs commands that start three nodes with `quorate init` and `serve`.
fn run_with_own_nodes(steps: &[ConsoleStep<'_>]) {
    let ports = Ports::reserve();
    let dir = tempfile::tempdir().unwrap();
    let _killer = KillOnDrop(dir.path());
    // Map the ports in the documentation to this test's reserved ports. Only the last digit is kept, because
    // reserved ports count up from a multiple of ten.
    let map_ports = |command: &str| {
        let http = format!("127.0.0.1:{}", ports.http(1).port() / 10);
        (1..=3).fold(command.replace("127.0.0.1:850", &http), |command, digit| {
            let quic = ports.quic(digit + 1);
            let http = ports.http(digit + 1).port();
            command.replace(&format!("127.0.0.1:750{digit}"), &format!("{quic},http={http}"))
        })
    };
    run_steps(dir.path(), None, steps, map_ports);
}

#[test]
fn client_readme_examples_match_doctests() {
    // The first block is from the example `shop`, with which the tidy checks compare it.
    for block in CLIENT_README.split("```rust\n").skip(2) {
        for line in block.split("```").next().unwrap().lines() {
            assert!(CLIENT_LIB_SOURCE.contains(line), "{line}");
        }
    }
}

#[test]
fn ellipsis_in_expected_output_matches_any_text() {
    assert!(
        matches_pattern("abc", "a…c")
            && matches_pattern("abc", "…")
            && matches_pattern("abc", "ab…")
    );
    assert!(
        !matches_pattern("abc", "a…b")
            && !matches_pattern("abc", "b…")
            && !matches_pattern("abc", "ab")
    );
}

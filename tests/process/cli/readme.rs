//! Runs the commands of the README and the chapters, and compares their output with the text.
//!
//! Blocks of `console` are run line by line against a cluster. In the expected output `…` stands
//! for any text, and lines may be missing.

use std::path::Path;

use quorate_harness::{Dev, Ports, bash};

const README: &str = include_str!("../../../README.md");
const DEPLOY: &str = include_str!("../../../node/docs/how-to/deploy.md");
const CHANGE_RING: &str = include_str!("../../../node/docs/how-to/change-ring.md");
const ACCESS: &str = include_str!("../../../node/docs/how-to/access.md");
const DATA: &str = include_str!("../../../node/docs/how-to/model-data.md");
const DATA_TYPES: &str = include_str!("../../../node/docs/concepts/data-types.md");
const FEED: &str = include_str!("../../../node/docs/concepts/feeds.md");
const SITES: &str = include_str!("../../../node/docs/how-to/sites.md");
const RUST: &str = include_str!("../../../client/README.md");
const LIBRARY: &str = include_str!("../../../client/src/lib.rs");

/// A command, and the expected lines of its output.
pub(super) type Step<'a> = (String, Vec<&'a str>);

pub(super) fn steps(block: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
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

/// True if `text` matches `shown`, where each `…` stands for any text.
pub(super) fn looks_like(text: &str, shown: &str) -> bool {
    let mut parts = shown.split('…');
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
fn story(document: &'static str, title: &str) -> Vec<Step<'static>> {
    let section = document.split(&format!("\n## {title}\n")).nth(1).unwrap();
    let section = section.split("\n## ").next().unwrap();
    let blocks = section.split("```console\n").skip(1);
    let blocks = blocks.map(|block| block.split("```").next().unwrap());
    let steps: Vec<Step<'_>> = blocks.flat_map(steps).collect();
    assert!(steps.len() > 5, "{steps:?}");
    steps
}

/// Returns the word after `before` in the output of a command.
fn take<'a>(said: &'a str, before: &str) -> Option<&'a str> {
    let line = said.lines().find_map(|line| line.split(before).nth(1))?;
    line.split_whitespace().next()
}

/// Runs the commands of a section of the documentation. `place` replaces their ports by free ones.
pub(super) fn act(
    dir: &Path,
    profile: Option<&str>,
    story: &[Step<'_>],
    place: impl Fn(&str) -> String,
) {
    let mut digest = String::new();
    let mut profile = profile.map(str::to_owned);
    for (command, shown) in story {
        if let Some(path) = command.strip_prefix("export QUORATE_PROFILE=") {
            profile = Some(path.to_owned());
            continue;
        }
        let command = place(command).replace("DIGEST", &digest);
        let output = bash(dir, &command)
            .envs(profile.iter().map(|path| ("QUORATE_PROFILE", path)))
            .output()
            .unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        let noted = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command}: {said}{noted}");
        if let Some(found) = take(&said, "ring commit ") {
            found.clone_into(&mut digest);
        }
        let mut lines = said.lines();
        for expected in shown {
            let expected = expected.replace("DIGEST", &digest);
            assert!(
                lines.any(|line| looks_like(line, &expected)),
                "{command} does not show {expected:?}:\n{said}"
            );
        }
    }
}

/// Runs commands that name the nodes of `quorate dev` by their usual ports.
fn act_on(dev: &Dev, story: &[Step<'_>]) {
    let place = |command: &str| {
        (1..=3).fold(command.to_owned(), |command, number| {
            let shown = format!("127.0.0.1:{}", 7_399 + number);
            command.replace(&shown, &dev.address(number))
        })
    };
    act(dev.dir.path(), None, story, place);
}

#[test]
fn the_story_in_the_readme_is_true() {
    let dev = Dev::start();
    act_on(&dev, &story(README, "Five minutes"));
    act_on(&dev, &story(CHANGE_RING, "Change the ring"));
}

#[test]
fn the_story_of_waiting_feeds_and_locks_is_true() {
    act_on(&Dev::start(), &story(FEED, "Try it"));
}

#[test]
fn the_story_of_two_applications_is_true() {
    act_on(
        &Dev::start(),
        &story(ACCESS, "Two applications on one cluster"),
    );
}

#[test]
fn the_story_of_two_sites_is_true() {
    let dev = Dev::idle();
    let mut up = dev.launch(&["--detach", "--sites", "eu=3,us=3", "--delay", "40ms"]);
    let output = up.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    dev.wait_until_settled();
    act_on(&dev, &story(SITES, "Try it"));
}

#[test]
fn the_recipes_for_modelling_data_work() {
    let dev = Dev::start();
    act_on(&dev, &story(DATA, "A queue"));
    act_on(&dev, &story(DATA_TYPES, "Documents"));
    act_on(&dev, &story(DATA, "Five recipes"));
}

/// Stops the processes that a failed test has left running, when it is dropped.
struct Killer<'a>(&'a Path);

impl Drop for Killer<'_> {
    fn drop(&mut self) {
        bash(self.0, "kill -9 $(cat pids)").output().unwrap();
    }
}

#[test]
fn a_cluster_is_set_up_as_the_chapter_says() {
    let ports = Ports::reserve();
    let dir = tempfile::tempdir().unwrap();
    let _killer = Killer(dir.path());
    // Map the ports in the documentation to this test's reserved ports. Only the last digit is kept, because
    // reserved ports count up from a multiple of ten.
    let place = |command: &str| {
        let http = format!("127.0.0.1:{}", ports.http(1).port() / 10);
        (1..=3).fold(command.replace("127.0.0.1:850", &http), |command, digit| {
            let quic = ports.quic(digit + 1);
            let http = ports.http(digit + 1).port();
            command.replace(
                &format!("127.0.0.1:750{digit}"),
                &format!("{quic},http={http}"),
            )
        })
    };
    let set_up = story(DEPLOY, "Rehearse on one machine");
    act(dir.path(), None, &set_up, place);
}

/// The README's program equals the one in the library's documentation, which the doc tests compile.
#[test]
fn the_program_in_the_readme_is_the_one_in_the_library() {
    let program = README.split("```rust\n").nth(1).unwrap();
    let program = program.split("```").next().unwrap();
    assert!(program.lines().count() > 5);
    for line in program.lines() {
        assert!(LIBRARY.contains(line), "{line}");
    }
}

#[test]
fn the_code_on_the_page_about_rust_is_that_in_the_library() {
    for block in RUST.split("```rust\n").skip(1) {
        for line in block.split("```").next().unwrap().lines() {
            assert!(LIBRARY.contains(line), "{line}");
        }
    }
}

#[test]
fn an_ellipsis_is_anything() {
    assert!(looks_like("abc", "a…c") && looks_like("abc", "…") && looks_like("abc", "ab…"));
    assert!(!looks_like("abc", "a…b") && !looks_like("abc", "b…") && !looks_like("abc", "ab"));
}

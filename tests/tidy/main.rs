//! Checks of the sources that no compiler makes: sizes, module docs, and forbidden imports.
//!
//! They cover the whole workspace. The rules about imports are those of the architecture: the core
//! knows no sockets, files, threads or time, and its files import each other in one direction.

#![allow(
    clippy::unwrap_used,
    reason = "a source tree that cannot be read fails the test, as it should"
)]

mod imports;
mod links;

use std::{
    fs,
    path::{Path, PathBuf},
};

const FILE_LINES_MAX: usize = 850;
/// The most files and folders directly in `node/core/src`.
const CORE_ENTRIES_MAX: usize = 20;
/// The longest allowed line. It exceeds the formatter's limit, because the formatter does not break strings.
const LINE_CHARS_MAX: usize = 110;

/// Names that only code with IO may use.
const OUTSIDE: [&str; 7] = [
    "std::fs",
    "std::net::Udp",
    "std::net::Tcp",
    "std::thread",
    "Instant::now",
    "SystemTime",
    "rand::rng()",
];

/// Crates, or parts of crates, that do no IO.
const PURE: [&str; 5] = [
    "ring/src/",
    "gossip/src/",
    "node/core/src/",
    "node/redis/src/",
    "client/wire/src/",
];

/// The crates in which no file may import another one in a circle.
const STRAIGHT: [&str; 10] = [
    "client/wire/src",
    "node/server/src",
    "benches/src",
    "ring/src",
    "gossip/src",
    "client/src",
    "node/core/src",
    "node/redis/src",
    "node/store/src",
    "node/src",
];

/// The layers of the core's modules, lowest first. A module imports only from lower layers. A file
/// belongs to the longest listed path that is a prefix of its own.
const LAYERS: &[&[&str]] = &[
    &["storage/key"],
    &[
        "runtime/governor",
        "runtime/limits",
        "runtime/resend",
        "storage/trie",
        "versions",
    ],
    &["storage"],
    &["rebalance/paxos", "storage/generations"],
    &["identity", "storage/ring"],
    &["message", "node/options"],
    &["replica", "runtime/event"],
    &["runtime/api", "runtime/notice", "runtime/wakeups"],
    &["runtime/outbox"],
    &["quorum"],
    &["cluster"],
    &["request/read_repair"],
    &["runtime/majorities"],
    &["runtime/context"],
    &["runtime"],
    &["gc", "hints", "request"],
    &["strong"],
    &["query"],
    &["feed"],
    &["request/begin", "request/recover"],
    &["sync"],
    &["lifecycle"],
    &["rebalance"],
    &["node/view"],
    &["node/parts"],
    &["node"],
    &["node/fixture"],
];

struct Source {
    path: String,
    text: String,
}

fn root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest
        .parent()
        .expect("the workspace is above")
        .to_owned()
}

fn sources() -> Vec<Source> {
    let mut found = Vec::new();
    for part in ["ring", "gossip", "client", "node", "tests", "benches"] {
        collect(&root().join(part), &mut found);
    }
    assert!(found.len() > 20, "the workspace has sources");
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

fn collect(dir: &Path, found: &mut Vec<Source>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            if path.file_name().is_none_or(|name| name != "target") {
                collect(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let path = path.strip_prefix(root()).unwrap().to_str().unwrap();
            found.push(Source {
                path: path.to_owned(),
                text,
            });
        }
    }
}

fn check(complaints: &[String]) {
    assert!(complaints.is_empty(), "\n{}", complaints.join("\n"));
}

/// A node's errors reach HTTP, Redis and libraries unchanged, where a flag such as `--r` means nothing.
/// Ring changes are exempt, because only the command line can ask for them.
#[test]
fn errors_for_clients_name_flags_only_within_commands() {
    let parts = [
        "node/core/src/",
        "node/redis/src/",
        "node/server/src/http",
        "node/server/src/redis",
    ];
    let mut complaints = Vec::new();
    for Source { path, text } in sources() {
        if !parts.iter().any(|part| path.starts_with(part)) || path.contains("/rebalance/") {
            continue;
        }
        let code = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        let code = code.collect::<Vec<_>>().join("\n");
        for (at, _) in code.match_indices(" --") {
            let literal = code[..at].rsplit('"').next().unwrap_or_default();
            if !literal.contains("quorate ") {
                complaints.push(format!("{path} names a flag after {literal:?}"));
            }
        }
    }
    check(&complaints);
}

#[test]
fn files_and_lines_are_short() {
    let mut complaints = Vec::new();
    for Source { path, text } in sources() {
        let lines = text.lines().count();
        if lines > FILE_LINES_MAX {
            complaints.push(format!("{path} has {lines} lines"));
        }
        for (number, line) in (1..).zip(text.lines()) {
            let chars = line.chars().count();
            if chars > LINE_CHARS_MAX {
                complaints.push(format!("{path}:{number} has {chars} characters"));
            }
        }
    }
    check(&complaints);
}

#[test]
fn the_core_shows_few_entries() {
    let entries = fs::read_dir(root().join("node/core/src")).unwrap().count();
    assert!(entries <= CORE_ENTRIES_MAX, "node/core/src has {entries}");
}

#[test]
fn every_file_says_what_it_decides() {
    let silent = sources()
        .into_iter()
        .filter(|source| !source.text.starts_with("//!"))
        .map(|source| format!("{} does not begin with module docs", source.path))
        .collect::<Vec<_>>();
    check(&silent);
}

#[test]
fn pure_crates_do_not_know_the_outside_world() {
    let mut complaints = Vec::new();
    for Source { path, text } in sources() {
        if !PURE.iter().any(|part| path.starts_with(part)) {
            continue;
        }
        for (number, line) in (1..).zip(text.lines()) {
            let code = line.trim_start();
            if code.starts_with("#[cfg(test)]") {
                break;
            }
            if code.starts_with("//") {
                continue;
            }
            for outside in OUTSIDE {
                if code.contains(outside) {
                    complaints.push(format!("{path}:{number} names {outside}"));
                }
            }
        }
    }
    check(&complaints);
}

#[test]
fn files_do_not_import_in_circles() {
    for part in STRAIGHT {
        let circle = imports::largest_circle(&root().join(part)).join(", ");
        assert_eq!(circle, "", "files of {part} import each other in a circle");
    }
}

#[test]
fn the_core_imports_downwards() {
    let core = root().join("node/core/src");
    check(&imports::upwards(&core, LAYERS));
    let upside_down: Vec<_> = LAYERS.iter().rev().copied().collect();
    let found = imports::upwards(&core, &upside_down);
    assert!(found.contains(&"node imports node/parts".to_owned()));
}

#[test]
fn manifests_of_pure_crates_list_neither_tokio_nor_quinn() {
    for part in ["ring", "gossip", "node/core"] {
        let manifest = fs::read_to_string(root().join(part).join("Cargo.toml")).unwrap();
        for outside in ["tokio", "quinn", "fjall", "mio"] {
            assert!(!manifest.contains(outside), "{part} depends on {outside}");
        }
    }
}

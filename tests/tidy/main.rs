//! Workspace-wide source checks that the compiler does not make: sizes, module docs and forbidden imports.
//!
//! The import rules enforce the architecture: the core uses no sockets, files, threads or clocks, and imports
//! are acyclic.

#![allow(
    clippy::unwrap_used,
    reason = "a source tree that cannot be read fails the test, as it should"
)]

mod banned_terms;
mod documents;
mod imports;
mod rust_guide;

use std::{
    fs,
    path::{Path, PathBuf},
};

const FILE_LINES_MAX: usize = 850;
/// The longest allowed line. It exceeds the formatter's limit, because the formatter does not break strings.
const LINE_CHARS_MAX: usize = 110;

/// Names that only code with IO may use.
const IO_APIS: [&str; 7] = [
    "std::fs",
    "std::net::Udp",
    "std::net::Tcp",
    "std::thread",
    "Instant::now",
    "SystemTime",
    "rand::rng()",
];

/// Crates, or parts of crates, that do no IO.
const SANS_IO_CRATES: [&str; 8] = [
    "ring/src/",
    "gossip/src/",
    "node/model/src/",
    "node/runtime/src/",
    "node/dynamo/src/",
    "node/core/src/",
    "node/redis/src/",
    "client/wire/src/",
];

/// The crates whose files must have no circular imports.
const ACYCLIC_CRATES: [&str; 16] = [
    "client/wire/src",
    "node/server/src",
    "benches/src",
    "ring/src",
    "gossip/src",
    "client/src",
    "node/model/src",
    "node/runtime/src",
    "node/dynamo/src",
    "node/core/src",
    "node/redis/src",
    "node/store/src",
    "node/view/src",
    "node/server-redis/src",
    "node/bulk/src",
    "node/cli",
];

/// A crate, a module in it, and that module's layers, lowest first. A layer imports only from earlier ones.
/// Modules that are joined by `+` form one layer.
const LAYERS: &[(&str, &[&str], &str)] = &[
    (
        "client/src",
        &[],
        "transport tls profile contexts_and_ids error policy connection routing api raw admin blocking",
    ),
    (
        "node/runtime/src",
        &[],
        "message local_copies replica effect cluster background_throttle long_poll_permits progress_meter \
         resend_timer request_origin operation_inputs read_repair context scatter_gather derived_tables \
         operation_table poll_nodes fixtures",
    ),
    (
        "node/dynamo/src",
        &[],
        "interface replica_side get put hinted_handoff anti_entropy retry_watermark",
    ),
    (
        "node/core/src",
        &[],
        "strong write_batch read queries feeds page_server admin dispatch gc expiry agreement ring_changes \
         recovery node",
    ),
    (
        "node/server/src",
        &[],
        "config os simulated_network memory access observe net disk host quic http front_end boot",
    ),
    (
        "node/bulk/src",
        &[],
        "error files progress_counters environment progress retry batcher write_batches restore_marker \
         record backup import",
    ),
    (
        "node/cli",
        &[],
        "failure files help_examples terminal bulk data maintenance cluster node_setup arguments help \
         dispatch shell dev",
    ),
];

struct SourceFile {
    path: String,
    text: String,
}

fn root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.parent().expect("the workspace is above").to_owned()
}

fn sources() -> Vec<SourceFile> {
    let mut found = Vec::new();
    for part in ["ring", "gossip", "client", "node", "tests", "benches"] {
        collect(&root().join(part), &mut found);
    }
    assert!(found.len() > 20, "the workspace has sources");
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

fn collect(dir: &Path, found: &mut Vec<SourceFile>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            if path.file_name().is_none_or(|name| name != "target") {
                collect(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let path = path.strip_prefix(root()).unwrap().to_str().unwrap();
            found.push(SourceFile { path: path.to_owned(), text });
        }
    }
}

fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

/// A node's errors reach HTTP, Redis and libraries unchanged, where a flag such as `--r` means nothing.
/// Ring changes are exempt, because only the command line can ask for them.
#[test]
fn client_errors_mention_cli_flags_only_in_full_commands() {
    let parts = [
        "node/model/src/",
        "node/runtime/src/",
        "node/dynamo/src/",
        "node/core/src/",
        "node/redis/src/",
        "node/server/src/http",
        "node/server-redis/src",
    ];
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources() {
        let is_exempt = path.contains("/agreement/") || path.contains("/src/ring_changes/");
        if !parts.iter().any(|part| path.starts_with(part)) || is_exempt {
            continue;
        }
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        let code = code.collect::<Vec<_>>().join("\n");
        for (at, _) in code.match_indices(" --") {
            let literal = code[..at].rsplit('"').next().unwrap_or_default();
            if !literal.contains("quorate ") {
                problems.push(format!("{path} names a flag after {literal:?}"));
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn files_and_lines_stay_within_length_limits() {
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources() {
        let lines = text.lines().count();
        if lines > FILE_LINES_MAX {
            problems.push(format!("{path} has {lines} lines"));
        }
        for (number, line) in (1..).zip(text.lines()) {
            let chars = line.chars().count();
            if chars > LINE_CHARS_MAX {
                problems.push(format!("{path}:{number} has {chars} characters"));
            }
        }
    }
    assert_no_problems(&problems);
}

/// The output module and the log escape what they print, so nothing may bypass them.
#[test]
fn only_output_module_and_log_write_to_standard_streams() {
    let writers = ["node/cli/terminal/output.rs", "node/server/src/observe/logging.rs"];
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources() {
        let parts = ["node/cli/", "node/server", "node/view/", "node/bulk/"];
        let is_program = parts.iter().any(|part| path.starts_with(part));
        let text = text.replace("().is_terminal()", "");
        let mut calls = ["stdout()", "stderr()", "print!(", "println!("].into_iter();
        if is_program
            && !writers.contains(&&*path)
            && let Some(call) = calls.find(|call| text.replace("use_stderr", "").contains(call))
        {
            problems.push(format!("{path} calls {call}"));
        }
    }
    assert_no_problems(&problems);
}

/// `LocalCopies` is in a lower crate than its owner, so no visibility can express this.
#[test]
fn only_recovery_changes_state_of_local_copies() {
    let calls = [".copies_mut(", "::copies_mut", ".replace_identity("];
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources() {
        let is_exempt = path.starts_with("node/core/src/recovery/") || path.contains("tests");
        if let Some(call) = calls.iter().find(|call| !is_exempt && text.contains(**call)) {
            problems.push(format!("{path} has `{call}`, which belongs in node/core/src/recovery"));
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn every_file_starts_with_module_docs() {
    let undocumented = sources()
        .into_iter()
        .filter(|source| !source.text.starts_with("//!"))
        .map(|source| format!("{} does not begin with module docs", source.path))
        .collect::<Vec<_>>();
    assert_no_problems(&undocumented);
}

#[test]
fn sans_io_crates_use_no_io_clock_or_threads() {
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources() {
        if !SANS_IO_CRATES.iter().any(|part| path.starts_with(part)) {
            continue;
        }
        for (number, line) in (1..).zip(text.lines()) {
            let code = line.trim_start();
            if code.starts_with("//") {
                continue;
            }
            for outside in IO_APIS {
                if code.contains(outside) {
                    problems.push(format!("{path}:{number} names {outside}"));
                }
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn imports_have_no_cycles() {
    for part in ACYCLIC_CRATES {
        let cycle = imports::largest_cycle(&root().join(part)).join(", ");
        assert_eq!(cycle, "", "files of {part} import each other in a circle");
    }
}

#[test]
fn modules_never_import_from_higher_layers() {
    for (source, parent, layers) in LAYERS {
        let source = root().join(source);
        let mut layers: Vec<_> = layers.split(' ').collect();
        assert_no_problems(&imports::layer_violations(&source, parent, &layers));
        layers.reverse();
        assert!(!imports::layer_violations(&source, parent, &layers).is_empty());
    }
}

#[test]
fn dev_dependencies_enable_no_extra_features() {
    let features = |edges| {
        let output = std::process::Command::new(env!("CARGO"))
            .current_dir(root())
            .args(["tree", "--locked", "--prefix", "none", "--format", "{p} {f}", "--edges", edges])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().replace(" (*)", "")
    };
    let in_tests = features("normal,build,dev");
    let changed: Vec<String> = features("normal,build")
        .lines()
        .filter(|line| !in_tests.lines().any(|other| other == *line))
        .map(|line| format!("{line}: a dev-dependency enables more features of this crate"))
        .collect();
    assert_no_problems(&changed);
}

#[test]
fn sources_have_no_mod_rs_files() {
    let sources = sources().into_iter().map(|source| source.path);
    let found = sources.filter(|path| {
        ["/src/", "node/cli/", "/simulator/"].iter().any(|part| path.contains(part))
            && path.ends_with("/mod.rs")
    });
    assert_no_problems(&found.collect::<Vec<_>>());
}

#[test]
fn sans_io_crates_have_no_io_dependencies() {
    for part in ["ring", "gossip", "node/model", "node/runtime", "node/dynamo", "node/core"] {
        let manifest = fs::read_to_string(root().join(part).join("Cargo.toml")).unwrap();
        for outside in ["tokio", "quinn", "fjall", "mio"] {
            assert!(!manifest.contains(outside), "{part} depends on {outside}");
        }
    }
}

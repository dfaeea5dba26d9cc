//! Text from files and stored values cannot control a terminal, and data in a pipe stays exact.

use std::{fs, process::Stdio};

use quorate_harness::{DevCluster, bash, http::HttpClient, words};
use serde_json::json;

/// Runs a command on a terminal, and returns what the terminal receives.
fn run_on_terminal(dev: &DevCluster, line: &str) -> String {
    let mut script = bash(&dev.path(".."), &format!("script -qec 'quorate {line}' /dev/null"));
    String::from_utf8(script.stdin(Stdio::null()).output().unwrap().stdout).unwrap()
}

#[test]
fn stored_value_is_escaped_on_terminal_and_exact_in_pipe() {
    let dev = DevCluster::shared_with_bucket("escapes");
    let value = b"\x1b[2J\x9b\xc2\x9bend";
    assert_eq!(HttpClient::new(&dev, 1).put("/kv/escapes/k?w=3", value, &[]).status, 200);
    for line in ["get escapes k --value", "export escapes --format tsv"] {
        let piped = dev.text_command(&words(line)).output().unwrap().stdout;
        assert!(piped.trim_ascii_end().ends_with(value), "{line}");
        let shown = run_on_terminal(&dev, line);
        assert!(shown.contains(r"\u001b[2J\x9b\u009bend"), "{line}: {shown:?}");
    }
}

#[test]
fn import_errors_escape_and_truncate_text_of_file() {
    let dev = DevCluster::shared_with_bucket("hostile-files");
    let name = format!("\x1b]0;title\x07\nforged{}", "x".repeat(100_000));
    for (file, content, options) in [
        ("hostile.jsonl", format!(r#"{{"key":"k","siblings":[],{}:1}}"#, json!(name)), ""),
        ("hostile.csv", format!("\"{name}\",b\n1,2\n"), " --key id"),
        ("twice.csv", format!("\"{name}\",\"{name}\"\n1,2\n"), " --key id"),
    ] {
        let path = dev.path(file);
        fs::write(&path, content).unwrap();
        let line = format!("import hostile-files {}{options}", path.display());
        let output = dev.text_command(&words(&line)).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains("]0;title") && text.contains(r"\nforged"), "{text}");
        assert!(!text.contains(['\x1b', '\x07']) && text.len() < 2_000, "{text}");
    }
}

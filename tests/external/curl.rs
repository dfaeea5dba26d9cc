//! Runs the curl commands of the chapter on HTTP against a cluster.

#![allow(clippy::unwrap_used, reason = "anything unexpected fails the test")]

use std::process::Command;

use quorate_harness::{DevCluster, bash};

const HTTP_DOC: &str = include_str!("../../node/docs/http.md");

/// Returns the curl commands of the first shell block that has any. Each is prefixed with the block's
/// variable assignments.
fn curl_commands(document: &str) -> Vec<String> {
    let blocks = document.split("```sh\n").skip(1);
    let mut blocks = blocks.map(|block| block.split("```").next().unwrap());
    let block = blocks.find(|block| block.contains("curl ")).unwrap();
    let (curls, variables): (Vec<&str>, Vec<&str>) =
        block.lines().partition(|line| line.starts_with("curl "));
    // Skip the command that streams events, because it never exits.
    let curls = curls.into_iter().filter(|line| !line.starts_with("curl -N"));
    curls.map(|curl| format!("{}\n{curl}", variables.join("\n"))).collect()
}

#[test]
fn documented_curl_commands_return_documented_statuses() {
    let curl = Command::new("curl").arg("--version").output();
    curl.expect("this test needs curl (Debian: apt-get install curl)");
    let dev = DevCluster::start();
    let mut context = String::new();
    let commands = curl_commands(HTTP_DOC);
    assert!(commands.len() > 6, "{commands:?}");
    for command in commands {
        let http = dev.ports.http(1).to_string();
        let command = command.replace("127.0.0.1:8400", &http);
        let output = bash(dev.dir.path(), &command.replace("CONTEXT", &context)).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{command}: {printed}");
        let status = printed.lines().next().unwrap_or_default();
        if let Some(code) = command.split("# ").nth(1).and_then(|text| text.get(..3))
            && code.chars().all(|c| c.is_ascii_digit())
        {
            assert!(status.contains(code), "{command}: {printed}");
        } else if command.contains("curl -i") {
            assert!(status.starts_with("HTTP/1.1 2"), "{command}: {printed}");
        }
        let header = printed.lines().find_map(|line| line.strip_prefix("x-quorate-context: "));
        if let Some(found) = header {
            found.trim().clone_into(&mut context);
        }
    }
}

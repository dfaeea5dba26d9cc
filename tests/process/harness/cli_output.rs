//! Helpers for commands with multi-line output.

use serde_json::Value;

use crate::{DevCluster, dev_cluster::successful_output, words};

/// Returns the sorted lines of an export.
pub fn export(dev: &DevCluster, bucket: &str) -> Vec<String> {
    let exported = successful_output(dev.command(&["export", bucket]));
    let text = String::from_utf8(exported.stdout).unwrap();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.sort_unstable();
    lines
}

/// Runs a command that prints lines of JSON, and returns them.
pub fn json_lines(dev: &DevCluster, line: &str) -> Vec<Value> {
    let output = successful_output(dev.command(&words(line)));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Runs a command that must succeed, and returns what it prints.
#[track_caller]
pub fn stdout_of(dev: &DevCluster, line: &str) -> String {
    let output = successful_output(dev.text_command(&words(line)));
    String::from_utf8(output.stdout).unwrap()
}

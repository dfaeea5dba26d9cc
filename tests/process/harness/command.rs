//! Runs commands and parses their output.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Output, Stdio},
};

use serde_json::Value;

use crate::binaries::quorate;

/// The result of a command.
#[derive(Debug)]
pub struct CliResult {
    /// The exit code, or -1 if a signal ended the command.
    pub exit: i32,
    /// The standard output as JSON, or as a string if it is not one JSON value.
    pub json: Value,
}

impl CliResult {
    /// Returns the error code, or `"none"`.
    pub fn code(&self) -> &str {
        self.json["error"]["code"].as_str().unwrap_or("none")
    }

    /// Returns the values in the response to a get, sorted.
    pub fn values(&self) -> Vec<&str> {
        let siblings = self.json["siblings"].as_array();
        let siblings = siblings.unwrap_or_else(|| panic!("no siblings: {}", self.json));
        let mut values: Vec<_> = siblings.iter().filter_map(|s| s["value"].as_str()).collect();
        values.sort_unstable();
        values
    }

    /// Returns the causal context in the response.
    pub fn context(&self) -> &str {
        let context = self.json["context"].as_str();
        context.unwrap_or_else(|| panic!("no context: {}", self.json))
    }

    /// Returns the JSON output, as `Err` if the exit code is not 0.
    pub fn result(self) -> Result<Value, Value> {
        if self.exit == 0 { Ok(self.json) } else { Err(self.json) }
    }
}

/// Parses the output of a command.
pub fn parse_output(output: &Output) -> CliResult {
    let text = String::from_utf8_lossy(&output.stdout);
    CliResult {
        exit: output.status.code().unwrap_or(-1),
        json: serde_json::from_str(&text).unwrap_or_else(|_| Value::String(text.into_owned())),
    }
}

/// Splits a command line at its spaces.
pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns a command that runs in `dir`, and does not see the options, profile or state of the user.
pub(crate) fn isolated_command(program: impl AsRef<Path>, dir: &Path) -> Command {
    let mut command = Command::new(program.as_ref());
    command
        .current_dir(dir)
        .env("XDG_STATE_HOME", dir.join("state"))
        .env("XDG_CONFIG_HOME", dir.join("config"));
    for option in ["PROFILE", "NODE", "PIN", "OUTPUT", "TIMEOUT"] {
        command.env_remove(format!("QUORATE_{option}"));
    }
    command
}

/// Returns a `quorate` command that runs in `dir`.
pub fn quorate_in(dir: &Path) -> Command {
    isolated_command(quorate(), dir)
}

/// Runs `quorate` in `dir`, with JSON output.
pub fn run_in(dir: &Path, args: &[&str]) -> CliResult {
    let output = quorate_in(dir).args(["--output", "json"]).args(args).output();
    parse_output(&output.unwrap())
}

/// Returns a command that runs a line of Bash in `dir`, with `quorate` on its `PATH`.
pub fn bash(dir: &Path, line: &str) -> Command {
    let programs = quorate().parent().unwrap().display();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap());
    let mut command = isolated_command("bash", dir);
    command.args(["-c", line]).env("PATH", path);
    command
}

/// Sends a signal, such as `"TERM"`, to a process.
pub fn signal(pid: u32, name: &str) {
    // Use the shell's built-in `kill`, because minimal systems lack the standalone program.
    let line = format!("kill -{name} {pid}");
    let status = Command::new("sh").args(["-c", &line]).status();
    assert!(status.unwrap().success(), "{line}");
}

/// Replaces the directory `to` with a copy of `from`.
pub fn copy_dir(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    let status = Command::new("cp").arg("-r").args([from, to]).status();
    assert!(status.unwrap().success(), "{} is copied", from.display());
}

/// Returns the files below `dir` that contain `text`.
pub fn files_containing(dir: &Path, text: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    // Ignore read errors, because a compaction may remove a file at any time.
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files_containing(&path, text));
        } else if String::from_utf8_lossy(&fs::read(&path).unwrap_or_default()).contains(text) {
            found.push(path);
        }
    }
    found
}

/// A running program that reads lines and prints lines of JSON, such as `quorate shell`. Dropping it
/// closes its pipes, which ends the program.
#[derive(Debug)]
pub struct JsonRepl {
    child: Child,
    responses: BufReader<ChildStdout>,
}

impl JsonRepl {
    /// Starts the program.
    pub fn start(command: &mut Command) -> Self {
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let responses = BufReader::new(child.stdout.take().unwrap());
        Self { child, responses }
    }

    /// Returns the process id of the program.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a line.
    pub fn send_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Reads the next line of output. Panics unless it is JSON.
    pub fn read_response(&mut self) -> Value {
        let mut line = String::new();
        self.responses.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
    }

    /// Sends a line, and reads its response.
    pub fn call(&mut self, line: &str) -> Value {
        self.send_line(line);
        self.read_response()
    }

    /// Closes the program's stdin, waits for it to exit, and returns the exit code (`None` after a signal).
    pub fn wait_for_exit(mut self) -> Option<i32> {
        self.child.wait().unwrap().code()
    }

    /// Closes the program's stdout, waits for it to exit, and returns the exit code (`None` after a signal).
    pub fn close_stdout(mut self) -> Option<i32> {
        drop(self.responses);
        self.child.wait().unwrap().code()
    }
}

/// Starts a program with piped stdin, stdout and stderr.
pub fn spawn(command: &mut Command) -> Child {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

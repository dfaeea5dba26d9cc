//! A cluster of `quorate dev` in a temporary directory, and the load generator for it.

use std::{
    path::Path,
    process::{Command, Output},
    sync::atomic::{AtomicU32, Ordering},
};

use serde_json::Value;

use crate::{quorate, quorate_bench};

pub fn run(program: &Path, dir: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(program);
    let output = command.current_dir(dir).args(args).output();
    output.expect("the program runs")
}

pub fn words(text: &str) -> Vec<&str> {
    text.split(' ').collect()
}

/// A running cluster, stopped when dropped.
pub struct Cluster(pub tempfile::TempDir);

impl Cluster {
    pub fn of(nodes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // Somebody else may take one of the ports first. Then others are tried.
        for _ in 0..10 {
            // Below the range for outgoing connections.
            static TRIES: AtomicU32 = AtomicU32::new(0);
            let tries = TRIES.fetch_add(1, Ordering::Relaxed);
            let port = 11_000 + (std::process::id() % 1_000 * 7_919 + tries * 1_613) % 20_000;
            let (base, http) = (port.to_string(), (port + 500).to_string());
            let dev = format!("dev --detach --fresh --nodes {nodes}");
            let dev = format!("{dev} --base-port {base} --base-http {http}");
            let started = run(quorate(), dir.path(), &words(&dev));
            if started.status.success() {
                return Self(dir);
            }
            eprintln!("{}", String::from_utf8_lossy(&started.stderr));
        }
        panic!("no cluster could be started");
    }

    pub fn bench(&self, args: &[&str]) -> Output {
        let bench = quorate_bench();
        run(bench, self.0.path(), args)
    }

    /// Runs the load generator, which must find no errors. Returns its JSON and its text.
    pub fn figures(&self, args: &str, more: &[&str]) -> (Value, String) {
        let output = self.bench(&[&words(args)[..], more, &["--json", "-"]].concat());
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(0), "{text}");
        (serde_json::from_slice(&output.stdout).unwrap(), text)
    }

    /// Runs a command of `quorate`. Returns its exit code and its answer.
    pub fn ask(&self, command: &str) -> (i32, Value) {
        let args = [&words(command)[..], &["--output", "json"]].concat();
        let output = run(quorate(), self.0.path(), &args);
        let json = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
        (output.status.code().unwrap(), json)
    }

    /// As [`ask`](Self::ask), for a command that must succeed.
    pub fn ok(&self, command: &str) -> Value {
        let (exit, json) = self.ask(command);
        assert_eq!(exit, 0, "{command}: {json}");
        json
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        run(quorate(), self.0.path(), &["dev", "stop"]);
    }
}

//! Fuzz targets: functions that feed arbitrary bytes to Quorate and panic if an invariant is violated.
//!
//! The script `run` drives them with libFuzzer. `cargo test` only replays the initial inputs: seeds generated
//! by Quorate's own encoders, and the files in `corpus`.
//!
//! An attacker can compute checksums, so the targets fix them up to reach the code behind the validation.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    clippy::wildcard_enum_match_arm,
    reason = "anything unexpected is a finding"
)]

mod cost;
mod cursor;
mod files;
mod frames;
mod http;
mod in_memory_cluster;
mod json;
mod record;
mod redis;
mod seed_requests;
mod size_amplification;

use std::fs;

use data_encoding::HEXLOWER;
use quorate_harness::workspace;

/// A fuzz target for one kind of untrusted input.
pub struct FuzzTarget {
    /// Selects the target in the script `run`, and names its file in `corpus`.
    pub name: &'static str,
    /// Runs one input. Returns `None` if it is rejected as malformed.
    pub run: fn(&[u8]) -> Option<()>,
    /// Makes well-formed inputs.
    seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub static TARGETS: [FuzzTarget; 13] = [
    FuzzTarget::new("frames", frames::fuzz_stream, frames::stream_seeds),
    FuzzTarget::new("client", frames::fuzz_client, frames::client_seeds),
    FuzzTarget::new("peer", frames::fuzz_peer, frames::peer_seeds),
    FuzzTarget::new("cursor", cursor::run, cursor::seeds),
    FuzzTarget::new("record", record::run, record::seeds),
    FuzzTarget::new("json", json::run, json::seeds),
    FuzzTarget::new("http", http::run, Vec::new),
    FuzzTarget::new("resp", redis::resp, redis::resp_seeds),
    FuzzTarget::new("lua", redis::lua, Vec::new),
    FuzzTarget::new("rdb", redis::rdb, redis::rdb_seeds),
    FuzzTarget::new("files", files::run, files::seeds),
    FuzzTarget::new("sizes", size_amplification::run, size_amplification::seeds),
    FuzzTarget::new("cost", cost::run, cost::seeds),
];

impl FuzzTarget {
    const fn new(
        name: &'static str,
        run: fn(&[u8]) -> Option<()>,
        seeds: fn() -> Vec<Vec<u8>>,
    ) -> Self {
        Self { name, run, seeds }
    }

    /// Returns the fuzzer's initial inputs: the generated seeds and the corpus.
    pub fn inputs(&self) -> Vec<Vec<u8>> {
        [(self.seeds)(), self.corpus()].concat()
    }

    /// Reads the target's file, if it has one. Each line is an input, or a comment that begins with `# `.
    fn corpus(&self) -> Vec<Vec<u8>> {
        let path = workspace().join(format!("tests/fuzz/corpus/{}.txt", self.name));
        if !path.exists() {
            return Vec::new();
        }
        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().filter(|line| !line.starts_with("# "));
        lines.map(parse_line).collect()
    }
}

/// Decodes a corpus line: either `hex:` followed by hex digits, or text with escaped newlines.
fn parse_line(line: &str) -> Vec<u8> {
    match line.strip_prefix("hex:") {
        Some(digits) => HEXLOWER.decode(digits.as_bytes()).unwrap(),
        None => line.replace("\\n", "\n").into_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// The stack of a main thread, on which libFuzzer runs a target.
    const STACK_BYTES: usize = 8 << 20;

    /// Runs the initial inputs. Fails if too many are rejected, which indicates that a format has changed.
    fn replay(target: &FuzzTarget) {
        let is_accepted = |input: &&Vec<u8>| (target.run)(input).is_some();
        let seeds = (target.seeds)();
        for seed in &seeds {
            assert!(is_accepted(&seed), "a seed is rejected: {}", seed.escape_ascii());
        }
        let corpus = target.corpus();
        let accepted = seeds.len() + corpus.iter().filter(is_accepted).count();
        assert!(accepted > corpus.len() / 2, "only {accepted} inputs are accepted");
    }

    #[test]
    fn fuzz_targets_pass_on_seeds_and_corpus() {
        thread::scope(|scope| {
            for target in &TARGETS {
                let thread =
                    thread::Builder::new().name(target.name.to_owned()).stack_size(STACK_BYTES);
                thread.spawn_scoped(scope, || replay(target)).unwrap();
            }
        });
    }
}

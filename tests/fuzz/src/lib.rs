//! Fuzz targets: functions that give any bytes to the product, and panic if it panics or breaks a law.
//!
//! The script `run` searches for such bytes with libFuzzer. `cargo test` replays the inputs with which a
//! search begins: seeds that the product's own encoders make, and the files in `corpus`.
//!
//! Anybody can compute a checksum. So the targets repair checksums, and reach the code behind them.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    clippy::wildcard_enum_match_arm,
    reason = "anything unexpected is a finding"
)]

mod cluster;
mod cursor;
mod frames;
mod http;
mod json;
mod manifest;
mod record;
mod redis;
mod requests;
mod sizes;

use std::fs;

use data_encoding::HEXLOWER;
use quorate_harness::workspace;

/// One kind of untrusted input.
pub struct FuzzTarget {
    /// The name for the script `run`, and of the file in `corpus`.
    pub name: &'static str,
    /// Tries an input. Returns `None` if the product refuses it as malformed.
    pub run: fn(&[u8]) -> Option<()>,
    /// Makes well-formed inputs.
    seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub static TARGETS: [FuzzTarget; 12] = [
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
    FuzzTarget::new("manifest", manifest::run, Vec::new),
    FuzzTarget::new("sizes", sizes::run, sizes::seeds),
];

impl FuzzTarget {
    const fn new(
        name: &'static str,
        run: fn(&[u8]) -> Option<()>,
        seeds: fn() -> Vec<Vec<u8>>,
    ) -> Self {
        Self { name, run, seeds }
    }

    /// Returns the inputs with which a search begins.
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

/// Reads `hex:` and digits, or else text in which `\n` is a line break.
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

    /// Also notices a format that has changed, so that the target would get no further than its first check.
    fn replay(target: &FuzzTarget) {
        let is_accepted = |input: &&Vec<u8>| (target.run)(input).is_some();
        let seeds = (target.seeds)();
        for seed in &seeds {
            assert!(
                is_accepted(&seed),
                "a seed is refused: {}",
                seed.escape_ascii()
            );
        }
        let corpus = target.corpus();
        let accepted = seeds.len() + corpus.iter().filter(is_accepted).count();
        assert!(
            accepted > corpus.len() / 2,
            "only {accepted} inputs are accepted"
        );
    }

    #[test]
    fn fuzz_targets_pass_on_seeds_and_corpus() {
        thread::scope(|scope| {
            for target in &TARGETS {
                let thread = thread::Builder::new()
                    .name(target.name.to_owned())
                    .stack_size(STACK_BYTES);
                thread.spawn_scoped(scope, || replay(target)).unwrap();
            }
        });
    }
}

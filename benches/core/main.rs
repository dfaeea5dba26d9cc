//! Counts the instructions that three nodes execute for a put and for a get, and fails if a count is more
//! than 5 % above the one in `instructions.txt`. With `--record`, it updates that file instead.
//!
//! The program runs itself under Callgrind, and leaves `callgrind.put` and `callgrind.get` beside its
//! executable.
#![expect(clippy::print_stdout, reason = "the counts are the program's output")]

#[path = "../in_memory_cluster.rs"]
mod in_memory_cluster;

use std::{
    env,
    fmt::Write as _,
    fs,
    process::{Command, ExitCode},
};

use in_memory_cluster::{Cluster, ROUND_REQUESTS};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const RECORDED_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions.txt");
const ROUNDS: usize = 100;
/// In the order in which `run_workload` counts them.
const REQUESTS: [&str; 2] = ["put", "get"];

/// Callgrind finds this function by its name, and begins a new profile at each call.
#[inline(never)]
fn counted_rounds(cluster: &mut Cluster, round: fn(&mut Cluster)) {
    (0..ROUNDS).for_each(|_| round(cluster));
}

fn run_workload() {
    let mut cluster = Cluster::populated();
    // Fill the caches with the frequent keys.
    for _ in 0..ROUNDS / 2 {
        cluster.put_round();
        cluster.get_round();
    }
    counted_rounds(&mut cluster, Cluster::put_round);
    counted_rounds(&mut cluster, Cluster::get_round);
}

/// Returns the instructions per request, for each of [`REQUESTS`].
fn count_instructions() -> [usize; 2] {
    let program = env::current_exe().expect("the program has a path");
    let profile = program.with_extension("callgrind");
    let status = Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind", "--toggle-collect=*::handle_batch"])
        .arg("--dump-before=*::counted_rounds")
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .args([program.as_os_str(), "--workload".as_ref()])
        .status()
        .expect("valgrind is installed");
    assert!(status.success(), "the workload has failed");
    // Callgrind numbers all its profiles but the last. The first is that of the preparation.
    [("put", ".2"), ("get", "")].map(|(request, suffix)| {
        let named = program.with_file_name(format!("callgrind.{request}"));
        fs::rename(format!("{}{suffix}", profile.display()), &named).expect("there is a profile");
        let text = fs::read_to_string(named);
        let total = number_after("totals:", &text.expect("a profile is text"));
        let total = total.filter(|total| *total > 0).expect("Callgrind has found `handle_batch`");
        total / (ROUNDS * ROUND_REQUESTS)
    })
}

/// Returns the number on the line of `text` that begins with `label`.
fn number_after(label: &str, text: &str) -> Option<usize> {
    text.lines().find_map(|line| line.strip_prefix(label)?.trim().parse().ok())
}

fn check(counts: [usize; 2], recorded: &str) -> ExitCode {
    let mut outcome = ExitCode::SUCCESS;
    for (request, count) in REQUESTS.into_iter().zip(counts) {
        let label = format!("{} {request}", env::consts::ARCH);
        let Some(before) = number_after(&label, recorded) else {
            println!("{label}: {count} instructions; no count is recorded for this architecture");
            continue;
        };
        println!("{label}: {count} instructions; {before} are recorded");
        if count * 100 > before * 105 {
            println!("  That is over 5 % more. benches/README.md explains what to do.");
            outcome = ExitCode::FAILURE;
        }
    }
    outcome
}

/// Replaces the counts of this machine's architecture.
fn record(counts: [usize; 2], recorded: &str) {
    let others = recorded.split_inclusive('\n').filter(|line| !line.starts_with(env::consts::ARCH));
    let mut text: String = others.collect();
    for (request, count) in REQUESTS.into_iter().zip(counts) {
        writeln!(text, "{} {request} {count}", env::consts::ARCH).expect("a string can grow");
    }
    print!("{text}");
    fs::write(RECORDED_PATH, text).expect("the repository is writable");
}

fn main() -> ExitCode {
    let recorded = || fs::read_to_string(RECORDED_PATH).expect("the repository has the counts");
    match env::args().nth(1).as_deref() {
        Some("--workload") => run_workload(),
        Some("--record") if !cfg!(debug_assertions) => record(count_instructions(), &recorded()),
        None if !cfg!(debug_assertions) => return check(count_instructions(), &recorded()),
        _ => {
            eprintln!("usage: cargo run --release -p quorate-core-instructions [-- --record]");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

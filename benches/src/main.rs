//! `quorate-bench`: a load generator that measures a cluster's throughput and latency.
//!
//! The load is either a closed loop, in which each client has one operation in progress, or an open
//! loop with a fixed arrival rate (Schroeder et al., "Open Versus Closed", 2006). The generator records
//! acknowledged writes, and `--verify` checks them after the run. It can also measure other stores,
//! which `quorate-bench peers` starts for a comparison.

mod acked_write_checker;
mod compare_runs;
mod driver;
mod errors;
mod fault;
mod html;
mod http_connections;
mod key_distribution;
mod key_value_generator;
mod line_plot;
mod load_threads;
mod merge_runs;
mod message_and_sync_counts;
mod options;
mod progress;
mod quorum_staleness;
mod rate_search;
mod report;
mod request_pacer;
mod runner;
mod saved_records;
mod stats;
mod store_comparison;
mod system_stats;
mod terminal;
mod units;
mod worker;

use std::{pin::pin, process::ExitCode, time::Duration};

use clap::Parser as _;
use either as _; // see the manifest
use quorate_wire::ErrorBody;

use errors::internal_error;
use options::{BenchCli, BenchCommand, RunOptions};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let verb = BenchCli::parse().verb;
    if cfg!(debug_assertions) && !matches!(verb, BenchCommand::Compare(_) | BenchCommand::Merge(_))
    {
        terminal::warn_unoptimised("the load generator");
    }
    let outcome = match verb {
        BenchCommand::Run(options) => block_on(run(*options)),
        BenchCommand::Merge(options) => merge_runs::run(&options),
        BenchCommand::Compare(options) => compare_runs::run(&options).map(|()| true),
        BenchCommand::Connections(options) => block_on(http_connections::run(&options)),
        BenchCommand::Peers(options) => block_on(store_comparison::run(&options)),
        BenchCommand::Quorums(options) => block_on(quorum_staleness::run(&options)),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(body) => {
            terminal::print_error(&body);
            ExitCode::from(body.code.exit_code())
        }
    }
}

/// Measures `--target` and then each store of `--also`, and publishes the report. Returns false if it shows a
/// failure. An error or a signal while one of the other stores is measured does not cost the earlier results.
async fn run(options: RunOptions) -> Result<bool, ErrorBody> {
    let options = options.validated()?;
    let mut interrupted = pin!(terminal::shutdown_signal().map_err(internal_error)?);
    // Dropping the run reverts its faults, so that Ctrl-C does not leave the cluster broken.
    let mut report = tokio::select! {
        biased;
        () = &mut interrupted => Err(internal_error("interrupted; no results were written")),
        report = Box::pin(runner::run(&options)) => report,
    }?;
    for target in &options.also {
        let other = RunOptions { target: target.clone(), fault: None, ..options.clone() };
        let name = target.name_with_addresses();
        tokio::select! {
            biased;
            () = &mut interrupted => {
                report.add_other_store(&name, Err(internal_error("interrupted")));
                break;
            }
            results = Box::pin(runner::run(&other)) => report.add_other_store(&name, results),
        }
    }
    report.publish(&options.outputs).map_err(internal_error)?;
    Ok(report.is_success())
}

/// Runs a future on this thread.
fn block_on<T>(work: impl Future<Output = Result<T, ErrorBody>>) -> Result<T, ErrorBody> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(internal_error)?;
    let outcome = runtime.block_on(work);
    // Give background tasks a moment to close their connections.
    runtime.shutdown_timeout(Duration::from_millis(100));
    outcome
}

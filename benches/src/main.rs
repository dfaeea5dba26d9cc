//! `quorate-bench`: puts load on a cluster, and measures its speed.
//!
//! The load is a closed loop (each client has one operation in progress) or an open loop at a given
//! rate. All acknowledged writes are remembered, and `--verify` checks them at the end. With
//! optional features, the same generator measures other stores.

mod compare;
mod driver;
mod echo;
mod fault;
mod html;
mod keys;
mod ledger;
mod live;
mod load;
mod machine;
mod options;
mod pace;
mod report;
mod tally;
mod terminal;
mod traffic;
mod value;
mod worker;

use std::{process::ExitCode, time::Duration};

use clap::Parser as _;
use quorate_wire::{ErrorBody, ErrorCode};

use options::{Cli, Run, Verb};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let outcome = match Cli::parse().verb {
        Verb::Run(options) => run(*options),
        Verb::Echo(options) => echo::run(&options).map(|()| true),
        Verb::Compare(options) => compare::run(&options).map(|()| true),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(body) => {
            terminal::complain(&body);
            ExitCode::from(body.code.exit_code())
        }
    }
}

/// Runs the load. Returns true if no errors were found in the data.
fn run(options: Run) -> Result<bool, ErrorBody> {
    let internal = |error: std::io::Error| ErrorBody::new(ErrorCode::Internal, error.to_string());
    let options = options.checked()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(internal)?;
    let report = runtime.block_on(load::run(&options))?;
    // Connections are closed in the background, for which this time is enough.
    runtime.shutdown_timeout(Duration::from_millis(100));
    report.publish().map_err(internal)?;
    Ok(report.is_clean())
}

//! `quorate-bench peers`: compares each Quorate interface with its closest alternative, etcd or Valkey.
//!
//! The speed of a machine drifts, so the comparison has several rounds. A round starts each
//! contender on empty directories, measures each workload, and stops it. Only one contender runs
//! at a time. Every second round goes backwards, so that a steady drift favours no contender.

mod cluster;
mod compared_stores;
mod failover;
mod offered_load;
mod results_table;

use std::time::{Duration, Instant};

use clap::ValueEnum as _;
use indicatif::HumanDuration;
use quorate_wire::{ErrorBody, ErrorCode};
use serde_json::Value;

use self::{
    cluster::LocalCluster,
    compared_stores::Contender,
    results_table::{ResultsTable, RoundResult},
};
use crate::{
    errors::internal_error,
    html,
    options::{OpMix, PeersOptions, RunOptions, StoreProduct},
    report::{self, RunReport},
    runner, system_stats,
    terminal::{print_note, shutdown_signal},
    units,
};

/// The number of rounds from which a median ignores one outlier.
const ROUNDS_MIN: u32 = 3;

/// Runs the comparison, and prints its table. Returns false if a value was duplicated or resurrected.
pub(crate) async fn run(options: &PeersOptions) -> Result<bool, ErrorBody> {
    let interrupted = shutdown_signal().map_err(internal_error)?;
    // Check the signal first: Ctrl-C also kills etcd and Valkey, which must not be reported as a failure.
    // Dropping the comparison's future stops the running cluster.
    tokio::select! {
        biased;
        () = interrupted => {}
        is_clean = Box::pin(compare(options)) => return is_clean,
    }
    Err(internal_error("interrupted; the servers are stopped, and their data is deleted"))
}

async fn compare(options: &PeersOptions) -> Result<bool, ErrorBody> {
    if options.failover {
        return Box::pin(failover::compare(options)).await;
    }
    let workloads: &[OpMix] =
        if options.quick { &[OpMix::Put, OpMix::Get] } else { &[OpMix::A, OpMix::B, OpMix::C] };
    let first = options.run_options(workloads[0])?;
    let mut curves = Vec::new();
    let mut contenders = Contender::ALL.to_vec();
    contenders.retain(|contender| !options.without.contains(&contender.product()));
    let settings = describe_setup(options, describe_load(options), StoreProduct::value_variants())?;
    let mut results = ResultsTable::default();
    let began = Instant::now();
    let mut done = 0;
    let turns = contenders.len() * options.rounds as usize;
    for round in 1..=options.rounds {
        for &contender in &contenders {
            let left = time_left(began, done, turns);
            print_note(&format!(
                "round {round} of {}{left}: {}",
                options.rounds,
                contender.label()
            ));
            let cluster = LocalCluster::start(contender, options, first.bucket()).await?;
            if options.records >= runner::BULK_RECORDS_MIN {
                // Load in a separate run, so that no measurement inherits the loaders' connections.
                let load = RunOptions {
                    warm_up: Duration::ZERO,
                    duration: Duration::from_secs(1),
                    ..first.clone()
                };
                measure(&cluster, load).await?;
                print_note("waiting for the compactions that loading has caused");
                cluster.wait_until_idle().await;
            }
            let mut rates = Vec::new();
            for &workload in workloads {
                let report = measure(&cluster, options.run_options(workload)?).await?;
                rates.push(report.rate());
                results.add(workload, contender, RoundResult::of(&report));
            }
            if options.report.is_some() && round == options.rounds {
                curves.push((
                    contender,
                    offered_load::measure_curve(&cluster, &first, rates[0]).await?,
                ));
            }
            done += 1;
        }
        contenders.reverse();
    }
    let mut text = format!("{}\n{settings}{}", results.markdown(), results.bottleneck_notes());
    let page = options.report.as_deref().map(|path| {
        text += &offered_load::markdown(&curves);
        let plots = offered_load::plots(&curves, first.workload);
        (path, html::plot_page("Quorate · comparison", &plots, &text))
    });
    report::publish(text, &Value::Null, None, page).map_err(internal_error)?;
    let mut points = curves.iter().flat_map(|(_, points)| points);
    Ok(results.has_no_anomalies() && points.all(|point| point.has_no_anomalies))
}

/// Runs one measurement against a cluster.
async fn measure(cluster: &LocalCluster, run: RunOptions) -> Result<RunReport, ErrorBody> {
    let mut run =
        RunOptions { dir: Some(cluster.dir().to_owned()), target: cluster.target().clone(), ..run };
    loop {
        let report = Box::pin(runner::run(&run)).await;
        // Check for a dead server first: it would explain any error, and invalidates the results.
        cluster.check_alive()?;
        let report = report?;
        // A rate of zero cannot be compared with another.
        if report.total.ops_in_time() > 0 || report.total.ops() == 0 {
            return Ok(report);
        }
        print_note("no operation finished before the end, so measuring again for twice as long");
        run.duration *= 2;
    }
}

/// Estimates the remaining time from the `done` of `turns` measurements that have finished.
#[expect(clippy::cast_precision_loss, reason = "only for display")]
fn time_left(began: Instant, done: usize, turns: usize) -> String {
    if done == 0 {
        return String::new();
    }
    let left: Duration = began.elapsed().mul_f64((turns - done) as f64 / done as f64);
    format!(", {} left", HumanDuration(left))
}

fn describe_load(options: &PeersOptions) -> String {
    format!(
        "{} clients; {} records of {}, Zipfian. Medians of {} × {}, each after a warm-up of {}. In brackets: \
         the lowest and the highest round. Values compress about twofold. Each record has one writer, so a \
         put needs no read. Write amplification is omitted if other programs wrote to disk too.",
        options.clients,
        units::count(options.records as u64),
        options.value_bytes,
        options.rounds,
        units::duration(options.duration),
        units::duration(options.warm_up),
    )
}

/// Describes the load, the stores and the machine as a Markdown list. Fails if a store cannot be measured.
fn describe_setup(
    options: &PeersOptions,
    load: String,
    products: &[StoreProduct],
) -> Result<String, ErrorBody> {
    let mut lines = vec![load];
    for &product in products {
        if !options.without.contains(&product) {
            lines.push(cluster::describe(product, options)?);
        }
    }
    if lines.len() == 1 {
        return Err(ErrorBody::new(
            ErrorCode::InvalidArgument,
            "--without leaves no store to measure",
        ));
    }
    let sync = system_stats::fdatasync_p50(&options.dir).map_err(|error| {
        let message = format!("--dir {}: {error}", options.dir.display());
        ErrorBody::new(ErrorCode::InvalidArgument, message)
    })?;
    let machine = system_stats::environment();
    lines.push(format!(
        "Servers and clients on one machine: {} cores of {}, Linux {}, `fdatasync` in {}, load average {} \
         before the start.",
        machine["cores"],
        machine["cpu"].as_str().unwrap_or("an unknown CPU"),
        machine["kernel"].as_str().unwrap_or_default(),
        units::time(sync.as_secs_f64() * 1e6),
        machine["load_before"],
    ));
    if options.rounds < ROUNDS_MIN {
        lines.push(format!(
            "**With fewer than {ROUNDS_MIN} rounds, a difference may be mere noise.**"
        ));
    }
    if cfg!(debug_assertions) {
        lines.push(
            "**The load generator is a debug build, so these figures mean little.**".to_owned(),
        );
    }
    Ok(format!("- {}\n", lines.join("\n- ")))
}

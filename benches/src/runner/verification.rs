//! Reads all records after the load, to find the acknowledged writes that were lost.

use std::{sync::Arc, time::Instant};

use quorate_wire::ErrorBody;
use tokio::time::sleep;

use crate::{
    acked_write_checker::ReadCheck,
    driver::Driver,
    errors::internal_error,
    terminal::print_note,
    worker::{LoadClient, RETRY_PAUSE, RunState, spawn_clients},
};

/// The number of lost records whose keys are printed.
const PRINTED_KEYS_MAX: usize = 10;

/// Counts the records that have lost an acknowledged write. The write may still be in an undelivered hint, so
/// if it appears within `lost_after`, it counts as a stale read instead.
pub(super) async fn count_lost_writes<D: Driver>(
    shared: &Arc<RunState<D>>,
) -> Result<u64, ErrorBody> {
    let wait = shared.options.lost_after;
    print_note(&format!("verifying all records; a missing write has {wait:?} to appear"));
    let mut reading = spawn_clients(shared.new_clients(shared.options.clients), find_lost_records);
    let mut lost = Vec::new();
    while let Some(records) = reading.join_next().await {
        lost.extend(records.map_err(internal_error)??);
    }
    lost.sort_unstable();
    for record in lost.iter().take(PRINTED_KEYS_MAX) {
        print_note(&format!("lost: {}", shared.key_names.key(*record)));
    }
    Ok(lost.len() as u64)
}

/// Verifies one client's share of the records.
async fn find_lost_records<D: Driver>(client: LoadClient<D>) -> Result<Vec<usize>, ErrorBody> {
    let shared = &client.shared;
    let mut missing = Vec::new();
    for record in (client.number..shared.record_count()).step_by(shared.options.clients) {
        if client.read_with_retries(record).await?.0.stale {
            missing.push(record);
        }
    }
    let deadline = Instant::now() + shared.options.lost_after;
    while !missing.is_empty() && Instant::now() < deadline {
        sleep(RETRY_PAUSE).await;
        for record in std::mem::take(&mut missing) {
            if client.read_with_retries(record).await?.0.stale {
                missing.push(record);
            } else {
                client.record_anomalies(ReadCheck { stale: true, ..ReadCheck::default() });
            }
        }
    }
    Ok(missing)
}

/// Returns the number of lost increments. A total that is too high is recorded as a duplicate.
pub(super) async fn verify_counters<D: Driver>(
    shared: &Arc<RunState<D>>,
    before: u64,
) -> Result<u64, ErrorBody> {
    let [least, most] = shared.ledger.increment_bounds();
    // Like a write, an increment may still be in a hint.
    let deadline = Instant::now() + shared.options.lost_after;
    let added = loop {
        let added = sum_of_counters(shared).await?.saturating_sub(before);
        if least <= added || deadline <= Instant::now() {
            break added;
        }
        sleep(RETRY_PAUSE).await;
    };
    print_note(&format!(
        "the counters have grown by {added}; {least} increments were acknowledged, and {} had an \
         unknown outcome",
        most - least
    ));
    shared.threads[0].with_stats(|stats| stats.duplicated += u64::from(most < added));
    Ok(least.saturating_sub(added))
}

pub(super) async fn sum_of_counters<D: Driver>(
    shared: &Arc<RunState<D>>,
) -> Result<u64, ErrorBody> {
    let client = shared.new_clients(1).remove(0);
    let mut sum = 0;
    for record in 0..shared.options.records {
        for value in client.read_with_retries(record).await?.1.values {
            sum += String::from_utf8_lossy(&value).parse::<u64>().map_err(internal_error)?;
        }
    }
    Ok(sum)
}

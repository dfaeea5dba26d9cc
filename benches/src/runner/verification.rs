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

/// Adds the records that have lost an acknowledged write to `lost`. The write may still be in an undelivered
/// hint, so if it appears within `lost_after`, it counts as a stale read instead.
///
/// Fails if a record cannot be read. `lost` then still has what the other clients have found.
pub(super) async fn find_lost_writes<D: Driver>(
    shared: &Arc<RunState<D>>,
    lost: &mut Vec<usize>,
) -> Result<(), ErrorBody> {
    let wait = shared.options.lost_after;
    print_note(&format!("verifying all records; a missing write has {wait:?} to appear"));
    let mut reading = spawn_clients(shared.new_clients(shared.options.clients), find_lost_records);
    let mut outcome = Ok(());
    while let Some(records) = reading.join_next().await {
        match records.map_err(internal_error)? {
            Ok(records) => lost.extend(records),
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

/// Prints the first keys of the lost records, and returns the number of all.
pub(super) fn report_lost<D: Driver>(shared: &RunState<D>, mut lost: Vec<usize>) -> u64 {
    lost.sort_unstable();
    for record in lost.iter().take(PRINTED_KEYS_MAX) {
        print_note(&format!("lost: {}", shared.key_names.key(*record)));
    }
    lost.len() as u64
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

/// Adds the counters that have lost an acknowledged increment since they had the values `before` to `lost`.
/// One that has grown too much is recorded as a duplicate.
///
/// Each counter has its own bounds. In a sum, an increment with an unknown outcome could hide a lost one.
pub(super) async fn verify_counters<D: Driver>(
    shared: &Arc<RunState<D>>,
    before: &[u64],
    lost: &mut Vec<usize>,
) -> Result<(), ErrorBody> {
    // Like a write, an increment may still be in a hint.
    let deadline = Instant::now() + shared.options.lost_after;
    loop {
        let (mut missing, mut duplicated) = (Vec::new(), 0);
        for (record, value) in read_counters(shared).await?.into_iter().enumerate() {
            let [least, most] = shared.ledger.increment_bounds(record);
            if value < before[record] + least {
                missing.push(record);
            }
            duplicated += u64::from(before[record] + most < value);
        }
        if missing.is_empty() || deadline <= Instant::now() {
            shared.threads[0].with_stats(|stats| stats.duplicated += duplicated);
            lost.append(&mut missing);
            return Ok(());
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns the value of each counter, in the order of the records.
pub(super) async fn read_counters<D: Driver>(
    shared: &Arc<RunState<D>>,
) -> Result<Vec<u64>, ErrorBody> {
    let client = shared.new_clients(1).remove(0);
    let mut counters = vec![0; shared.options.records];
    for (record, counter) in counters.iter_mut().enumerate() {
        for value in client.read_with_retries(record).await?.1.values {
            *counter += String::from_utf8_lossy(&value).parse::<u64>().map_err(internal_error)?;
        }
    }
    Ok(counters)
}

//! Creates the records before the measurement, and saves their contexts for the next run.

use std::{path::Path, sync::Arc, time::Instant};

use indicatif::ProgressBar;
use quorate_wire::ErrorBody;
use tokio::time::sleep;

use crate::{
    driver::Driver,
    errors::{internal_error, is_invalid_request},
    progress::progress_bar,
    saved_records::{self, OwnRecord},
    terminal::print_note,
    worker::{ATTEMPTS_MAX, LoadClient, RETRY_PAUSE, RunState, spawn_clients},
};

/// From this many records on, a run loads in bulk, and saves the records' contexts for the next run.
pub(crate) const BULK_RECORDS_MIN: usize = 100_000;
/// The limits on the writes in progress while loading in bulk. The servers commit them in batches.
const BULK_WRITES_MAX: usize = 256;
const BULK_BYTES_MAX: usize = 1 << 20;
/// The number of records that are read to find out whether the store is empty, or unchanged.
const SAMPLED_RECORDS: usize = 200;

/// Returns all records in order, with their contexts. Reuses those of the previous run if a sample of the
/// store matches them, and loads them otherwise.
pub(super) async fn prepare_records<D: Driver>(
    shared: &Arc<RunState<D>>,
    saved_path: &Path,
) -> Result<Vec<OwnRecord<D::Context>>, ErrorBody> {
    let run = &shared.options;
    let saved = saved_records::take::<D::Context>(saved_path).unwrap_or_default();
    if run.records < BULK_RECORDS_MIN || run.verify {
        return populate_records(shared, run.clients, false).await;
    }
    let mut is_empty = true;
    let mut is_unchanged = saved.len() == run.records;
    let client = shared.new_clients(1).remove(0);
    for record in (0..run.records).step_by(run.records / SAMPLED_RECORDS) {
        let stored = read_stored(&client, record).await?;
        is_empty &= stored.sequence == 0;
        is_unchanged &= stored.is_reusable
            && saved.get(record).is_some_and(|own| own.sequence == stored.sequence);
    }
    if !is_unchanged {
        let loaders = (BULK_BYTES_MAX / run.value_bytes.max).clamp(1, BULK_WRITES_MAX);
        return populate_records(shared, loaders.max(run.clients), is_empty).await;
    }
    for own in &saved {
        shared.ledger.acknowledge(own.record, own.sequence);
    }
    Ok(saved)
}

/// Saves the clients' records, if there are enough of them to be worth it.
pub(super) fn save_records<D: Driver>(
    shared: &RunState<D>,
    clients: Vec<LoadClient<D>>,
    saved_path: &Path,
) {
    let mut records: Vec<_> = clients.into_iter().flat_map(|client| client.owned).collect();
    if records.len() < BULK_RECORDS_MIN {
        return;
    }
    records.sort_unstable_by_key(|own| own.record);
    for own in &mut records {
        own.sequence = shared.ledger.acknowledged(own.record);
    }
    if let Err(error) = saved_records::save(saved_path, &records) {
        print_note(&format!(
            "cannot write {}: {error}; the next run will read every record first",
            saved_path.display()
        ));
    }
}

/// Creates the missing records, `loaders` at a time. Returns all records in order.
async fn populate_records<D: Driver>(
    shared: &Arc<RunState<D>>,
    loaders: usize,
    is_empty: bool,
) -> Result<Vec<OwnRecord<D::Context>>, ErrorBody> {
    let count = shared.options.records;
    let template = "loading {bar:40} {human_pos}/{human_len} records, {eta} left";
    let bar = progress_bar(count as u64, template);
    let mut populating = spawn_clients(shared.new_clients(loaders), |client| {
        populate_own_records(client, loaders, is_empty, bar.clone())
    });
    let mut records: Vec<OwnRecord<D::Context>> = Vec::with_capacity(count);
    while let Some(client) = populating.join_next().await {
        records.extend(client.map_err(internal_error)??.owned);
    }
    records.sort_unstable_by_key(|own| own.record);
    Ok(records)
}

/// Reads one loader's share of the records, unless the store is empty, and writes those that are missing or
/// have another size.
async fn populate_own_records<D: Driver>(
    mut client: LoadClient<D>,
    loaders: usize,
    is_empty: bool,
    bar: ProgressBar,
) -> Result<LoadClient<D>, ErrorBody> {
    for record in (client.number..client.shared.options.records).step_by(loaders) {
        let StoredRecord { sequence, context, is_reusable } = if is_empty {
            StoredRecord { sequence: 0, context: None, is_reusable: false }
        } else {
            read_stored(&client, record).await?
        };
        client.shared.ledger.acknowledge(record, sequence);
        client.owned.push(OwnRecord { record, context, sequence });
        let mut tries = 0;
        while !is_reusable
            && let Err(body) = client.write(client.owned.len() - 1, Instant::now()).await
        {
            tries += 1;
            if tries == ATTEMPTS_MAX || is_invalid_request(&body) {
                return Err(body);
            }
            sleep(RETRY_PAUSE).await;
        }
        bar.inc(1);
    }
    Ok(client)
}

/// What the store holds for a record.
struct StoredRecord<C> {
    /// The sequence number of the newest value, or 0 if there is none.
    sequence: u64,
    context: Option<C>,
    /// True if the record exists, and has the size that this run is meant to measure.
    is_reusable: bool,
}

async fn read_stored<D: Driver>(
    client: &LoadClient<D>,
    record: usize,
) -> Result<StoredRecord<D::Context>, ErrorBody> {
    let (check, read) = client.read_with_retries(record).await?;
    let sizes = client.shared.options.value_bytes;
    Ok(StoredRecord {
        sequence: check.newest,
        is_reusable: check.newest > 0
            && read.values.iter().all(|value| (sizes.min..=sizes.max).contains(&value.len())),
        context: read.context,
    })
}

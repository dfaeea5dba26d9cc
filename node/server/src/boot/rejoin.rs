//! Returns a node that has founded a second cluster to the original one.
//!
//! The running node writes a member's address to a file in its data directory, and stops. At its next start,
//! it asks that member for the ring, quarantines all its records, and deletes the rest of its state. It is
//! then rebuilt like a node that has lost its disk. The file is deleted last, so a crash repeats these steps.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use bytes::Bytes;
use quorate_core::{
    model::key::successor,
    storage::{
        Bounds, Table, Write,
        quarantine::{self, QUARANTINE_PREFIX},
    },
};
use quorate_store::{DiskEngine, Engine as _, Persist};
use quorate_wire::QuarantineReason;

use super::bootstrap::adopt_welcome;
use crate::{
    config::{NodeConfig, error::ServeError, files::write_durably},
    dev::cut::Cut,
    host::process::Eviction,
    quic::join::Joiner,
};

const CONFIRMED_FILE: &str = "rejoin";
/// Keeps the node from starting, until an operator renames or deletes it.
const UNCONFIRMED_FILE: &str = "rejoin.unconfirmed";
const BATCH_ITEMS: usize = 1_024;
const BATCH_BYTES: usize = 4 << 20;

/// Stores what the next start must know of an eviction, and returns the error with which this process ends.
pub(super) fn record_eviction(dir: &Path, eviction: Eviction) -> ServeError {
    let (address, is_trusted) = match eviction {
        Eviction::Duplicate(reason) => return ServeError::Duplicate(reason),
        Eviction::SecondCluster {
            address,
            is_trusted,
        } => (address, is_trusted),
    };
    let file = dir.join(if is_trusted {
        CONFIRMED_FILE
    } else {
        UNCONFIRMED_FILE
    });
    match write_durably(&file, address.as_bytes(), 0o600) {
        Ok(()) if is_trusted => ServeError::MustRejoin,
        Ok(()) => ServeError::SecondCluster { address, file },
        Err(error) => ServeError::io(&file, error),
    }
}

/// Rejoins the original cluster, if an earlier process has asked for that. Changes nothing unless a member of
/// that cluster responds.
pub(super) fn rejoin_if_due(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    joiner: &Joiner,
    now_ms: u64,
) -> Result<(), ServeError> {
    let file = config.data_dir.join(UNCONFIRMED_FILE);
    if let Some(address) = read_address(&file)? {
        return Err(ServeError::SecondCluster { address, file });
    }
    let file = config.data_dir.join(CONFIRMED_FILE);
    let Some(address) = read_address(&file)? else {
        return Ok(());
    };
    tracing::warn!(address, file = %file.display(), "this node had founded a second cluster, and rejoins \
         the original one through the member in this file; `quorate salvage` will list its writes");
    let joiner = Joiner {
        credentials: joiner.credentials.clone(),
        me: joiner.me.clone(),
        seed_addresses: vec![address],
        cut: Cut::from_config(config),
    };
    let welcome = joiner.join_via_any_member(true)?;
    // `Objects` comes before `Pieces`, which holds parts of its records.
    for table in Table::ALL {
        clear(&config.data_dir, engine, table, now_ms)?;
    }
    adopt_welcome(config, engine, welcome)?;
    fs::remove_file(&file)
        .and_then(|()| File::open(&config.data_dir)?.sync_all())
        .map_err(|error| ServeError::io(&file, error))
}

fn read_address(file: &Path) -> Result<Option<String>, ServeError> {
    match fs::read_to_string(file) {
        Ok(address) => Ok(Some(address.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ServeError::io(file, error)),
    }
}

/// Moves the records of a table into the quarantine, and deletes its other rows.
fn clear(dir: &Path, engine: &mut DiskEngine, table: Table, now_ms: u64) -> Result<(), ServeError> {
    let mut bounds = Bounds::new(successor(&[]), Bytes::new(), BATCH_ITEMS, BATCH_BYTES);
    loop {
        let page = engine.scan(table, &bounds);
        let page = page.map_err(|error| ServeError::store(dir, &error))?;
        let mut writes = Vec::new();
        for (key, value) in page.items {
            bounds.start = successor(&key);
            if table.holds_records() {
                let why = QuarantineReason::Early;
                writes.extend(quarantine::move_record(why, now_ms, table, &key, &value));
            } else if table != Table::Meta || !key.starts_with(QUARANTINE_PREFIX) {
                writes.push(Write::Delete { table, key });
            }
        }
        engine
            .commit(&writes, Persist::Now)
            .map_err(|error| ServeError::store(dir, &error))?;
        if !page.more {
            return Ok(());
        }
    }
}

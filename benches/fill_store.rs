//! Fills the store of a stopped single node for `engines.py`, many times faster than clients could.
//!
//! `fill DATA_DIR BUCKET KEYS` expects the keys `0` to `N - 1` in the bucket, and gives each key `k` below
//! `KEYS` a copy of the record of `k % N`. It writes in sorted order, so little is compacted twice. The
//! node rebuilds its Merkle trees after its next start.

use std::{env, error::Error, path::Path};

use bytes::Bytes;
use quorate_model::storage::{BucketId, MERKLE_VALID_MARKER_KEY, RecordKey, Table, Write, format};
use quorate_ring::{Ring, Token};
use quorate_store::{DiskEngine, DiskOptions, Engine as _, ScanBounds, SyncMode};

type BoxResult<T = ()> = Result<T, Box<dyn Error>>;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const BATCH_RECORDS: usize = 2_048;

fn main() -> BoxResult {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [dir, bucket, count] = &arguments[..] else {
        return Err("usage: fill DATA_DIR BUCKET KEYS".into());
    };
    let options = DiskOptions { memtable_bytes_max: 64 << 20, ..DiskOptions::default() };
    let (mut store, _) = DiskEngine::open(Path::new(dir), options)?;
    let ring = store.get(Table::Meta, b"ring")?.ok_or("no node has used this directory")?;
    let seed = Ring::from_bytes(&ring)?.seed();
    let token = |number: usize| Token::for_key(seed, bucket, number.to_string().as_bytes()).get();

    let id = bucket_at(&store, token(0))?;
    let key_of = |token, number: usize| RecordKey::new(token, id, number.to_string().into());
    let mut deletes = vec![Write::Delete {
        table: Table::Trees,
        key: Bytes::from_static(MERKLE_VALID_MARKER_KEY),
    }];
    let mut originals = Vec::new();
    for key in (0..).map(|number| key_of(token(number), number)) {
        match store.get(Table::Objects, &key.store_key())? {
            Some(bytes) => originals.push(format::decode(&key, &bytes)?),
            None => break,
        }
        // Delete the template records, whose key range would overlap every new file and force compactions.
        deletes.push(Write::Delete { table: Table::Objects, key: key.store_key() });
    }
    store.commit(&deletes, SyncMode::Now)?;

    let mut keys: Vec<_> = (0..count.parse()?).map(|number| (token(number), number)).collect();
    keys.sort_unstable();
    // Write in descending order to minimise file overlap, since every commit also writes the lowest key.
    for batch in keys.rchunks(BATCH_RECORDS) {
        let copies = batch.iter().map(|&(token, number)| {
            let key = key_of(token, number);
            Write::Put {
                table: Table::Objects,
                key: key.store_key(),
                value: format::encode(&key, &originals[number % originals.len()]),
            }
        });
        store.commit(&copies.collect::<Vec<_>>(), SyncMode::Later)?;
    }
    Ok(store.flush()?)
}

/// Returns the bucket of the record with this token.
fn bucket_at(store: &DiskEngine, token: u64) -> BoxResult<BucketId> {
    let from =
        ScanBounds::new(RecordKey::token_lower_bound(token).store_key(), Bytes::new(), 1, 1 << 20);
    let page = store.scan(Table::Objects, &from)?;
    let first = page.items.first().and_then(|(key, _)| RecordKey::parse_store_key(key));
    Ok(first.filter(|key| key.token == token).ok_or("the bucket has no key 0")?.bucket)
}

//! Fuzzes the decoders of stored records and of the stored cluster configuration.

use std::fs;

use bytes::{Buf as _, Bytes};
use data_encoding::HEXLOWER;
use quorate_harness::workspace;
use quorate_model::storage::{BucketId, RecordKey, format, record_chunks};
use quorate_ring::ClusterConfig;
use quorate_runtime::{cluster::buckets::Catalogue, message::Message};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    in_memory_cluster::{INITIAL_CONFIG, MemoryCluster},
    seed_requests::{self, NOW_MS},
};

const KEY: RecordKey = RecordKey::new(1, BucketId(1), Bytes::from_static(b"k"));
const HEADER_BYTES: usize = 7;
const FLAG_CHUNKS: u8 = 0x80;

/// Checks that decoded input round-trips, and that a record remains encodable after merging and expiry.
pub(crate) fn run(input: &[u8]) -> Option<()> {
    if let Ok(config) = ClusterConfig::from_bytes(input) {
        assert_eq!(ClusterConfig::from_bytes(&config.to_bytes()).unwrap(), config);
        let catalogue = Catalogue::from_bytes(&config.buckets).ok()?.to_bytes();
        assert_eq!(Catalogue::from_bytes(&catalogue).unwrap().to_bytes(), catalogue);
        return Some(());
    }
    let bytes = with_checksums(&KEY, input);
    // The store reads the chunk list before the record is validated.
    record_chunks::chunk_keys(b"k", &bytes).for_each(drop);
    let (mut record, base) = format::decode_record_or_delta(&KEY, &bytes).ok()?;
    if base.is_empty() {
        assert_eq!(format::encode(&KEY, &record), bytes);
        let same = record.version_set.clone();
        let _ = (same.context_at_time(NOW_MS), same.without_values(), same.with_pruned_vector());
        record.version_set.merge(&same);
        record.version_set.expire(u64::MAX);
        format::decode(&KEY, &format::encode(&KEY, &record)).unwrap();
    }
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![INITIAL_CONFIG.to_bytes()];
    for name in ["record", "latest", "strong", "delta", "pieces"] {
        let text =
            fs::read(workspace().join(format!("tests/fixtures/formats/{name}.hex"))).unwrap();
        seeds.push(HEXLOWER.decode(text.trim_ascii()).unwrap());
    }
    let mut cluster = MemoryCluster::new();
    for request in seed_requests::samples() {
        cluster.start_request(request);
        while let Some(next) = cluster.network.front() {
            if let Message::Replicate { record, .. } = &next.message {
                seeds.push(record.to_vec());
            }
            cluster.deliver();
        }
        cluster.await_response();
    }
    seeds
}

/// Returns a copy of the record with valid checksums for `key`, unless it is too short to hold them.
pub(crate) fn with_checksums(key: &RecordKey, record: &[u8]) -> Bytes {
    let mut bytes = record.to_vec();
    let head = hash_chunks(record, &mut bytes).unwrap_or(record.len());
    if let Some(body) = bytes.get(HEADER_BYTES..head) {
        let numbers = [key.bucket.0, key.key.len() as u64].map(u64::to_le_bytes);
        let crc = crc32c::crc32c(&[numbers.as_flattened(), &key.key, &bytes[..3], body].concat());
        bytes[3..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    }
    bytes.into()
}

/// Writes the hashes of the record's chunks into `copy`. Returns the offset of the first chunk.
fn hash_chunks(record: &[u8], copy: &mut [u8]) -> Option<usize> {
    let mut list = record.get(HEADER_BYTES..).filter(|_| record[2] & FLAG_CHUNKS != 0)?;
    let head = list.try_get_u32_le().ok()? as usize;
    let mut chunks = record.get(head..)?;
    for _ in 0..list.try_get_u8().ok()? {
        // Inputs are short, so a varint length takes at most two bytes.
        let mut length = usize::from(list.try_get_u8().ok()?);
        if length >= 0x80 {
            length = length - 0x80 + (usize::from(list.try_get_u8().ok()?) << 7);
        }
        let hash = xxh3_64(chunks.split_off(..length)?);
        let at = record.len() - list.len();
        list = list.get(8..)?;
        copy[at..at + 8].copy_from_slice(&hash.to_le_bytes());
    }
    Some(head)
}

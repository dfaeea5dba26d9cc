//! Tests the encoding of records: golden bytes that must never change, and input that must be
//! rejected.

use proptest::prelude::*;
use quorate_ring::NodeUuid;

use super::*;
use crate::{
    storage::BucketId,
    versions::{
        DotAllocator, fixtures,
        strong::{
            Ballot, OpOutcome, OpRejection, RecordedOp, Round, StrongState,
            apply::{
                Condition, NotARetryEvidence, StrongCommand, Update, VersionNumberFloor, apply,
            },
        },
        tests::strategies,
    },
};

const GOLDEN: &str = include_str!("../../../../../tests/fixtures/formats/record.hex");
const GOLDEN_LWW: &str = include_str!("../../../../../tests/fixtures/formats/latest.hex");
const GOLDEN_STRONG: &str = include_str!("../../../../../tests/fixtures/formats/strong.hex");
const GOLDEN_DELTA: &str = include_str!("../../../../../tests/fixtures/formats/delta.hex");
const GOLDEN_CHUNKS: &str = include_str!("../../../../../tests/fixtures/formats/pieces.hex");
const BUCKET: u64 = 7;
static KEY: RecordKey = RecordKey::new(0, BucketId(BUCKET), Bytes::from_static(b"key"));

fn key_in(bucket: u64, key: &[u8]) -> RecordKey {
    RecordKey::new(0, BucketId(bucket), Bytes::copy_from_slice(key))
}

fn golden() -> Record {
    let first = fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], Some("hello"));
    let mut other = DotAllocator::new(fixtures::uuid(2), 300, 400);
    let second = fixtures::put(None, &mut other, 2, &[], None);
    let mut version_set = first.clone();
    version_set.merge(&second);
    let mut next = fixtures::write(3, Some("replaces hello"));
    next.context = first.context();
    next.expires_at_ms = Some(1_800_000_000_000);
    Record {
        version_set: fixtures::apply_write(
            Some(&version_set),
            &mut fixtures::dot_allocator(1),
            next,
        ),
        suspect: true,
        vote: None,
    }
}

/// A key with a large sibling and a segment of operation ids.
fn golden_chunks() -> Record {
    let mut dot_allocator = fixtures::dot_allocator(1);
    let large = "l".repeat(CHUNK_BYTES_MIN_WITH_SIBLINGS);
    let mut state = fixtures::put(None, &mut dot_allocator, 1, &[], Some("small"));
    for id in 2..36 {
        state = fixtures::put(Some(&state), &mut dot_allocator, id, &[&state], Some("small"));
    }
    Record::from_version_set(fixtures::put(Some(&state), &mut dot_allocator, 36, &[], Some(&large)))
}

/// A key whose second write has won over the first.
fn golden_lww() -> Record {
    let mut dot_allocator = fixtures::dot_allocator(1);
    let mut put = |local: Option<&VersionSet>, id| {
        let mut write = fixtures::write(id, Some("hello"));
        write.timestamp = Some(HlcTimestamp::from_unix_ms(fixtures::NOW_MS));
        fixtures::apply_write(local, &mut dot_allocator, write)
    };
    let first = put(None, 1);
    Record::from_version_set(put(Some(&first), 2))
}

/// Returns the record of a strong key that remembers an increment and a rejected write, with a Paxos vote.
fn golden_strong() -> Record {
    let round = Round {
        sequence: HlcTimestamp::new(3 << 32 | 4),
        actor: Actor { uuid: NodeUuid::new(1 << 64 | 5), epoch: 6 },
    };
    let command = |id, update, condition| StrongCommand {
        op: OpId { principal: 8, id },
        request_hash: 9,
        update,
        condition,
        expires_at_ms: Some(1_800_000_000_000),
        value_bytes_max: 100,
        may_run_elsewhere: true,
        dedup_proof: NotARetryEvidence::SendTimeOnly,
        sent_ms: 1_700_000_000_000,
        keeps_expiry: false,
        content_type: None,
    };
    let commands = [
        command(1, Update::Increment(7), Condition::None),
        command(2, Update::Set(None), Condition::Absent),
    ];
    let now_ms = 1_700_000_000_001;
    let ballot = Ballot { round, n: 2 };
    let floor = VersionNumberFloor { bucket: 0, gc_epoch: 10 };
    let (version_set, _) = apply(&VersionSet::new(), ballot, floor, &commands, now_ms);
    Record {
        version_set: version_set.expect("the increment changes the key"),
        suspect: false,
        vote: Some(AcceptorState { promised: round, accepted: true }),
    }
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut out, byte| {
        write!(out, "{byte:02x}").unwrap();
        out
    })
}

/// Adds a valid header and checksum to any body.
fn with_header(flags: u8, body: &[u8]) -> Bytes {
    let mut out = vec![MAGIC, RECORD_VERSION, flags, 0, 0, 0, 0];
    out.extend_from_slice(body);
    let crc = checksum(&KEY, &out);
    out[3..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    Bytes::from(out)
}

#[test]
fn records_match_golden_bytes() {
    let records = [golden(), golden_lww(), golden_strong(), golden_chunks()];
    assert_eq!(
        records.each_ref().map(|record| hex(&encode(&KEY, record))),
        [GOLDEN, GOLDEN_LWW, GOLDEN_STRONG, GOLDEN_CHUNKS].map(str::trim_end)
    );
    for record in records {
        let bytes = encode(&KEY, &record);
        assert_eq!(decode(&KEY, &bytes), Ok(record));
    }
}

#[test]
fn delta_matches_golden_bytes_and_is_not_decoded_as_record() {
    let mut dot_allocator = fixtures::dot_allocator(1);
    let large = fixtures::put(None, &mut dot_allocator, 1, &[], Some(&"large".repeat(100)));
    let both = fixtures::put(Some(&large), &mut dot_allocator, 2, &[], Some("small"));
    let delta = both.delta_since(&large, &[]);
    let whole = encode(&KEY, &Record::from_version_set(both));
    let bytes = encode_delta(&KEY, delta.clone(), whole.len()).unwrap();
    assert_eq!(hex(&bytes), GOLDEN_DELTA.trim_end());
    assert!(is_delta(&bytes) && !is_delta(&whole));
    assert_eq!(decode(&KEY, &bytes), Err(CorruptRecord::Malformed));
    assert_eq!(encode_delta(&KEY, delta.clone(), bytes.len() + 100), None, "it saves too little");
    assert_eq!(
        decode_record_or_delta(&KEY, &bytes),
        Ok((Record::from_version_set(delta.partial), delta.base))
    );
    let no_base = with_header(FLAG_DELTA, &[0; 4]);
    assert_eq!(decode_record_or_delta(&KEY, &no_base), Err(CorruptRecord::Malformed));
}

#[test]
fn decode_detects_every_bit_flip_and_truncation() {
    for record in [golden(), golden_lww(), golden_strong(), golden_chunks()] {
        let bytes = encode(&KEY, &record);
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&KEY, &Bytes::from(corrupt)).is_err());
        }
        for length in 0..bytes.len() {
            assert!(decode(&KEY, &bytes.slice(..length)).is_err());
        }
    }
}

#[test]
fn decode_reports_unknown_format_version() {
    let mut bytes = encode(&KEY, &golden()).to_vec();
    bytes[1] = 9;
    let rejected = decode(&KEY, &Bytes::from(bytes));
    assert_eq!(rejected, Err(CorruptRecord::UnknownVersion(9)));
}

#[test]
fn decode_does_not_copy_values() {
    let bytes = encode(&KEY, &golden());
    let record = decode(&KEY, &bytes).unwrap();
    let mut values = record.version_set.siblings().filter_map(|(_, s)| s.value.as_ref());
    let inside = bytes.as_ptr_range();
    assert!(values.all(|value| inside.contains(&value.as_ptr())));
}

#[test]
fn decode_rejects_non_canonical_encodings() {
    // The body of an empty record is three zeros: the counts of version vector entries, versions and
    // operations.
    assert_eq!(decode(&KEY, &with_header(0, &[0, 0, 0])), Ok(Record::default()));
    let uuid = [7; 16];
    let vector = |entries: &[u8]| [&[1][..], &uuid, entries, &[0, 0]].concat();
    let malformed = Err(CorruptRecord::Malformed);
    for (body, why) in [
        (vec![0, 0, 0, 0], "trailing byte"),
        (vec![0x80, 0, 0, 0], "overlong count"),
        (vector(&[0]), "a node without epochs"),
        (vector(&[1, 5, 0]), "a counter of zero"),
        (vector(&[2, 5, 1, 0, 1]), "one epoch twice"),
        ([&[2][..], &uuid, &[1, 5, 1], &uuid, &[1, 6, 1], &[0, 0]].concat(), "split node"),
        (vec![0xff, 0xff, 0xff, 0xff, 0x0f, 0, 0], "more entries than bytes"),
    ] {
        assert_eq!(decode(&KEY, &with_header(0, &body)), malformed, "{why}");
    }
    assert!(decode(&KEY, &with_header(0, &vector(&[2, 5, 1, 1, 1]))).is_ok());
    let one = [&[0, 0, 1, 9][..], &[3; 16], &[0]].concat();
    assert!(decode(&KEY, &with_header(0, &one)).is_ok());
}

#[test]
fn decode_rejects_incomplete_mode_state() {
    let timestamped = [&[0, 0, 0][..], &[9; 8]].concat();
    let strong = [&timestamped[..], &[0; 4]].concat();
    for (mode, body) in [(MODE_LWW, timestamped), (MODE_STRONG, strong), (0x30, vec![0; 3])] {
        assert_eq!(decode(&KEY, &with_header(mode, &body)), Err(CorruptRecord::Malformed));
    }
}

fn record() -> impl Strategy<Value = Record> {
    let latest = Just(golden_lww().version_set);
    let golden = prop_oneof![latest, Just(golden_chunks().version_set)];
    let version_set =
        prop_oneof![3 => strategies::version_set(), 1 => strong_version_set(), 1 => golden];
    (version_set, any::<bool>()).prop_map(|(version_set, suspect)| Record {
        version_set,
        suspect,
        vote: None,
    })
}

/// Any state of a strong key, even if no operations lead to it.
fn strong_version_set() -> impl Strategy<Value = VersionSet> {
    let outcome = prop_oneof![
        (any::<u64>(), any::<Option<i64>>())
            .prop_map(|(version, number)| OpOutcome::Applied { version, number }),
        prop::sample::select(&OpRejection::ALL[..]).prop_map(OpOutcome::Rejected),
    ];
    // Draw from only three ballot hashes, so that some consecutive operations share one.
    let op = (any::<(u64, u32, u64)>(), 0..3_u64, outcome).prop_map(
        |((op, request_hash, sent_ms), ballot_hash, outcome)| RecordedOp {
            op: OpHash::new(op),
            request_hash,
            outcome,
            ballot_hash,
            sent_ms,
        },
    );
    (
        any::<[u64; 3]>(),
        prop_oneof![0..6_usize, 30..50_usize]
            .prop_flat_map(move |count| prop::collection::vec(op.clone(), count)),
    )
        .prop_map(|(numbers, ops)| {
            let [version, dedup_horizon_ms, modified_ms] = numbers;
            let last = golden_strong().version_set;
            let (_, sibling) = last.siblings().next().expect("it has one version");
            let strong = StrongState {
                version,
                // The writer table is stored in the segment, which exists only with enough operations.
                writer_table: ops.get(40..).unwrap_or_default().into(),
                ops,
                dedup_horizon_ms,
                modified_ms,
            };
            VersionSet::from_strong_state(
                last.ballot().expect("it is strong"),
                sibling.clone(),
                strong,
            )
        })
}

proptest! {
    #[test]
    fn record_round_trips(
        record in record(),
        bucket: u64,
        key in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let bytes = encode(&key_in(bucket, &key), &record);
        prop_assert_eq!(decode(&key_in(bucket, &key), &bytes), Ok(record));
    }

    #[test]
    fn encode_reusing_buffer_shares_value_memory(before in record()) {
        let mut record = before.clone();
        let bytes = encode_and_share_buffer(&KEY, &mut record);
        prop_assert_eq!(&bytes, &encode(&KEY, &before));
        prop_assert_eq!(&record, &before);
        for value in record.version_set.values_mut().flatten() {
            prop_assert!(value.is_empty() || bytes.as_ptr_range().contains(&value.as_ptr()));
        }
    }

    #[test]
    fn decode_detects_corruption_of_random_records(
        record in record(),
        at: prop::sample::Index,
        bit in 0..8_u8,
    ) {
        let bytes = encode(&KEY, &record);
        let index = at.index(bytes.len());
        prop_assert!(decode(&KEY, &bytes.slice(..index)).is_err());
        let mut corrupt = bytes.to_vec();
        corrupt[index] ^= 1 << bit;
        prop_assert!(decode(&KEY, &Bytes::from(corrupt)).is_err());
    }

    #[test]
    fn decode_rejects_record_of_other_key_or_bucket(
        record in record(),
        bucket: u64,
        other_bucket: u64,
        key in prop::collection::vec(any::<u8>(), 0..20),
        other_key in prop::collection::vec(any::<u8>(), 0..20),
    ) {
        let bytes = encode(&key_in(bucket, &key), &record);
        if bucket != other_bucket {
            prop_assert!(decode(&key_in(other_bucket, &key), &bytes).is_err());
        }
        if key != other_key {
            prop_assert!(decode(&key_in(bucket, &other_key), &bytes).is_err());
        }
    }

    #[test]
    fn decode_rejects_random_bytes(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        prop_assert!(decode(&KEY, &Bytes::from(bytes)).is_err());
    }

    #[test]
    fn random_body_with_valid_checksum_is_rejected_or_canonical(
        body in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let bytes = with_header(0, &body);
        if let Ok(record) = decode(&KEY, &bytes) {
            prop_assert_eq!(encode(&KEY, &record), bytes);
        }
    }

    #[test]
    fn edited_body_with_valid_checksum_is_rejected_or_canonical(
        record in record(),
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let bytes = encode(&KEY, &record);
        let mut body = bytes[HEADER_BYTES..].to_vec();
        for (at, byte) in edits {
            let index = at.index(body.len());
            body[index] = byte;
        }
        let bytes = with_header(bytes[2], &body);
        if let Ok(record) = decode(&KEY, &bytes) {
            prop_assert_eq!(encode(&KEY, &record), bytes);
        }
    }
}

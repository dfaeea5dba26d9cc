//! Tests that a causal context verifies only if it is unchanged, and only for its own cluster, bucket
//! and key.

use proptest::prelude::*;

use crate::{
    storage::{BucketId, RecordKey},
    versions::{CONTEXT_OP_IDS_MAX, Context, ContextMacKey, InvalidContextError, OpId, fixtures},
};
use bytes::Bytes;

const CLUSTER: u128 = 0xc1;
const BUCKET: u64 = 3;
static KEY: RecordKey = RecordKey::new(0, BucketId(BUCKET), Bytes::from_static(b"key"));

fn key_in(bucket: u64, key: &[u8]) -> RecordKey {
    RecordKey::new(0, BucketId(bucket), Bytes::copy_from_slice(key))
}

fn secret() -> ContextMacKey {
    ContextMacKey::new([42; 32])
}

fn context() -> impl Strategy<Value = Context> {
    let op = (0..3_u64, any::<u128>()).prop_map(|(principal, id)| OpId { principal, id });
    let seen = prop::collection::vec(op, 0..6);
    (super::strategies::version_vector(), seen)
        .prop_map(|(vector, seen)| Context::new(vector, seen))
}

#[test]
fn context_key_debug_output_hides_secret() {
    assert_eq!(format!("{:?}", secret()), "ContextKey(..)");
}

#[test]
fn context_matches_golden_bytes() {
    let state = fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], Some("one"));
    let token = secret().encode_with_mac(CLUSTER, &KEY, &state.context());
    let hex = token.iter().map(|byte| format!("{byte:02x}"));
    let golden = include_str!("../../../../../tests/fixtures/formats/context.hex");
    assert_eq!(hex.collect::<String>(), golden.trim_end());
}

#[test]
fn context_caps_op_ids() {
    let seen = (0..1_000).map(fixtures::op);
    let context = Context::new(crate::versions::VersionVector::new(), seen);
    assert_eq!(context.seen_ops.len(), CONTEXT_OP_IDS_MAX);
}

#[test]
fn context_with_unknown_format_reports_version() {
    let mut token = secret().encode_with_mac(CLUSTER, &KEY, &Context::default()).to_vec();
    token[0] = 3;
    let rejected = secret().verify_and_decode(CLUSTER, &KEY, &token);
    assert_eq!(rejected, Err(InvalidContextError::UnknownFormat(3)));
}

proptest! {
    #[test]
    fn authenticated_context_round_trips(
        context in context(),
        key in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let token = secret().encode_with_mac(CLUSTER, &key_in(BUCKET, &key), &context);
        prop_assert_eq!(secret().verify_and_decode(CLUSTER, &key_in(BUCKET, &key), &token), Ok(context));
    }

    #[test]
    fn context_is_bound_to_key_bucket_cluster_and_secret(
        context in context(),
        key in prop::collection::vec(any::<u8>(), 0..8),
        other in prop::collection::vec(any::<u8>(), 0..8),
        offset in 1..100_u64,
    ) {
        prop_assume!(key != other);
        let token = secret().encode_with_mac(CLUSTER, &key_in(BUCKET, &key), &context);
        let elsewhere = u128::from(offset);
        let open =
            |cluster, bucket, key: &[u8]| secret().verify_and_decode(cluster, &key_in(bucket, key), &token);
        prop_assert_eq!(open(CLUSTER, BUCKET, &other), Err(InvalidContextError::OtherKey));
        prop_assert_eq!(open(CLUSTER, BUCKET + offset, &key), Err(InvalidContextError::NotAuthentic));
        prop_assert_eq!(open(CLUSTER + elsewhere, BUCKET, &key), Err(InvalidContextError::NotAuthentic));
        let forger = ContextMacKey::new([43; 32]);
        let forged = forger.encode_with_mac(CLUSTER, &key_in(BUCKET, &key), &context);
        let rejected = secret().verify_and_decode(CLUSTER, &key_in(BUCKET, &key), &forged);
        prop_assert_eq!(rejected, Err(InvalidContextError::NotAuthentic));
    }

    #[test]
    fn tampered_context_is_rejected(
        context in context(),
        at: prop::sample::Index,
        bit in 0..8_u8,
    ) {
        let token = secret().encode_with_mac(CLUSTER, &KEY, &context);
        let index = at.index(token.len());
        let rejected = |token: &[u8]| secret().verify_and_decode(CLUSTER, &KEY, token).is_err();
        prop_assert!(rejected(&token[..index]));
        let mut edited = token.to_vec();
        edited[index] ^= 1 << bit;
        prop_assert!(rejected(&edited));
        let mut longer = token.to_vec();
        longer.insert(index, bit);
        prop_assert!(rejected(&longer));
    }

    #[test]
    fn context_of_random_bytes_is_rejected(token in prop::collection::vec(any::<u8>(), 0..200)) {
        prop_assert!(secret().verify_and_decode(CLUSTER, &KEY, &token).is_err());
    }
}

proptest! {
    #[test]
    fn encoded_context_has_no_spare_capacity(context in context()) {
        let encoded = secret().encode_with_mac(1, &KEY, &context).try_into_mut().unwrap();
        prop_assert_eq!(encoded.capacity(), encoded.len());
    }
}

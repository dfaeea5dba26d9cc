//! Tests which writes read their key first, and from how many replicas.

use std::sync::Arc;

use quorate_gossip::Instant;
use quorate_model::{
    quorum::Quorum,
    storage::{BucketId, RecordKey},
    versions::{
        Context, RetryStatus,
        fixtures::op,
        mode::document::edit::{EditKind, EditOptions},
    },
};
use quorate_ring::{KeyOwnersInSite, MemberId};
use quorate_runtime::{
    cluster::{buckets::Bucket, key_owners::QuorumSiteScope},
    context::Origin,
    replica::OpHandle,
};
use quorate_wire::BucketInfo;

use super::*;
use crate::interface::{timestamp_and_expiry::WriteTimestamps, validate::EventualWrite};

/// Plans a sloppy write to two sites with N = 3 and R = 2, after `change` has modified it.
fn plan(
    effect: WriteEffect,
    w: u8,
    change: impl FnOnce(&mut WriteCoordinator),
) -> PreReadRequirement {
    let nodes = &[1, 2, 3].map(MemberId::new);
    let (id, handle, node) = (BucketId(1), OpHandle(1), nodes[0]);
    let (rpc, info) = (handle.first_rpc_id(), Arc::new(bucket()));
    let threshold = Threshold::from_counts(w, 0);
    let mut coordinator = WriteCoordinator {
        handle,
        origin: Origin::Peer { node, rpc },
        write: Box::new(EventualWrite {
            bucket: Bucket { id, info },
            record_key: RecordKey::new(1, id, "k".into()),
            op: op(1),
            request_hash: 0,
            context: Context::default(),
            value: None,
            content_type: None,
            effect,
            precondition: Precondition::None,
            is_precondition_optional: false,
            needs_one_coordinator: false,
            timing: WriteTimestamps::default(),
            threshold,
            w,
            sites: 2,
            sloppy: true,
            guard: None,
        }),
        role: CoordinatorRole::Owner,
        scope: QuorumSiteScope { entry_node: node, count: 2 },
        quorum: Quorum::required_in_each_site(
            threshold,
            [KeyOwnersInSite { site: "a", nodes, replicas: 3 }],
        ),
        deadline: Instant::START,
        needs_read: false,
        fallback_for: None,
        first_rpc: rpc,
        request: None,
    };
    change(&mut coordinator);
    plan_pre_read(&coordinator)
}

fn bucket() -> BucketInfo {
    BucketInfo { n: 3, r: 2, ..BucketInfo::default() }
}

fn overlapping(sites: u8) -> PreReadQuorumPlan {
    PreReadQuorumPlan {
        threshold: Threshold::Overlapping { w: 2, bucket_n: 0 },
        sites,
        age_max: PRE_READ_AGE_MAX,
    }
}

fn patch(removes_without_context: bool) -> (WriteEffect, PreReadQuorumPlan) {
    let edit = EditOptions {
        kind: EditKind::Patch,
        sets_expiry: false,
        removes_without_context,
        bytes_max: 1,
        fields_max: 1,
    };
    let threshold = Threshold::for_read(&bucket(), None, Some(removes_without_context.into()));
    (WriteEffect::EditDocument(edit), PreReadQuorumPlan { threshold, ..overlapping(2) })
}

fn strict(coordinator: &mut WriteCoordinator) {
    coordinator.write.sloppy = false;
}

#[test]
fn ordinary_put_skips_pre_read() {
    assert_eq!(plan(WriteEffect::AddSibling, 2, |_| ()), PreReadRequirement::Skip);
    assert_eq!(plan(WriteEffect::AddSibling, 2, strict), PreReadRequirement::Skip);
}

#[test]
fn retried_or_restarted_put_first_tries_to_read_replicas_in_one_site() {
    let read = PreReadRequirement::BestEffort(overlapping(1));
    for retry in [RetryStatus::Possible, RetryStatus::SameDate, RetryStatus::Resent] {
        assert_eq!(plan(WriteEffect::AddSibling, 2, |it| it.write.timing.retry = retry), read);
    }
    assert_eq!(plan(WriteEffect::AddSibling, 2, |it| it.needs_read = true), read);
}

#[test]
fn conditional_write_and_renewal_require_pre_read_in_all_sites() {
    let read = PreReadRequirement::Required(overlapping(2));
    let conditional = |it: &mut WriteCoordinator| it.write.precondition = Precondition::Absent;
    assert_eq!(plan(WriteEffect::AddSibling, 2, conditional), read);
    assert_eq!(plan(patch(false).0, 2, conditional), read);
    assert_eq!(plan(WriteEffect::Renew, 2, |_| ()), read);
}

#[test]
fn lww_put_pre_reads_only_with_strict_majority() {
    let read = PreReadRequirement::Required(overlapping(1));
    assert_eq!(plan(WriteEffect::Overwrite, 2, strict), read);
    assert_eq!(plan(WriteEffect::Overwrite, 1, strict), PreReadRequirement::Skip);
    assert_eq!(plan(WriteEffect::Overwrite, 2, |_| ()), PreReadRequirement::Skip);
}

#[test]
fn patch_must_read_replicas_first_only_if_not_sloppy_and_r_is_at_most_w() {
    let (effect, read) = patch(false);
    assert_eq!(plan(effect.clone(), 2, strict), PreReadRequirement::Required(read));
    assert_eq!(plan(effect.clone(), 1, strict), PreReadRequirement::BestEffort(read));
    assert_eq!(plan(effect, 2, |_| ()), PreReadRequirement::BestEffort(read));
}

#[test]
fn field_removal_must_read_first_unless_replica_coordinates_with_w_1() {
    let (effect, read) = patch(true);
    let fallback =
        |it: &mut WriteCoordinator| it.role = CoordinatorRole::FallbackFor(MemberId::new(2));
    assert_eq!(plan(effect.clone(), 2, |_| ()), PreReadRequirement::Required(read));
    assert_eq!(plan(effect.clone(), 1, |_| ()), PreReadRequirement::BestEffort(read));
    assert_eq!(plan(effect, 1, fallback), PreReadRequirement::Required(read));
}

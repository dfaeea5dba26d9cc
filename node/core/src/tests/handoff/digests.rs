//! The comparison of digests, on both sides.

use quorate_model::storage::{Command, RecordKey, scan::StoreRange};
use quorate_runtime::{
    message::range_read::{PageExtra, RangePage, RangeReadPurpose, ReadRange},
    replica::{Job, JobRequester, OpHandle, merkle_hash::RecordHasher},
};

use super::*;
use crate::node::fixture::range_reads::SentRangeRead;

fn send_hashes(fixture: &mut Fixture, read: &SentRangeRead, hashes: Vec<u64>, stop: Option<Bytes>) {
    let extra = Some(PageExtra::Digest { hashes, time_share: 1_000 });
    fixture.receive_peer_page(read, Ok(RangePage { rows: Vec::new(), last_key: stop, extra }));
}

fn confirm_digests(fixture: &mut Fixture, reads: &[SentRangeRead]) {
    for read in reads {
        let RangeReadPurpose::Digest { expected, .. } = read.request.kind else {
            panic!("{read:?} is no digest");
        };
        send_hashes(fixture, read, vec![expected], None);
    }
}

fn stored_hashes(fixture: &Fixture) -> Vec<u64> {
    let cluster = &fixture.node.shared.cluster;
    let hash = |(key, record): (Bytes, Bytes)| {
        RecordHasher::new(&cluster.context_key, cluster.me).hash_stored_bytes(&key, &record)
    };
    fixture.table_contents(Table::Objects).into_iter().map(hash).collect()
}

#[test]
fn matching_digests_delete_batch_without_sending_or_rereading() {
    let mut fixture = former_owner("value");
    let reads = fixture.take_range_reads();
    assert_eq!(reads.len(), 3);
    fixture.store_log = Some(Vec::new());
    confirm_digests(&mut fixture, &reads[..2]);
    assert_eq!(fixture.table_contents(Table::Objects).len(), 200);
    confirm_digests(&mut fixture, &reads[2..]);
    assert_eq!(fixture.table_contents(Table::Objects), []);
    assert_eq!(fixture.take_handoffs(), []);
    assert!(matches!(fixture.store_log.unwrap()[..], [Command::Write { .. }]));
}

#[test]
fn digest_mismatch_sends_only_differing_record_to_that_owner() {
    let mut fixture = former_owner("value");
    let reads = fixture.take_range_reads();
    confirm_digests(&mut fixture, &reads[1..]);
    let mut hashes = stored_hashes(&fixture);
    hashes[7] ^= 1;
    send_hashes(&mut fixture, &reads[0], hashes, None);
    let [(owner, (id, records))] = take_batches(&mut fixture).try_into().unwrap();
    assert_eq!((owner, records.len()), (reads[0].to, 1));
    let differing = fixture.table_contents(Table::Objects).remove(7);
    send_receipt(&mut fixture, owner, id, vec![WriteAck::Stored]);
    assert_eq!(fixture.table_contents(Table::Objects), [differing]);
}

#[test]
fn truncated_digest_scan_resumes_at_next_partition() {
    let mut fixture = former_owner("value");
    let reads = fixture.take_range_reads();
    confirm_digests(&mut fixture, &reads[1..]);
    let stop = reads[0].request.keys.start.clone();
    send_hashes(&mut fixture, &reads[0], Vec::new(), Some(stop));
    let next_reads = fixture.take_range_reads();
    confirm_digests(&mut fixture, &next_reads);
    let skipped = fixture
        .table_contents(Table::Objects)
        .partition_point(|(key, _)| *key < next_reads[0].request.keys.start);
    let [(_, (_, records))] = take_batches(&mut fixture).try_into().unwrap();
    assert_eq!(records.len(), skipped);
}

#[test]
fn digest_scan_truncated_in_later_partition_sends_no_records() {
    for scanned in 100..104 {
        let mut fixture = former_owner("value");
        let reads = fixture.take_range_reads();
        confirm_digests(&mut fixture, &reads[1..]);
        let hashes = stored_hashes(&fixture)[..scanned].to_vec();
        let (stop, _) = fixture.table_contents(Table::Objects).remove(scanned - 1);
        send_hashes(&mut fixture, &reads[0], hashes, Some(stop));
        let next_reads = fixture.take_range_reads();
        confirm_digests(&mut fixture, &next_reads);
        assert_eq!(fixture.take_handoffs(), []);
        assert_eq!(fixture.table_contents(Table::Objects), []);
    }
}

#[test]
fn ring_change_invalidates_pending_digests() {
    let mut fixture = former_owner("value");
    let reads = fixture.take_range_reads();
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3]));
    confirm_digests(&mut fixture, &reads);
    assert_eq!(fixture.table_contents(Table::Objects).len(), 200);
}

fn replicate(fixture: &mut Fixture, key: RecordKey) {
    let versions = put(None, &mut dot_allocator(8), 8, &[], Some("late"));
    let message = Message::Replicate {
        id: RpcId(2),
        epoch: fixture.config().epoch,
        record: quorate_runtime::fixtures::encoded_record(&key, versions),
        key,
        gc_epoch: GcEpoch::ZERO,
        overwrite: None,
    };
    fixture.receive(3, message);
}

#[test]
fn cleanup_keeps_record_written_after_scan() {
    let mut fixture = former_owner("value");
    let reads = fixture.take_range_reads();
    let key = RecordKey::parse_store_key(&reads[0].request.keys.start).unwrap();
    replicate(&mut fixture, key.clone());
    // A bulk job evicts the record from the cache, so that only the range tracker can detect the write.
    fixture.node.shared.cx().submit_job_for_requester(
        JobRequester::BulkItem(OpHandle(0), 0),
        &key,
        Job::ReadLatest,
    );
    confirm_digests(&mut fixture, &reads);
    assert_eq!(fixture.table_contents(Table::Objects).len(), 1);
}

#[test]
fn owner_digest_covers_only_moved_and_synced_records() {
    let mut fixture = Fixture::new(5);
    let moved = fixture
        .find_key(|_, owners| owners.contains(&member_id(1)) && !owners.contains(&member_id(2)));
    fixture.hold_disk_completions();
    let key = fixture.record_key(&moved);
    replicate(&mut fixture, key);
    let hashes = stored_hashes(&fixture);
    let foreign = fixture.find_owned_or_unowned_key(false);
    fixture.store_raw_record(&foreign, fixture.record_written_by_peer(&foreign, "value"));
    let kind = RangeReadPurpose::Digest { expected: 0, only_bucket: None };
    // The scan overtakes the write.
    let held = fixture.held_completions.replace(<_>::default()).unwrap();
    fixture.receive_range_read(2, &ReadRange::new(kind, StoreRange::default(), 10));
    fixture.held_completions.as_mut().unwrap().extend(held);
    fixture.release_one_completion();
    assert_eq!(fixture.take_sent_pages(), []);
    fixture.release_disk_completions();
    let extra = fixture.take_sent_pages().remove(0).unwrap().extra;
    assert_eq!(extra, Some(PageExtra::Digest { hashes, time_share: 1_000 }));
}

//! Tests strong keys with three owners: lost Paxos rounds, reads of differing states, and tombstone GC.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use std::time::Duration;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, Table, Write, format, gc_epochs::slot_of_token, scan::StoreRange},
    versions::{HlcTimestamp, VersionSet, VersionVector, digest, strong::Round},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    fixtures::{encoded_record, member_id, ring_change_config, stable_config},
    message::{
        Message, ReplicaKeyState, RpcId, WriteAck,
        fetch_record::FetchReply,
        gc::{Candidate, GcAction, GcMessage, GcReadiness},
        range_read::{RangeReadPurpose, ReadRange, Row},
        strong_paxos::{StrongRequest, StrongVote},
    },
};
use quorate_wire::{
    BucketOptions, FeedRequest, GetRequest, Request, Response, WriteReply, WriteRequest,
};

use crate::{
    node::fixture::Fixture,
    tests::{take_fetches, take_forwards, with_bucket, with_options},
};

/// Returns the record key and the owners of a strong key.
fn locate(fixture: &Fixture, key: &str) -> (RecordKey, Vec<MemberId>) {
    let cluster = &fixture.node.shared.cluster;
    let bucket = cluster.catalogue.find("strong").unwrap();
    let record_key = cluster.record_key(&bucket, &Bytes::copy_from_slice(key.as_bytes()), &[]);
    let owners = cluster.owners(&record_key);
    (record_key, owners)
}

/// A node, and a strong key of which it is the first owner.
fn first_owner() -> (Fixture, String) {
    let fixture = with_bucket("strong");
    let mut keys = (0..1_000).map(|number| number.to_string());
    let key = keys.find(|key| locate(&fixture, key).1[0] == member_id(1));
    (fixture, key.unwrap())
}

fn decode(fixture: &Fixture, key: &str, record: &Bytes) -> VersionSet {
    format::decode(&locate(fixture, key).0, record).unwrap().version_set
}

fn paxos_requests(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, StrongRequest))> {
    fixture.take_sent_messages(|message| match message {
        Message::Strong { id, request, .. } => Some((*id, request.clone())),
        _ => None,
    })
}

/// Plays the key's other owners: grants every Paxos `Prepare` and `Accept` until the node sends no
/// more. Returns the proposed records.
fn grant_all_votes(fixture: &mut Fixture, key: &str) -> Vec<Bytes> {
    let mut proposed = Vec::new();
    while let Some((from, (id, request))) = paxos_requests(fixture).pop() {
        let vote = if let StrongRequest::Accept { record, .. } = request {
            let ballot = decode(fixture, key, &record).ballot().unwrap();
            proposed.push(record);
            StrongVote::accepted(ballot)
        } else {
            StrongVote::Promised {
                record: encoded_record(&locate(fixture, key).0, VersionSet::new()),
                gc_epoch: GcEpoch::ZERO,
            }
        };
        fixture.receive_from(from, Message::StrongVoted { id, vote });
    }
    proposed
}

/// Writes a key, and returns its record.
fn write(fixture: &mut Fixture, key: &str, ttl_ms: Option<u64>) -> Bytes {
    let put = fixture.put(key, |write| {
        write.bucket = "strong".to_owned();
        write.ttl_ms = ttl_ms;
    });
    let record = grant_all_votes(fixture, key).remove(0);
    fixture.expect_written(put);
    record
}

fn get(fixture: &mut Fixture, key: &str) -> u64 {
    fixture.request(Request::Get(GetRequest {
        bucket: "strong".to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        timeout_ms: 5_000,
        ..GetRequest::default()
    }))
}

/// Responds to the node's only pending read with `state`. Returns the owner that was contacted.
fn respond_to_fetch(
    fixture: &mut Fixture,
    state: ReplicaKeyState,
    accepted: bool,
    digest: bool,
) -> MemberId {
    let [(from, id)] = take_fetches(fixture)[..] else {
        panic!("one owner is asked at a time");
    };
    let suspect = false;
    let gc_epoch = GcEpoch::ZERO;
    fixture.receive_from(
        from,
        Message::Fetched { id, reply: FetchReply { state, suspect, digest, gc_epoch, accepted } },
    );
    from
}

#[test]
fn proposer_rejected_by_majority_soon_starts_higher_round() {
    let (mut fixture, key) = first_owner();
    fixture.put(&key, |write| "strong".clone_into(&mut write.bucket));
    for (from, (id, request)) in paxos_requests(&mut fixture) {
        let StrongRequest::Prepare { round, .. } = request else {
            panic!("promises come first");
        };
        let timestamp = HlcTimestamp::next(round.sequence);
        let promised = Round { sequence: timestamp, ..round };
        let vote = StrongVote::Rejected { promised };
        fixture.receive_from(from, Message::StrongVoted { id, vote });
    }
    fixture.advance_ms(20);
    assert_eq!(paxos_requests(&mut fixture).len(), 2);
}

fn strong_put(fixture: &mut Fixture, key: &str) -> u64 {
    fixture.put(key, |write| "strong".clone_into(&mut write.bucket))
}

#[test]
fn slow_local_proposal_is_retried_at_another_owner() {
    let (mut fixture, key) = first_owner();
    let put = strong_put(&mut fixture, &key);
    assert_eq!(paxos_requests(&mut fixture).len(), 2, "this node proposes");
    assert!(take_forwards(&mut fixture).is_empty());
    fixture.advance_ms(1_100);
    let (to, (id, write)) = take_forwards(&mut fixture).remove(0);
    assert!(write.retry, "the first proposal may still win");
    let response = Response::Written(WriteReply::default());
    fixture.receive_from(to, Message::Forwarded { id, response: response.into() });
    assert!(fixture.expect_written(put).resent, "so the client's writer retires");
}

#[test]
fn rebuilding_replica_forwards_strong_write_immediately() {
    let (mut fixture, key) = first_owner();
    let suspended = fixture.config().with_suspended_members(&[member_id(1)], String::new());
    fixture.adopt_config(&suspended);
    strong_put(&mut fixture, &key);
    assert_eq!(paxos_requests(&mut fixture), []);
    let (_, (_, write)) = take_forwards(&mut fixture).remove(0);
    assert!(!write.retry, "nothing was proposed");
}

#[test]
fn strong_put_without_ttl_clears_ttl() {
    let (mut fixture, key) = first_owner();
    let expiries = [Some(60_000), None].map(|ttl_ms| {
        let record = write(&mut fixture, &key, ttl_ms);
        decode(&fixture, &key, &record).expires_at_ms().is_some()
    });
    assert_eq!(expiries, [true, false]);
}

#[test]
fn strong_read_contacts_all_owners_before_write_back() {
    let (mut fixture, key) = first_owner();
    write(&mut fixture, &key, None);
    let get = get(&mut fixture, &key);
    respond_to_fetch(&mut fixture, ReplicaKeyState::Absent, true, false);
    assert_eq!(paxos_requests(&mut fixture), [], "the third owner may have it");
    respond_to_fetch(&mut fixture, ReplicaKeyState::Absent, false, false);
    let contacted: Vec<MemberId> = fixture.sent.iter().map(|(to, _)| *to).collect();
    assert!(contacted.contains(&member_id(2)) && contacted.contains(&member_id(3)));
    grant_all_votes(&mut fixture, &key);
    assert_eq!(fixture.expect_get_reply(get).version, Some(1));
}

#[test]
fn strong_read_overtaken_by_write_reproposes_immediately() {
    let (mut fixture, key) = first_owner();
    let record = write(&mut fixture, &key, None);
    let get = get(&mut fixture, &key);
    for _ in 0..2 {
        respond_to_fetch(&mut fixture, ReplicaKeyState::Absent, false, false);
    }
    let (from, (id, _)) = paxos_requests(&mut fixture).remove(0);
    let mut later = decode(&fixture, &key, &record).ballot().unwrap();
    later.n += 1;
    let vote = StrongVote::accepted(later);
    fixture.receive_from(from, Message::StrongVoted { id, vote });
    grant_all_votes(&mut fixture, &key);
    assert_eq!(fixture.expect_get_reply(get).version, Some(1));
}

#[test]
fn strong_read_fetches_value_after_digests_agree() {
    let (mut writer, key) = first_owner();
    let whole = write(&mut writer, &key, None);
    let (mut fixture, _) = first_owner();
    let metadata = decode(&fixture, &key, &whole).without_values();
    let metadata = encoded_record(&locate(&fixture, &key).0, metadata);
    let get = get(&mut fixture, &key);
    for _ in 0..2 {
        respond_to_fetch(&mut fixture, ReplicaKeyState::Present(metadata.clone()), true, true);
    }
    respond_to_fetch(&mut fixture, ReplicaKeyState::Present(whole), true, false);
    assert_eq!(fixture.expect_get_reply(get).siblings[0].value.as_deref(), Some(&b"value"[..]));
}

#[test]
fn strong_read_contacts_both_rings_during_ring_change() {
    let (mut fixture, key) = first_owner();
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 4]));
    get(&mut fixture, &key);
    assert_eq!(take_fetches(&mut fixture).len(), 3);
}

fn gc_messages(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, GcMessage))> {
    fixture.take_sent_messages(|message| match message {
        Message::Gc { id, body } => Some((*id, body.clone())),
        _ => None,
    })
}

#[test]
fn strong_tombstone_is_reproposed_once_after_failed_gc_vote() {
    let (mut fixture, key) = first_owner();
    fixture.node.shared.cluster.limits.tombstone_age = Duration::ZERO;
    fixture.request(Request::Delete(WriteRequest {
        bucket: "strong".to_owned(),
        key: key.clone().into(),
        op_id: Bytes::from_static(&[9; 16]),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    }));
    let tombstone = grant_all_votes(&mut fixture, &key).remove(0);
    let record_key = locate(&fixture, &key).0;
    let proposed = (digest(&decode(&fixture, &key, &tombstone)), GcAction::Purge);
    fixture.node.components.gc.candidates.enqueue(record_key, proposed);
    fixture.advance_ms(1_100);
    for (from, (id, _)) in gc_messages(&mut fixture) {
        let body = GcMessage::Voted {
            readiness: GcReadiness::Ready,
            gc_epoch: GcEpoch::ZERO,
            agreed: vec![false],
        };
        fixture.receive_from(from, Message::Gc { id, body });
    }
    assert_eq!(grant_all_votes(&mut fixture, &key).len(), 1);
}

/// A node must not agree to garbage-collect a state from a ring epoch that it has not reached. The
/// GC would block the Paxos rounds of that epoch.
#[test]
fn gc_vote_rejects_strong_state_from_later_epoch() {
    let (mut writer, key) = first_owner();
    let later = writer.config().with_data_dir_ids(&[], String::new());
    writer.adopt_config(&later);
    let value = write(&mut writer, &key, None);
    let (mut fixture, _) = first_owner();
    let (record_key, _) = locate(&fixture, &key);
    let candidate = Candidate {
        record_key: record_key.clone(),
        digest: digest(&decode(&fixture, &key, &value)),
        action: GcAction::PruneVector,
    };
    let table = Table::Objects;
    let key = record_key.store_key();
    fixture.write_to_disk(vec![Write::Put { table, key, value }]);
    for expected in [false, true] {
        let body = GcMessage::Vote {
            is_second_vote: false,
            epoch: fixture.config().epoch,
            slot: slot_of_token(record_key.token),
            candidates: vec![candidate.clone()],
        };
        fixture.receive(2, Message::Gc { id: RpcId(1), body });
        let (_, (_, response)) = gc_messages(&mut fixture).remove(0);
        assert!(matches!(response, GcMessage::Voted { agreed, .. } if agreed == [expected]));
        fixture.adopt_config(&later);
    }
}

#[test]
fn proposal_behind_hung_disk_read_ends_at_deadline() {
    let (mut fixture, key) = first_owner();
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    fixture.put(&key, |write| {
        write.bucket = "strong".to_owned();
        write.timeout_ms = 1_000;
    });
    assert_eq!(fixture.drop_held_completions(), 1);
    let record_key = locate(&fixture, &key).0;
    assert!(fixture.node.components.operations.strong_key_proposer(&record_key).is_some());
    fixture.advance_ms(1_100);
    assert!(fixture.node.components.operations.strong_key_proposer(&record_key).is_none());
}

#[test]
fn strong_read_returns_value_that_expires_during_consensus() {
    let (mut fixture, key) = first_owner();
    let record = write(&mut fixture, &key, Some(100));
    let get = get(&mut fixture, &key);
    for _ in 0..2 {
        respond_to_fetch(&mut fixture, ReplicaKeyState::Absent, false, false);
    }
    // A rejection of the repair makes this node propose the state again.
    let (from, (id, _)) = paxos_requests(&mut fixture).remove(0);
    let promised = decode(&fixture, &key, &record).ballot().unwrap().round;
    let vote = StrongVote::Rejected { promised };
    fixture.receive_from(from, Message::StrongVoted { id, vote });
    fixture.advance_ms(150);
    grant_all_votes(&mut fixture, &key);
    assert_eq!(fixture.expect_get_reply(get).siblings.len(), 1);
}

/// Returns two nodes that received a key's state through a repair, and the record key. The first has promised
/// the round of that state, and the second a higher one.
fn repaired_acceptors() -> ([Fixture; 2], RecordKey) {
    let (mut writer, key) = first_owner();
    let record = write(&mut writer, &key, None);
    let round = decode(&writer, &key, &record).ballot().unwrap().round;
    let higher = Round { sequence: HlcTimestamp::next(round.sequence), ..round };
    let (record_key, _) = locate(&writer, &key);
    let fixtures = [round, higher].map(|round| {
        let (mut fixture, _) = first_owner();
        let id = RpcId(1);
        let epoch = fixture.config().epoch;
        let request = StrongRequest::Prepare { key: record_key.clone(), round };
        fixture.receive(2, Message::Strong { id, epoch, request });
        let copy = fixture.node.shared.cluster.build_replicate_message(
            &record_key,
            id,
            &record,
            GcEpoch::ZERO,
            None,
        );
        fixture.receive(3, copy);
        fixture
    });
    (fixtures, record_key)
}

#[test]
fn repaired_strong_record_counts_as_accepted_unless_higher_ballot_was_promised() {
    let (fixtures, record_key) = repaired_acceptors();
    let accepted = fixtures.map(|fixture| {
        let stored = &fixture.table_contents(Table::Objects)[0].1;
        let stored = format::decode(&record_key, stored).unwrap();
        assert!(stored.version_set.ballot().is_some());
        stored.vote.unwrap().accepted
    });
    assert_eq!(accepted, [true, false]);
}

/// A query trusts rows with equal digests, but a higher round may still replace an unaccepted state.
#[test]
fn strong_query_row_has_digest_only_if_accepted() {
    let (fixtures, record_key) = repaired_acceptors();
    let has_digest = fixtures.map(|mut fixture| {
        let kind = RangeReadPurpose::Items { collection: record_key.clone(), values: true };
        let page =
            fixture.serve_range_read_locally(&ReadRange::new(kind, StoreRange::default(), 1));
        page.unwrap().rows[0].digest.is_some()
    });
    assert_eq!(has_digest, [true, false]);
}

/// Only n2 has accepted a write. A get may ignore it, but a feed must not: its cursor passes n2's entry.
#[test]
fn strong_feed_returns_write_that_only_one_replica_has_accepted() {
    let (mut writer, key) = first_owner();
    let record = write(&mut writer, &key, None);
    let options = BucketOptions { feed_ms: Some(3_600_000), ..BucketOptions::default() };
    let mut fixture = with_options("strong", options);
    let name = Row { key: locate(&fixture, &key).0.store_key(), digest: Some(1), ..Row::default() };
    let page = fixture.request(Request::Feed(FeedRequest {
        bucket: "strong".to_owned(),
        limit: 10,
        timeout_ms: 5_000,
        ..FeedRequest::default()
    }));
    for read in fixture.take_range_reads() {
        let listed = Vec::from_iter((read.to == member_id(2)).then(|| name.clone()));
        fixture.receive_peer_page(&read, Ok(crate::feeds::tests::peer_page(read.to, listed)));
    }
    // The read asks a majority, and then the third owner.
    for _ in 0..2 {
        for (from, id) in take_fetches(&mut fixture) {
            let state = if from == member_id(2) {
                ReplicaKeyState::Present(record.clone())
            } else {
                ReplicaKeyState::Absent
            };
            let response = Message::Fetched {
                id,
                reply: FetchReply {
                    state,
                    suspect: false,
                    digest: false,
                    gc_epoch: GcEpoch::ZERO,
                    accepted: true,
                },
            };
            fixture.receive_from(from, response);
        }
    }
    grant_all_votes(&mut fixture, &key);
    let Some(Response::Feed(page)) = fixture.reply_for(page) else {
        panic!("{:?}", fixture.reply_for(page));
    };
    assert_eq!(page.changes[0].version, Some(1));
}

#[test]
fn strong_write_needs_majority_in_both_rings() {
    let (mut fixture, key) = first_owner();
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 4]));
    let put = strong_put(&mut fixture, &key);
    // Only n3 promises and accepts. With n1, that is a majority of the old owners alone.
    for _ in 0..2 {
        let (_, (id, request)) =
            paxos_requests(&mut fixture).into_iter().find(|(to, _)| *to == member_id(3)).unwrap();
        let vote = if let StrongRequest::Accept { record, .. } = request {
            StrongVote::accepted(decode(&fixture, &key, &record).ballot().unwrap())
        } else {
            let record = encoded_record(&locate(&fixture, &key).0, VersionSet::new());
            StrongVote::Promised { record, gc_epoch: GcEpoch::ZERO }
        };
        fixture.receive(3, Message::StrongVoted { id, vote });
    }
    assert!(fixture.reply_for(put).is_none());
    fixture.advance_ms(500);
    grant_all_votes(&mut fixture, &key);
    fixture.expect_written(put);
}

#[test]
fn former_owner_hands_off_superseded_strong_state() {
    let (mut fixture, key) = first_owner();
    write(&mut fixture, &key, None);
    fixture.adopt_config(&stable_config(&fixture.config(), &[2, 3, 4]));
    assert_eq!(fixture.table_contents(Table::Objects).len(), 1);
    for (owner, id) in fixture.take_handoffs() {
        fixture.ack_handoff(owner, id, WriteAck::Durable, &VersionVector::new());
    }
    assert_eq!(fixture.table_contents(Table::Objects), []);
}

#[test]
fn former_replica_deletes_paxos_promise_without_value_and_skips_handoff() {
    let (mut fixture, key) = first_owner();
    strong_put(&mut fixture, &key);
    fixture.advance_ms(10_000);
    assert_eq!(fixture.table_contents(Table::Objects).len(), 1);
    fixture.adopt_config(&stable_config(&fixture.config(), &[2, 3, 4]));
    assert_eq!(fixture.take_handoffs(), []);
    assert_eq!(fixture.table_contents(Table::Objects), []);
}

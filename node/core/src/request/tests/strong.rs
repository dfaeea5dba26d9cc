//! Strong keys with three owners: lost rounds, reads that meet different states, and collection.

use std::time::Duration;

use quorate_wire::WriteReply;

use super::*;
use crate::{
    gc::GcCandidate,
    message::{
        gc::{Candidate, GcReadiness, Goal},
        strong::StrongMessage,
    },
    node::fixture::moving,
    request::timing::time_in_id,
    storage::{RecordKey, Table, Write, format},
    versions::{Container, Stamp, digest, strong::Round},
};

/// The address and the owners of a strong key.
fn locate(bench: &Bench, key: &str) -> (RecordKey, Vec<NodeId>) {
    let cluster = &bench.node.shared.cluster;
    let bucket = cluster.catalogue.find("strong").unwrap();
    let address = cluster.record_key(&bucket, &Bytes::copy_from_slice(key.as_bytes()));
    let owners = cluster.owners(&address);
    (address, owners)
}

/// A node, and a strong key of which it is the first owner.
fn first_owner() -> (Bench, String) {
    let bench = with_bucket("strong");
    let mut keys = (0..1_000).map(|number| number.to_string());
    let key = keys.find(|key| locate(&bench, key).1[0] == node(1));
    (bench, key.unwrap())
}

fn decode(bench: &Bench, key: &str, record: &Bytes) -> Container {
    format::decode(&locate(bench, key).0, record)
        .unwrap()
        .container
}

fn questions(bench: &mut Bench) -> Vec<(NodeId, (RpcId, StrongMessage))> {
    bench.take(|message| match message {
        Message::Strong { id, body } => Some((*id, body.clone())),
        _ => None,
    })
}

/// The other owners promise and accept, until nothing more is asked. Returns the proposed records.
fn agree(bench: &mut Bench, key: &str) -> Vec<Bytes> {
    let mut proposed = Vec::new();
    while let Some((from, (id, question))) = questions(bench).pop() {
        let body = if let StrongMessage::Accept { record, .. } = question {
            let ballot = decode(bench, key, &record).ballot().unwrap();
            proposed.push(record);
            StrongMessage::accepted(ballot)
        } else {
            StrongMessage::Promised {
                record: record(&locate(bench, key).0, Container::new()),
                generation: 0,
            }
        };
        bench.answer(from, Message::Strong { id, body });
    }
    proposed
}

/// Writes a key, and returns its record.
fn write(bench: &mut Bench, key: &str, ttl_ms: Option<u64>) -> Bytes {
    let put = bench.put(key, |write| {
        (write.bucket, write.ttl_ms) = ("strong".to_owned(), ttl_ms);
    });
    let record = agree(bench, key).remove(0);
    bench.written(put);
    record
}

fn get(bench: &mut Bench, key: &str) -> u64 {
    bench.ask(Request::Get(GetRequest {
        bucket: "strong".to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        timeout_ms: 5_000,
        ..GetRequest::default()
    }))
}

/// The one owner that was asked answers. Returns who that was.
fn show(bench: &mut Bench, state: ReplicaState, accepted: bool, digest: bool) -> NodeId {
    let [(from, id)] = fetches(bench)[..] else {
        panic!("one owner is asked at a time");
    };
    let (suspect, generation) = (false, 0);
    bench.answer(
        from,
        Message::Fetched {
            id,
            state,
            suspect,
            digest,
            generation,
            accepted,
        },
    );
    from
}

#[test]
fn a_proposer_that_most_owners_refuse_begins_a_higher_round_soon() {
    let (mut bench, key) = first_owner();
    bench.put(&key, |write| "strong".clone_into(&mut write.bucket));
    for (from, (id, question)) in questions(&mut bench) {
        let StrongMessage::Prepare { round, .. } = question else {
            panic!("promises come first");
        };
        let stamp = Stamp::next(round.stamp);
        let promised = Round { stamp, ..round };
        let body = StrongMessage::Refused { promised };
        bench.answer(from, Message::Strong { id, body });
    }
    bench.pass(20);
    assert_eq!(questions(&mut bench).len(), 2);
}

fn strong_put(bench: &mut Bench, key: &str) -> u64 {
    bench.put(key, |write| "strong".clone_into(&mut write.bucket))
}

#[test]
fn a_slow_proposal_on_the_first_node_is_retried_by_another_owner() {
    let (mut bench, key) = first_owner();
    let put = strong_put(&mut bench, &key);
    assert_eq!(questions(&mut bench).len(), 2, "this node proposes");
    assert!(forwards(&mut bench).is_empty());
    bench.pass(1_100);
    let (to, (id, write)) = forwards(&mut bench).remove(0);
    assert!(write.retry, "the first proposal may still win");
    let response = Response::Written(WriteReply::default());
    bench.answer(to, Message::Forwarded { id, response });
    bench.written(put);
}

#[test]
fn an_owner_that_cannot_propose_asks_another_one_at_once() {
    let (mut bench, key) = first_owner();
    let suspended = bench.config().suspending(&[node(1)], String::new());
    bench.adopt(&suspended);
    strong_put(&mut bench, &key);
    assert_eq!(questions(&mut bench), []);
    let (_, (_, write)) = forwards(&mut bench).remove(0);
    assert!(!write.retry, "nothing was proposed");
}

#[test]
fn a_put_without_a_ttl_ends_the_ttl_of_the_key() {
    let (mut bench, key) = first_owner();
    let expiries = [Some(60_000), None].map(|ttl_ms| {
        let record = write(&mut bench, &key, ttl_ms);
        decode(&bench, &key, &record).expires_at_ms().is_some()
    });
    assert_eq!(expiries, [true, false]);
}

#[test]
fn only_a_uuid_of_version_7_has_a_time() {
    let id = |version: u128| 1_000 << 80 | version << 76 | 0b10 << 62;
    assert_eq!([id(7), id(4)].map(time_in_id), [1_000, 0]);
}

#[test]
fn a_read_asks_all_owners_before_it_has_the_newest_state_accepted() {
    let (mut bench, key) = first_owner();
    write(&mut bench, &key, None);
    let get = get(&mut bench, &key);
    show(&mut bench, ReplicaState::Absent, true, false);
    assert_eq!(questions(&mut bench), [], "the third owner may have it");
    show(&mut bench, ReplicaState::Absent, false, false);
    let asked: Vec<NodeId> = bench.sent.iter().map(|(to, _)| *to).collect();
    assert!(asked.contains(&node(2)) && asked.contains(&node(3)));
    agree(&mut bench, &key);
    assert_eq!(bench.got(get).version, Some(1));
}

#[test]
fn a_read_that_a_later_write_overtakes_does_not_wait_for_its_timer() {
    let (mut bench, key) = first_owner();
    let record = write(&mut bench, &key, None);
    let get = get(&mut bench, &key);
    for _ in 0..2 {
        show(&mut bench, ReplicaState::Absent, false, false);
    }
    let (from, (id, _)) = questions(&mut bench).remove(0);
    let mut later = decode(&bench, &key, &record).ballot().unwrap();
    later.n += 1;
    let body = StrongMessage::accepted(later);
    bench.answer(from, Message::Strong { id, body });
    agree(&mut bench, &key);
    assert_eq!(bench.got(get).version, Some(1));
}

#[test]
fn a_read_fetches_the_value_from_an_owner_that_has_the_agreed_state() {
    let (mut writer, key) = first_owner();
    let whole = write(&mut writer, &key, None);
    let (mut bench, _) = first_owner();
    let outline = decode(&bench, &key, &whole).without_values();
    let outline = record(&locate(&bench, &key).0, outline);
    let get = get(&mut bench, &key);
    for _ in 0..2 {
        show(
            &mut bench,
            ReplicaState::Present(outline.clone()),
            true,
            true,
        );
    }
    show(&mut bench, ReplicaState::Present(whole), true, false);
    assert_eq!(
        bench.got(get).siblings[0].value.as_deref(),
        Some(&b"value"[..])
    );
}

#[test]
fn during_a_ring_change_a_read_asks_the_owners_of_both_rings_at_once() {
    let (mut bench, key) = first_owner();
    bench.adopt(&moving(&bench.config(), &[1, 2, 4]));
    get(&mut bench, &key);
    assert_eq!(fetches(&mut bench).len(), 3);
}

fn gc_messages(bench: &mut Bench) -> Vec<(NodeId, (RpcId, GcMessage))> {
    bench.take(|message| match message {
        Message::Gc { id, body } => Some((*id, body.clone())),
        _ => None,
    })
}

#[test]
fn a_tombstone_that_two_owners_do_not_agree_to_is_proposed_again_once() {
    let (mut bench, key) = first_owner();
    bench.node.shared.cluster.limits.tombstone_age = Duration::ZERO;
    bench.ask(Request::Delete(WriteRequest {
        bucket: "strong".to_owned(),
        key: key.clone().into(),
        op_id: Bytes::from_static(&[9; 16]),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    }));
    let tombstone = agree(&mut bench, &key).remove(0);
    let found = GcCandidate::of(&locate(&bench, &key).0, &decode(&bench, &key, &tombstone));
    bench
        .node
        .parts
        .gc
        .candidates
        .found(vec![found.unwrap()], |_| true);
    bench.pass(1_100);
    for (from, (id, _)) in gc_messages(&mut bench) {
        let body = GcMessage::Voted {
            readiness: GcReadiness::Good,
            generation: 0,
            agreed: vec![false],
        };
        bench.answer(from, Message::Gc { id, body });
    }
    assert_eq!(agree(&mut bench, &key).len(), 1);
}

/// The fence would be in a later epoch than the ring.
#[test]
fn a_state_from_a_later_epoch_is_not_collected() {
    let (mut writer, key) = first_owner();
    let later = writer.config().naming(&[], String::new());
    writer.adopt(&later);
    let value = write(&mut writer, &key, None);
    let (mut bench, _) = first_owner();
    let (address, _) = locate(&bench, &key);
    let candidate = Candidate {
        place: address.clone(),
        digest: digest(&decode(&bench, &key, &value)),
        goal: Goal::Compact,
    };
    let (table, key) = (Table::Objects, address.store_key());
    bench.write(vec![Write::Put { table, key, value }]);
    for expected in [false, true] {
        let body = GcMessage::Vote {
            epoch: bench.config().epoch,
            slot: slot_of(address.token),
            candidates: vec![candidate.clone()],
        };
        bench.hear(2, Message::Gc { id: RpcId(1), body });
        let (_, (_, answer)) = gc_messages(&mut bench).remove(0);
        assert!(matches!(answer, GcMessage::Voted { agreed, .. } if agreed == [expected]));
        bench.adopt(&later);
    }
}

//! Tests that the replica panics on a violated invariant, but never on a record from a peer.

use quorate_model::{
    storage::{
        Command, RecordKey, Table,
        format::{self, Record},
    },
    versions::VersionSet,
};
use quorate_runtime::{
    context::SharedState,
    fixtures::{record_key, shared_state},
    replica::{IncomingMerge, Job, JobRequester},
};
use quorate_wire::{BucketChange, BucketOptions, GetRequest, Mode, Request, UpdateKind};

use crate::node::fixture::Fixture;

const MODES: [Mode; 4] = [Mode::Siblings, Mode::Lww, Mode::Counter, Mode::Strong];

fn merge(shared: &mut SharedState, key: &RecordKey, state: VersionSet) {
    let record = Record::from_version_set(state);
    let bytes = format::encode(key, &record);
    let merge = IncomingMerge::from_peer_record(record, bytes, shared.replica.gc_epoch(key.token));
    shared.cx().submit_job_for_requester(JobRequester::Nobody, key, Job::Merge(merge));
}

/// Returns the name of the test bucket that has this mode.
fn bucket(mode: Mode) -> String {
    format!("{mode:?}")
}

fn write(fixture: &mut Fixture, mode: Mode, key: &str) -> u64 {
    fixture.put(key, |write| {
        write.bucket = bucket(mode);
        write.value = Some("1".into());
        if mode == Mode::Counter {
            write.update = UpdateKind::Increment;
        }
    })
}

/// Returns a node with a bucket of each mode, and a state of each mode.
fn node_with_all_modes() -> (Fixture, Vec<VersionSet>) {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    for mode in MODES {
        let options = BucketOptions { mode: Some(mode), ..BucketOptions::default() };
        fixture.request(BucketChange::Create(options).for_bucket(bucket(mode)).with_timeout(0));
        fixture.advance_ms(1_000);
        for _ in 0..2 {
            let request = write(&mut fixture, mode, "sample");
            fixture.expect_written(request);
        }
    }
    let states = fixture.table_contents(Table::Objects).into_iter().map(|(key, bytes)| {
        format::decode(&RecordKey::parse_store_key(&key).unwrap(), &bytes).unwrap().version_set
    });
    (fixture, states.collect())
}

#[test]
#[should_panic(expected = "writes complete in order")]
fn out_of_order_write_completion_panics() {
    let (_, states) = node_with_all_modes();
    let mut shared = shared_state(1);
    for name in ["a", "b"] {
        let key = record_key(&shared.cluster, name);
        merge(&mut shared, &key, states[0].clone());
    }
    let mut writes = Vec::new();
    while let Some(command) = shared.replica.poll_store_command() {
        if let Command::Read { io_id, .. } = command {
            shared.replica.on_read_completed(shared.out.io_id_counter(), io_id, [Ok(None)]);
        } else {
            writes.push(command.io_id());
        }
    }
    for io_id in writes.into_iter().rev() {
        shared.replica.on_store_write_completed(shared.out.io_id_counter(), io_id, true);
    }
}

#[test]
fn records_of_wrong_bucket_mode_do_not_panic() {
    let (mut fixture, mut states) = node_with_all_modes();
    states.push(VersionSet::new());
    let pairs = states.iter().flat_map(|first| states.iter().map(move |second| [first, second]));
    let mut requests = Vec::new();
    for (number, pair) in pairs.enumerate() {
        for mode in MODES {
            let name = number.to_string();
            let cluster = &fixture.node.shared.cluster;
            let found = cluster.catalogue.find(&bucket(mode)).unwrap();
            let key = cluster.record_key(&found, &name.clone().into(), &[]);
            for _ in 0..2 {
                for state in pair {
                    merge(&mut fixture.node.shared, &key, state.clone());
                }
                let get = GetRequest {
                    bucket: bucket(mode),
                    key: key.key.clone(),
                    ..GetRequest::default()
                };
                requests.push(fixture.request(Request::Get(get)));
                requests.push(write(&mut fixture, mode, &name));
            }
        }
    }
    fixture.advance_ms(6_000);
    assert!(requests.into_iter().all(|request| fixture.reply_for(request).is_some()));
}

//! Conditions are exact on a healthy cluster, and a write replaces only what its client has seen.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::storage::Table;
use quorate_sim::{Options, test_cluster::TestCluster, world::clock::unix_ms};
use quorate_wire::{
    BucketChange, BucketOptions, Condition, ErrorCode, GetReply, GetRequest, Mode, Request,
    Response, UpdateKind, WriteBasis, WriteReply, WriteRequest,
};

const BUCKET: &str = "races";
const TIMEOUT_MS: u32 = 5_000;
const NODES: usize = 5;
const MODES: [Mode; 5] = [Mode::Siblings, Mode::Lww, Mode::Document, Mode::Counter, Mode::Strong];

/// One key in a cluster of five nodes.
struct Key {
    cluster: TestCluster,
    mode: Mode,
    last_op_id: u128,
}

impl Key {
    fn new(mode: Mode) -> Self {
        Self::with(mode, Options::fault_free(1))
    }

    fn with(mode: Mode, options: Options) -> Self {
        let mut cluster = TestCluster::with_options(options);
        cluster.world.upgrade.old_nodes.clear();
        let settings = BucketOptions { mode: Some(mode), ..BucketOptions::default() };
        let serial = cluster.start_bucket(0, BucketChange::Create(settings).for_bucket(BUCKET));
        cluster.await_bucket(serial).expect("there are no faults");
        cluster.wait(1_000);
        Self { cluster, mode, last_op_id: 0 }
    }

    /// Returns a put of `value`, or an increment by one if the key is a counter.
    fn put(&mut self, value: &str, condition: Condition, context: Option<Bytes>) -> WriteRequest {
        self.last_op_id += 1;
        let is_counter = self.mode == Mode::Counter;
        WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "k".into(),
            value: Some(if is_counter { "1" } else { value }.to_owned().into()),
            update: if is_counter { UpdateKind::Increment } else { UpdateKind::Set },
            op_id: Bytes::copy_from_slice(&self.last_op_id.to_be_bytes()),
            condition,
            context,
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        }
    }

    fn delete(&mut self, context: Option<Bytes>) -> WriteRequest {
        WriteRequest {
            value: None,
            update: UpdateKind::Set,
            ..self.put("", Condition::None, context)
        }
    }

    fn start(&mut self, node: usize, write: WriteRequest) -> u64 {
        let kind = if write.value.is_some() { Request::Put } else { Request::Delete };
        self.cluster.start_admin(node, kind(write), TIMEOUT_MS)
    }

    fn outcome(&mut self, serial: u64) -> Result<WriteReply, ErrorCode> {
        match self.cluster.await_admin(serial) {
            Some(Response::Written(reply)) => Ok(reply),
            Some(Response::Error(error)) => Err(error.code),
            other => panic!("{other:?}"),
        }
    }

    fn send(&mut self, node: usize, write: WriteRequest) -> Result<WriteReply, ErrorCode> {
        let serial = self.start(node, write);
        self.outcome(serial)
    }

    fn write(
        &mut self,
        value: &str,
        condition: Condition,
        context: Option<Bytes>,
    ) -> Result<WriteReply, ErrorCode> {
        let put = self.put(value, condition, context);
        self.send(0, put)
    }

    /// Sends one write through each node at the same moment, and returns how many have succeeded.
    fn race(&mut self, write: impl Fn(&mut Self, usize) -> WriteRequest) -> usize {
        let mut serials = Vec::new();
        for node in 0..NODES {
            let write = write(self, node);
            serials.push(self.start(node, write));
        }
        let errors: Vec<_> = serials.into_iter().filter_map(|it| self.outcome(it).err()).collect();
        assert!(errors.iter().all(|code| *code == ErrorCode::Conflict), "{errors:?}");
        NODES - errors.len()
    }

    fn get(&mut self) -> GetReply {
        let (bucket, key) = (BUCKET.to_owned(), "k".into());
        let get = GetRequest { bucket, key, timeout_ms: TIMEOUT_MS, ..GetRequest::default() };
        match self.cluster.request(1, Request::Get(get), TIMEOUT_MS) {
            Some(Response::Got(got)) => got,
            other => panic!("{other:?}"),
        }
    }

    fn values(&mut self) -> Vec<Bytes> {
        let siblings = self.get().siblings;
        assert!(siblings.iter().all(|version| version.conflicts.is_empty()));
        siblings.into_iter().filter_map(|version| version.value).collect()
    }

    fn owners(&self) -> Vec<usize> {
        let all = &self.cluster.world.processes;
        (0..NODES).filter(|node| !all[*node].disk.keys(Table::Objects).is_empty()).collect()
    }
}

#[test]
fn racing_conditions_have_one_winner_in_every_mode() {
    for mode in MODES {
        let mut key = Key::new(mode);
        let claim =
            |key: &mut Key, node| key.put(&format!(r#"{{"n":{node}}}"#), Condition::IfAbsent, None);
        assert_eq!(key.race(claim), 1, "{mode:?}");
        if mode != Mode::Counter {
            let read = key.get().context;
            let swap = |key: &mut Key, _| key.put(r#"{"n":9}"#, Condition::IfMatch, read.clone());
            assert_eq!(key.race(swap), 1, "{mode:?}");
        }
        assert_eq!(key.values().len(), 1);
    }
}

#[test]
fn racing_edits_conflict_only_in_the_same_field() {
    let mut key = Key::new(Mode::Document);
    let create = |key: &mut Key, _| key.put(r#"{"n":0}"#, Condition::IfFieldsMatch, None);
    assert_eq!(key.race(create), 1);
    let read = key.get().context;
    let edit = |key: &mut Key, text: &str| key.put(text, Condition::IfFieldsMatch, read.clone());
    assert_eq!(key.race(|key, _| edit(key, r#"{"n":1}"#)), 1);
    assert_eq!(key.race(|key, node| edit(key, &format!(r#"{{"n":0,"{node}":0}}"#))), NODES);
    assert_eq!(key.values(), [r#"{"0":0,"1":0,"2":0,"3":0,"4":0,"n":1}"#]);
}

#[test]
fn delete_that_races_with_an_edit_leaves_no_fragment() {
    let mut key = Key::new(Mode::Document);
    for (editor, deleter) in (0..NODES).flat_map(|one| (0..NODES).map(move |other| (one, other))) {
        key.write(r#"{"user":"anna","hits":0}"#, Condition::None, None).unwrap();
        let read = key.get().context;
        let edit = key.put(r#"{"user":"anna","hits":1}"#, Condition::None, read);
        let delete = WriteRequest { blind: true, ..key.delete(None) };
        let (edit, delete) = (key.start(editor, edit), key.start(deleter, delete));
        assert!(matches!(key.outcome(edit), Ok(_) | Err(ErrorCode::Conflict)));
        key.outcome(delete).unwrap();
        assert!(key.values().is_empty(), "through nodes {editor} and {deleter}");
    }
}

#[test]
fn if_exists_needs_a_value_in_every_mode() {
    for mode in MODES {
        let mut key = Key::new(mode);
        assert_eq!(
            key.write("{}", Condition::IfExists, None),
            Err(ErrorCode::Conflict),
            "{mode:?}"
        );
        key.write("{}", Condition::None, None).unwrap();
        key.write("{}", Condition::IfExists, None).unwrap();
        let read = key.get().context;
        let delete = |key: &mut Key, _| WriteRequest {
            condition: Condition::IfExists,
            ..key.delete(read.clone())
        };
        assert_eq!(key.race(delete), 1, "{mode:?}");
        assert_eq!(
            key.write("{}", Condition::IfExists, None),
            Err(ErrorCode::Conflict),
            "{mode:?}"
        );
    }
}

#[test]
fn delete_with_an_empty_context_fails_if_it_leaves_a_value() {
    for mode in MODES {
        let mut key = Key::new(mode);
        for has_value in [false, true] {
            let delete = WriteRequest { basis: Some(WriteBasis::MissingKey), ..key.delete(None) };
            let is_rejected = has_value && mode != Mode::Lww;
            assert_eq!(key.send(0, delete).err(), is_rejected.then_some(ErrorCode::Conflict));
            assert_eq!(key.values().len(), usize::from(is_rejected), "{mode:?}");
            key.write("{}", Condition::None, None).unwrap();
        }
    }
}

#[test]
fn context_of_a_write_replaces_only_that_write() {
    let mut key = Key::new(Mode::Siblings);
    key.write("laptop", Condition::None, None).unwrap();
    let mut context = None;
    for node in 0..NODES {
        key.cluster.wait(10);
        let put = key.put(&format!("phone {node}"), Condition::None, context);
        context = key.send(node, put).unwrap().context_for_next_write().cloned();
    }
    assert_eq!(key.write("", Condition::IfMatch, context), Err(ErrorCode::Conflict));
    assert_eq!(key.values(), ["laptop", "phone 4"]);
}

#[test]
fn context_of_a_renewal_deletes_what_was_read_or_fails() {
    let mut key = Key::new(Mode::Siblings);
    key.write("value", Condition::None, None).unwrap();
    for read in [None, key.get().context] {
        let expected = read.is_none().then_some(ErrorCode::Conflict);
        let put = key.put("", Condition::None, read);
        let renewed =
            key.send(0, WriteRequest { update: UpdateKind::Renew, ttl_ms: Some(0), ..put });
        let delete = key.delete(renewed.unwrap().context_for_next_write().cloned());
        assert_eq!(key.send(0, delete).err(), expected);
    }
    assert!(key.values().is_empty());
}

#[test]
fn delayed_write_takes_effect_on_the_state_that_it_finds() {
    for mode in [Mode::Lww, Mode::Document] {
        let mut key = Key::new(mode);
        let issued_ms = unix_ms(key.cluster.world.now);
        key.cluster.wait(1_000);
        key.write("{}", Condition::None, None).unwrap();
        let delete = WriteRequest { blind: true, ..key.delete(None) };
        let issued = if mode == Mode::Document { issued_ms } else { 0 };
        key.send(0, WriteRequest { issued_ms: issued, ..delete }).unwrap();
        let claim = WriteRequest { issued_ms, ..key.put(r#"{"a":1}"#, Condition::IfAbsent, None) };
        key.send(0, claim).unwrap();
        assert_eq!(key.values(), [r#"{"a":1}"#], "{mode:?}");
    }
}

#[test]
fn condition_stays_with_a_coordinator_whose_disk_is_slow() {
    for slow in 0..NODES {
        let mut options = Options::fault_free(1);
        options.limits.cache_bytes_max = 0;
        let mut key = Key::with(Mode::Siblings, options);
        key.cluster.world.hang_reads(slow);
        let serials = [0, 1, 2, 3, 4].map(|node| {
            let claim = key.put("mine", Condition::IfAbsent, None);
            key.start(node, claim)
        });
        key.cluster.wait(400);
        key.cluster.world.resume_reads(slow);
        let errors: Vec<_> = serials.into_iter().filter_map(|it| key.outcome(it).err()).collect();
        assert_eq!(errors, [ErrorCode::Conflict; NODES - 1], "node {slow}");
    }
}

#[test]
fn siblings_arrive_oldest_first() {
    let mut key = Key::new(Mode::Siblings);
    for (value, node) in (0..NODES).chain((0..NODES).rev()).enumerate() {
        key.cluster.wait(10);
        let put = key.put(&value.to_string(), Condition::None, None);
        key.send(node, put).unwrap();
    }
    assert_eq!(key.values().concat(), b"0123456789");
}

#[test]
fn conditional_writes_continue_while_any_owner_is_paused() {
    let mut key = Key::new(Mode::Siblings);
    key.write("0", Condition::None, None).unwrap();
    key.cluster.wait(100);
    for paused in key.owners() {
        let read = key.get().context;
        key.cluster.world.pause(paused);
        let put = key.put("1", Condition::IfMatch, read);
        key.send((paused + 1) % NODES, put).unwrap();
        key.cluster.world.resume(paused);
        key.cluster.wait(3_000);
        assert_eq!(key.values(), ["1"]);
    }
}

#[test]
fn racing_updates_have_one_winner() {
    for mode in [Mode::Siblings, Mode::Lww, Mode::Document, Mode::Strong] {
        let mut key = Key::new(mode);
        for round in 0..2 {
            let read = key.get().context.filter(|_| round > 0);
            let update = |key: &mut Key, node| {
                key.put(&format!(r#"{{"n{node}":{round}}}"#), Condition::IfUnchanged, read.clone())
            };
            assert_eq!(key.race(update), 1, "{mode:?}");
        }
    }
}

#[test]
fn update_succeeds_on_both_sides_as_soon_as_any_owner_is_cut_off() {
    for position in 0..3 {
        let mut options = Options::fault_free(1);
        options.workload.timeout = Duration::from_millis(TIMEOUT_MS.into());
        let mut key = Key::with(Mode::Siblings, options);
        key.write("0", Condition::None, None).unwrap();
        key.cluster.wait(100);
        let (read, alone) = (key.get().context, key.owners()[position]);
        let cut = |key: &mut Key, is_cut| {
            for other in (0..NODES).filter(|other| *other != alone) {
                key.cluster.world.network.set_cut(alone, other, is_cut);
                key.cluster.world.network.set_cut(other, alone, is_cut);
            }
        };
        cut(&mut key, true);
        let small =
            WriteRequest { w: Some(1), ..key.put("1", Condition::IfUnchanged, read.clone()) };
        let large = key.put("2", Condition::IfUnchanged, read);
        for serial in [key.start(alone, small), key.start((alone + 1) % NODES, large)] {
            key.outcome(serial).unwrap();
        }
        cut(&mut key, false);
        key.cluster.wait(60_000);
        let mut values = key.values();
        values.sort();
        assert_eq!(values, ["1", "2"]);
    }
}

#[test]
fn new_conditions_and_contexts_wait_for_finalize() {
    let mut key = Key::with(Mode::Document, Options { upgrades: true, ..Options::fault_free(1) });
    assert_eq!(key.write("{}", Condition::IfExists, None), Err(ErrorCode::InvalidArgument));
    key.write(r#"{"a":1}"#, Condition::IfFieldsMatch, None).unwrap();
    key.cluster.wait(10);
    let reply = key.write(r#"{"a":2}"#, Condition::IfFieldsMatch, None).unwrap();
    assert_eq!(reply.context_for_next_write(), None);
    assert_eq!(reply.siblings[0].conflicts["/a"], ["1"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn random_conditional_writes_never_become_siblings_on_a_healthy_cluster() {
    for seed in 0..6 {
        let report = quorate_sim::run(Options::healthy_with_races(seed), false);
        assert!(report.violation.is_none(), "seed {seed}: {:?}", report.violation);
    }
}

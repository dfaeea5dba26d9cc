//! How operations are woken, answered and ended.

use super::*;
use crate::{
    node::fixture::{Fixture, node, shared},
    runtime::context::Shared,
};

const MS: Duration = Duration::from_millis(1);

/// A test operation that counts its answers and timeouts, and always asks for the same timeout instant.
#[derive(Debug)]
struct Counter {
    wake: Instant,
    round: u8,
    next_timeout: u32,
    answers: u32,
    answers_max: u32,
}

impl Operation for Counter {
    fn wait(&self) -> Flow {
        Flow::Until(self.wake)
    }

    fn on_stale(&mut self, _: &mut Cx<'_>, _: NodeId, _: RpcId) -> Flow {
        self.answers += 1;
        if self.answers == self.answers_max {
            return Flow::Over;
        }
        self.wait()
    }

    fn timeout(&mut self, _: &mut Cx<'_>) -> Flow {
        self.next_timeout += 1;
        self.wait()
    }

    fn expects(&self, round: u8) -> bool {
        round == self.round
    }
}

const KEY: OpHandle = OpHandle(5);

/// Starts a `Counter` operation that times out after 10 ms, and ends with its second answer.
fn running() -> (Shared, Operations) {
    let mut operations = Operations::default();
    operations.run(
        KEY,
        Counter {
            wake: Instant::START + 10 * MS,
            round: 1,
            next_timeout: 0,
            answers: 0,
            answers_max: 2,
        },
    );
    (shared(3), operations)
}

fn at(shared: &mut Shared, operations: &mut Operations, time: Duration) -> u32 {
    shared.cluster.now.mono = Instant::START + time;
    operations.timeout(&mut shared.cx());
    operations
        .get::<Counter>(KEY)
        .expect("it runs")
        .next_timeout
}

fn answer(shared: &mut Shared, operations: &mut Operations, round: u8) {
    let id = KEY.rpc(round);
    operations.answer(id, |op| op.on_stale(&mut shared.cx(), node(2), id));
}

#[test]
fn an_operation_is_woken_when_it_wants_and_not_before() {
    let (mut shared, mut operations) = running();
    assert_eq!(operations.next_timeout(), Some(Instant::START + 10 * MS));
    assert_eq!(at(&mut shared, &mut operations, 9 * MS), 0);
    assert_eq!(at(&mut shared, &mut operations, 10 * MS), 1);
}

#[test]
fn an_operation_that_wants_to_be_woken_in_the_past_does_not_spin() {
    let (mut shared, mut operations) = running();
    assert_eq!(at(&mut shared, &mut operations, 20 * MS), 1);
    assert_eq!(operations.next_timeout(), Some(Instant::START + 21 * MS));
    assert_eq!(at(&mut shared, &mut operations, 20 * MS), 1);
}

#[test]
fn an_answer_to_an_earlier_round_is_ignored() {
    let (mut shared, mut operations) = running();
    answer(&mut shared, &mut operations, 0);
    answer(&mut shared, &mut operations, 1);
    let counter = operations.get::<Counter>(KEY).expect("it runs");
    assert_eq!(counter.answers, 1);
}

#[test]
fn an_operation_that_is_over_is_neither_answered_nor_woken() {
    let (mut shared, mut operations) = running();
    for _ in 0..3 {
        answer(&mut shared, &mut operations, 1);
    }
    assert!(!operations.contains(KEY));
    assert_eq!(operations.next_timeout(), None);
}

#[test]
fn a_cancelled_write_that_exists_already_goes_on_to_its_replicas() {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    let put = fixture.put(&key, |write| write.w = Some(3));
    fixture.cancel(put);
    assert!(fixture.reply(put).is_none(), "it may be on a disk already");
    for (to, id) in fixture.copies() {
        fixture.durable(to, id);
    }
    assert_eq!(fixture.written(put).durable_on.len(), 3);
}

#[test]
fn a_cancelled_write_that_has_not_begun_is_certainly_not_applied() {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    let put = fixture.put(&key, |write| write.retry = true);
    fixture.cancel(put);
    assert_eq!(fixture.code(put), "unavailable");
    fixture.pass(6_000);
    assert!(fixture.copies().is_empty());
    assert!(fixture.stored(&key).is_none());
}

#[test]
fn a_request_whose_answer_is_lost_ends_at_its_deadline() {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    let get = fixture.get(&key, 3);
    fixture.pass(4_900);
    assert!(fixture.reply(get).is_none());
    fixture.pass(200);
    assert_eq!(fixture.code(get), "unavailable");
}

//! Tests of operation timeouts, input routing and cancellation.

use super::*;
use crate::{context::SharedState, fixtures::shared_state};

const MS: Duration = Duration::from_millis(1);

/// A test operation that counts its inputs, and always asks for the same timeout instant.
#[derive(Debug)]
struct CountingOp {
    wake: Instant,
    request: RequestId,
    slots: WatchedGcSlots,
    inputs: u32,
}

impl Operation for CountingOp {
    fn step(&mut self, _: &mut Cx<'_>, _: Input) -> StepOutcome {
        self.inputs += 1;
        self.next_wakeup()
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.wake)
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags {
            request: Some(self.request),
            gc_slots: self.slots,
            is_forwarded: true,
            is_waiter: true,
            ..OperationFlags::default()
        }
    }
}

/// Returns an operation that times out after 10 ms.
fn counter(request: u64, slots: WatchedGcSlots) -> CountingOp {
    CountingOp { wake: Instant::START + 10 * MS, request: RequestId(request), slots, inputs: 0 }
}

const HANDLE: OpHandle = OpHandle(5);

fn one_operation() -> (SharedState, Operations) {
    let mut operations = Operations::default();
    operations.register(HANDLE, counter(0, WatchedGcSlots::None));
    (shared_state(3), operations)
}

fn inputs_at(shared: &mut SharedState, operations: &mut Operations, time: Duration) -> u32 {
    shared.cluster.now.mono = Instant::START + time;
    operations.wake_timed_out_operations(&mut shared.cx());
    operations.get::<CountingOp>(HANDLE).expect("it runs").inputs
}

#[test]
fn operation_wakes_exactly_at_timeout() {
    let (mut shared, mut operations) = one_operation();
    assert_eq!(operations.next_timeout(), Some(Instant::START + 10 * MS));
    assert_eq!(inputs_at(&mut shared, &mut operations, 9 * MS), 0);
    assert_eq!(inputs_at(&mut shared, &mut operations, 10 * MS), 1);
}

#[test]
fn operation_with_past_timeout_does_not_spin() {
    let (mut shared, mut operations) = one_operation();
    assert_eq!(inputs_at(&mut shared, &mut operations, 20 * MS), 1);
    assert_eq!(operations.next_timeout(), Some(Instant::START + 21 * MS));
    assert_eq!(inputs_at(&mut shared, &mut operations, 20 * MS), 1);
}

#[test]
fn only_affected_operations_are_notified_of_gc_or_cancellation() {
    let mut shared = shared_state(3);
    let cx = &mut shared.cx();
    let mut operations = Operations::default();
    for (number, slots) in (0..).zip([
        WatchedGcSlots::None,
        WatchedGcSlots::One(1),
        WatchedGcSlots::One(2),
        WatchedGcSlots::All,
    ]) {
        cx.spawn(OpHandle(number), counter(number, slots));
    }
    operations.on_gc_epoch_raised(cx, 2);
    operations.cancel(cx, &[RequestId(3)].into());
    let inputs =
        [0, 1, 2, 3].map(|number| operations.get::<CountingOp>(OpHandle(number)).unwrap().inputs);
    assert_eq!(inputs, [0, 0, 1, 2]);
}

#[test]
fn config_change_and_timeouts_wake_waiters_in_batches() {
    let mut shared = shared_state(3);
    let mut operations = Operations::default();
    let count = 3 * WAKE_BATCH_MAX as u64;
    for number in 0..count {
        operations.register(OpHandle(number), counter(number, WatchedGcSlots::None));
    }
    let inputs = |operations: &mut Operations| -> usize {
        (0..count)
            .map(|number| operations.get::<CountingOp>(OpHandle(number)).unwrap().inputs as usize)
            .sum()
    };
    operations.on_config_changed(&mut shared.cx());
    assert_eq!(inputs(&mut operations), WAKE_BATCH_MAX);
    operations.cancel(&mut shared.cx(), &[RequestId(count - 1)].into());
    assert_eq!(
        inputs(&mut operations),
        WAKE_BATCH_MAX + 2,
        "the configuration comes before any other input"
    );
    for (ms, batches, more) in [(1, 2, 2), (2, 3, 1), (10, 4, 1), (11, 5, 1)] {
        assert_eq!(operations.next_timeout(), Some(Instant::START + ms * MS));
        inputs_at(&mut shared, &mut operations, ms * MS);
        assert_eq!(inputs(&mut operations), batches * WAKE_BATCH_MAX + more);
    }
}

#[test]
fn finished_operation_is_removed_from_all_lookup_tables() {
    let (_, mut operations) = one_operation();
    assert_eq!(operations.handles_of_type::<CountingOp>(), [HANDLE].into());
    assert_eq!(operations.forwarded_request_count(), 1);
    operations.reschedule_or_remove(HANDLE, StepOutcome::Finished);
    assert!(!operations.contains(HANDLE));
    assert_eq!(operations.next_timeout(), None);
    assert!(operations.handles_of_type::<CountingOp>().is_empty());
    assert!(operations.by_request.is_empty());
    assert_eq!(operations.forwarded_request_count(), 0);
}

//! Tests that a `DotAllocator` hands out each actor epoch only once, and only from a range reserved on disk.

use proptest::prelude::*;

use crate::versions::{ACTOR_EPOCHS_PER_RESERVATION, DotAllocator, fixtures};

#[derive(Clone, Copy, Debug)]
enum LeaseStep {
    AllocateEpochs(u16),
    RequestExtension,
    ExtensionStored,
    /// The node crashes. The flag says whether its pending reservation of actor epochs has reached the disk.
    Crash(bool),
}

fn step() -> impl Strategy<Value = LeaseStep> {
    prop_oneof![
        (1..6_000_u16).prop_map(LeaseStep::AllocateEpochs),
        Just(LeaseStep::RequestExtension),
        Just(LeaseStep::ExtensionStored),
        any::<bool>().prop_map(LeaseStep::Crash),
    ]
}

proptest! {
    #[test]
    fn version_vector_actor_ids_are_unique_and_reserved_on_disk_before_use(
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut durable = 1 + ACTOR_EPOCHS_PER_RESERVATION;
        let mut dot_allocator = DotAllocator::new(fixtures::uuid(1), 1, durable);
        let mut requested = None;
        let mut last = 0;
        for step in steps {
            match step {
                LeaseStep::AllocateEpochs(times) => {
                    for _ in 0..times {
                        let Ok(epoch) = dot_allocator.allocate_actor_epoch() else {
                            prop_assert!(dot_allocator.next_reserved_epochs_end().is_some());
                            break;
                        };
                        prop_assert!(last < epoch && epoch < durable);
                        last = epoch;
                    }
                }
                LeaseStep::RequestExtension => {
                    requested = requested.or_else(|| dot_allocator.next_reserved_epochs_end());
                }
                LeaseStep::ExtensionStored => {
                    if let Some(end) = requested.take() {
                        durable = end;
                        dot_allocator.extend_reserved_epochs(end);
                    }
                }
                LeaseStep::Crash(written) => {
                    let requested = requested.take().filter(|_| written);
                    let start = requested.unwrap_or(durable);
                    durable = start + ACTOR_EPOCHS_PER_RESERVATION;
                    dot_allocator = DotAllocator::new(fixtures::uuid(1), start, durable);
                    prop_assert!(last < dot_allocator.first_actor_epoch_of_process());
                }
            }
        }
    }
}

#[test]
fn more_actor_ids_are_reserved_when_80_percent_are_used() {
    let mut dot_allocator = fixtures::dot_allocator(1);
    for _ in 0..ACTOR_EPOCHS_PER_RESERVATION / 5 * 4 - 1 {
        dot_allocator.allocate_actor_epoch().unwrap();
    }
    assert_eq!(dot_allocator.next_reserved_epochs_end(), None);
    dot_allocator.allocate_actor_epoch().unwrap();
    assert_eq!(
        dot_allocator.next_reserved_epochs_end(),
        Some(1 + 2 * ACTOR_EPOCHS_PER_RESERVATION)
    );
}

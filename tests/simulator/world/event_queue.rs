//! The queue of future events, in order of time. Ties go to the event that was planned first.

use std::{cmp::Reverse, collections::BinaryHeap};

/// A queue of events by time.
#[derive(Debug)]
pub struct EventQueue<E> {
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    events: Vec<Option<E>>,
    free_slots: Vec<usize>,
    sequence: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self { order: BinaryHeap::new(), events: Vec::new(), free_slots: Vec::new(), sequence: 0 }
    }
}

impl<E> EventQueue<E> {
    /// Schedules an event for the given time.
    pub fn push(&mut self, at: u64, event: E) {
        let slot = self.free_slots.pop().unwrap_or(self.events.len());
        if slot == self.events.len() {
            self.events.push(Some(event));
        } else {
            self.events[slot] = Some(event);
        }
        self.sequence += 1;
        self.order.push(Reverse((at, self.sequence, slot)));
    }

    /// All planned events, in no particular order.
    pub fn events(&self) -> impl Iterator<Item = &E> {
        self.events.iter().flatten()
    }

    /// Returns the number of planned events.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.order.len()
    }

    /// Returns the time of the next event.
    #[must_use]
    pub fn next_at(&self) -> Option<u64> {
        self.order.peek().map(|Reverse((at, ..))| *at)
    }

    /// Takes the next event.
    pub fn pop(&mut self) -> Option<(u64, E)> {
        let Reverse((at, _, slot)) = self.order.pop()?;
        self.free_slots.push(slot);
        let event = self.events[slot].take();
        event.map(|event| (at, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pop_by_time_then_insertion_order() {
        let mut queue = EventQueue::default();
        for (at, name) in [(5, "c"), (1, "a"), (5, "d"), (2, "b")] {
            queue.push(at, name);
        }
        assert_eq!(queue.next_at(), Some(1));
        let order: Vec<&str> = std::iter::from_fn(|| queue.pop().map(|(_, name)| name)).collect();
        assert_eq!(order, ["a", "b", "c", "d"]);
    }
}

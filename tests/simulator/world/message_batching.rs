//! Batches: requests that arrive together, and messages that share a frame.
//!
//! Messages in one frame are lost, duplicated and delayed together. The oracles check each key and message
//! individually, because batching changes no guarantee.

use std::collections::BTreeMap;

use bytes::BytesMut;
use quorate_runtime::message::{
    Message, TrafficClass,
    batch::{self, FramePacker},
};

use crate::{
    clients::{workload::Attempt, write_batches},
    world::{Event, Payload, World, codec::MUST_ROUND_TRIP, rng::Rng, trace::approx_bytes},
};

/// How long messages to one peer are coalesced, in nanoseconds. A real server coalesces while holding its
/// lock.
const COALESCE_DELAY: u64 = 200_000;
/// The chance per million that a client's next request is a batch.
const BATCH_CHANCE: u32 = 200_000;

/// The state of a run's batches.
#[derive(Debug)]
pub struct Batches {
    /// The messages that wait for their frame, by sender and receiver.
    unsent: BTreeMap<(usize, usize), Vec<Message>>,
    rng: Rng,
    /// The frames that nodes have sent for the requests of clients, in a run with batches.
    pub frames: usize,
}

impl Batches {
    pub(super) fn new(seed: u64) -> Self {
        Self { unsent: BTreeMap::new(), rng: Rng::new(seed, 0xba7c), frames: 0 }
    }

    /// Returns the messages that have left their node, and are not in the network yet.
    pub(crate) fn unsent(&self) -> impl Iterator<Item = &Message> {
        self.unsent.values().flatten()
    }
}

impl World {
    /// Begins one random operation or a batch of them, and returns how many.
    pub(super) fn begin_operations(&mut self) -> usize {
        self.maybe_write_batch(write_batches::CHANCE_PER_OP);
        let most = self.options.workload.batch_max;
        if most == 0 || !self.batches.rng.chance(BATCH_CHANCE) {
            self.start_operation();
            return 1;
        }
        let count = 1 + self.batches.rng.index(most);
        let attempts: Vec<_> = (0..count).map(|_| self.next_attempt()).collect();
        self.send_batch(attempts[0].target, attempts);
        count
    }

    /// Sends requests that arrive at a node together, or not at all.
    pub fn send_batch(&mut self, node: usize, attempts: Vec<Attempt>) {
        let arrival = self.network.client_send(self.now);
        for attempt in attempts {
            let attempt = self.workload.retarget(attempt, node);
            self.plan_request(attempt, arrival);
        }
    }

    /// Sends a message immediately, or buffers it to share a frame with the following messages.
    pub(super) fn transmit(
        &mut self,
        from: usize,
        to: usize,
        class: TrafficClass,
        message: Message,
    ) {
        if class != TrafficClass::Data || self.options.workload.batch_max == 0 {
            return self.send_frame(from, to, vec![message]);
        }
        let unsent = self.batches.unsent.entry((from, to)).or_default();
        if unsent.is_empty() {
            self.queue.push(self.now + COALESCE_DELAY, Event::FlushFrames(from, to));
        }
        unsent.push(message);
    }

    pub(super) fn flush_frames(&mut self, from: usize, to: usize) {
        let mut packer = FramePacker::default();
        for message in self.batches.unsent.remove(&(from, to)).unwrap_or_default() {
            packer.push(message);
        }
        for messages in packer.into_frames() {
            self.batches.frames += 1;
            self.send_frame(from, to, messages);
        }
    }

    fn send_frame(&mut self, from: usize, to: usize, messages: Vec<Message>) {
        let bytes = if self.options.net.bandwidth == 0 {
            0
        } else {
            messages.iter().map(approx_bytes).sum()
        };
        let arrivals = self.network.send(self.now, from, to, bytes);
        let Some(mut first) = arrivals.first else {
            return;
        };
        if let Some(second) = arrivals.second {
            // A duplicate belongs to a connection, and so cannot reach the receiver's next process.
            let boot = Some(self.processes[to].boot_count);
            self.plan_delivery(first.max(second), (from, to), boot, messages.clone());
            first = first.min(second);
        }
        // Delay Paxos messages individually, so that the other messages in the frame are unaffected.
        let mut punctual = Vec::new();
        for message in messages {
            match self.strong.delay(self.now, to, &message) {
                0 => punctual.push(message),
                delay => {
                    self.network.record_delay(from, to, first + delay);
                    self.plan_delivery(first + delay, (from, to), None, vec![message]);
                }
            }
        }
        self.plan_delivery(first, (from, to), None, punctual);
    }

    fn plan_delivery(
        &mut self,
        at: u64,
        (from, to): (usize, usize),
        only_boot: Option<u32>,
        mut messages: Vec<Message>,
    ) {
        let payload = match messages.len() {
            0 => return,
            1 if !self.options.encode_messages => Payload::Plain(Box::new(messages.remove(0))),
            _ => {
                let mut frame = BytesMut::new();
                batch::append_frame(&messages, &mut frame).expect(MUST_ROUND_TRIP);
                Payload::Encoded(frame.freeze())
            }
        };
        self.queue.push(at, Event::Deliver { from, to, only_boot, payload });
    }
}

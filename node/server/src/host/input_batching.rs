//! Passes inputs to the node in batches, and packs the resulting messages into frames.
//!
//! A *batch* consists of the inputs handled during one acquisition of the node's lock. Their messages to one
//! peer share a frame, which the peer handles as a batch too. Their writes share a disk sync.
//!
//! The core handles each key separately, so batching does not affect a key's rules, limits or outcome.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    effect::node_io::ClockReading,
    message::{Message, Principal, batch},
};
use quorate_wire::{Frame, Request, TraceParent};

use super::{Host, HostState, OutgoingMessage, ResponseRecipient};
use crate::{
    memory::response_size_estimates::BucketEstimateIndex,
    net::codec::{ClientRequestBatch, decode_peer_messages},
    observe::metrics::Op,
};

/// A batch has at most this many inputs, so that it holds the node's lock for about a millisecond.
const INPUTS_MAX: usize = batch::MESSAGES_MAX;
/// A batch also ends when its responses reach this size, because they are charged only after its end.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

impl Host {
    /// Lets `apply` pass each input to the node, in as few batches as possible.
    pub(super) fn apply_inputs_in_batches<T>(
        &self,
        inputs: impl IntoIterator<Item = T>,
        mut apply: impl FnMut(&mut HostState, ClockReading, T),
    ) {
        let mut inputs = inputs.into_iter().peekable();
        while inputs.peek().is_some() {
            self.apply_inputs_and_send_outputs(|inner, now| {
                for input in inputs.by_ref().take(INPUTS_MAX) {
                    apply(inner, now, input);
                    self.process_node_outputs(inner);
                    if RESPONSE_BYTES_MAX <= inner.outgoing_response_bytes {
                        break;
                    }
                }
            });
        }
    }

    /// Sends the responses of one batch, and the messages that have a frame to themselves.
    pub(super) fn send_outgoing(&self, outgoing: Vec<OutgoingMessage>, now: Instant) {
        for outgoing in outgoing {
            match outgoing {
                OutgoingMessage::Message(link, class, message) => {
                    link.send(class, &message, &self.metrics);
                }
                OutgoingMessage::Response(request, response) => {
                    self.finish_client_request(request, response, now);
                }
                OutgoingMessage::Trace(timeline, names) => {
                    if let Some(tracer) = &self.tracer {
                        tracer.export(&timeline, names, self.clock);
                    }
                }
            }
        }
    }

    /// Passes the requests of one client to the node, in the order of their arrival.
    pub(crate) fn on_client_requests(
        &self,
        requests: Vec<(u64, Request)>,
        traced: &BTreeMap<u64, TraceParent>,
        cancelled: &BTreeMap<u64, usize>,
        batch: &Arc<ClientRequestBatch>,
        from: &Principal,
    ) {
        self.apply_inputs_in_batches(requests, |inner, now, (frame, request)| {
            // A long poll must not pin the memory leases of the whole batch while it waits.
            let may_be_idle = matches!(request, Request::Wait(_) | Request::Feed(_))
                && BucketEstimateIndex::for_request(&request).is_none();
            let batch = if may_be_idle {
                Arc::new(ClientRequestBatch { send_queue: batch.send_queue.clone(), leases: None })
            } else {
                batch.clone()
            };
            let (id, op) = (self.new_request_id(), Op::for_request(&request));
            if let Some(parent) = traced.get(&frame) {
                inner.node.trace_next_request(*parent);
            }
            inner.start_request(
                now,
                id,
                op,
                ResponseRecipient::SendQueue { batch, frame },
                from,
                request,
            );
        });
        if !cancelled.is_empty() {
            self.apply_inputs_and_send_outputs(|inner, now| {
                let cancel =
                    |frame: &u64| inner.open_requests.cancel_by_frame_id(&batch.send_queue, *frame);
                let ids: BTreeSet<_> = cancelled.keys().flat_map(cancel).collect();
                self.metrics.cancels.inc_by(ids.len() as u64);
                inner.node.handle_cancel(now, &ids);
            });
        }
    }

    /// Passes the messages of one peer to the node.
    pub(crate) fn on_peer_messages(&self, frames: impl IntoIterator<Item = Frame>, from: MemberId) {
        let mut messages = Vec::new();
        for frame in frames {
            let decoded = decode_peer_messages(&frame, &self.metrics);
            messages.reserve(decoded.len());
            for message in decoded {
                if let Message::Gossip(gossip) = &message {
                    self.metrics.gossip.count_received(&gossip.kind);
                }
                messages.extend(self.consume_broadcast_or_load_report(from, message));
            }
        }
        self.apply_inputs_in_batches(messages, |inner, now, message| {
            if let Some(message) = inner.node.state_view().trusted_part(from, message) {
                inner.node.handle_message(now, from, message);
            }
        });
    }
}

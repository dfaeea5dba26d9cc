//! Metrics of the responses to reads and writes: siblings, contexts, and writes that used fallbacks.

use prometheus_client::{
    metrics::{
        counter::Counter,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use quorate_wire::Response;

use super::register::register_unlabelled;

/// The metrics of the responses to reads and writes.
#[derive(Debug)]
pub(super) struct ResponseMetrics {
    siblings: Histogram,
    context_bytes: Histogram,
    sloppy_writes: Counter,
}

impl ResponseMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        // Histogram buckets double: from 1 to 64 siblings, and from 16 to 8,192 bytes of context.
        let siblings = Histogram::new(exponential_buckets(1.0, 2.0, 7));
        let context_bytes = Histogram::new(exponential_buckets(16.0, 2.0, 10));
        let help = "Siblings returned per read that found a value";
        registry.register("siblings_returned", help, siblings.clone());
        let help = "Size of the causal contexts in responses";
        registry.register("context_bytes", help, context_bytes.clone());
        let help = "Writes that used a fallback node (sloppy quorum)";
        Self {
            siblings,
            context_bytes,
            sloppy_writes: register_unlabelled(registry, "sloppy_quorum_writes", help),
        }
    }

    pub(super) fn observe(&self, response: &Response) {
        let size = |size: usize| f64::from(u32::try_from(size).unwrap_or(u32::MAX));
        if let Response::Got(reply) = response {
            if !reply.siblings.is_empty() {
                self.siblings.observe(size(reply.siblings.len()));
            }
            if let Some(context) = &reply.context {
                self.context_bytes.observe(size(context.len()));
            }
        } else if let Response::Written(reply) = response {
            self.context_bytes.observe(size(reply.context.len()));
            if reply.hinted != 0 {
                self.sloppy_writes.inc();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prometheus_client::encoding::text;
    use quorate_wire::{GetReply, Version, WriteReply};

    use super::*;

    #[test]
    fn sloppy_writes_and_returned_siblings_are_counted() {
        let mut registry = Registry::default();
        let responses = ResponseMetrics::new(&mut registry);
        let written = WriteReply {
            context: Bytes::from_static(&[0; 20]),
            hinted: 1,
            ..WriteReply::default()
        };
        responses.observe(&Response::Written(written));
        let got = GetReply {
            siblings: vec![Version::default(), Version::default()],
            ..GetReply::default()
        };
        responses.observe(&Response::Got(got));
        let mut out = String::new();
        text::encode(&mut out, &registry).unwrap();
        for line in [
            "sloppy_quorum_writes_total 1",
            "context_bytes_count 1",
            "context_bytes_bucket{le=\"16.0\"} 0",
            "siblings_returned_sum 2.0",
        ] {
            assert!(out.contains(line), "{line} is missing in\n{out}");
        }
    }
}

//! Packs the data messages of one batch of inputs into frames, for each peer.

use std::{collections::BTreeMap, sync::Arc};

use quorate_runtime::message::{Message, TrafficClass, batch::FramePacker};

use crate::{net::peer_link::Link, observe::metrics::Metrics};

/// The data messages of one batch, by the memory address of their link.
#[derive(Default)]
pub(super) struct OutgoingFrames(BTreeMap<usize, (Arc<Link>, FramePacker)>);

impl OutgoingFrames {
    pub(super) fn push(&mut self, link: &Arc<Link>, message: Message) {
        let entry = self.0.entry(Arc::as_ptr(link).addr());
        entry.or_insert_with(|| (link.clone(), FramePacker::default())).1.push(message);
    }

    pub(super) fn send(self, metrics: &Metrics) {
        for (link, packer) in self.0.into_values() {
            for messages in packer.into_frames() {
                link.send_frame(TrafficClass::Data, &messages, metrics);
            }
        }
    }
}

//! Serves the pages that other nodes pull.

use bytes::Bytes;
use quorate_ring::NodeId;

use crate::{
    effect::outbox::Purpose,
    maintain::{
        rebalance::change::{RingChange, Serving},
        sync::merkle::hash::Hasher,
        transfer::pull::scan,
    },
    message::{
        RpcId,
        ring::{Item, PullRequest, RingMessage},
    },
    model::gc_epoch::GcEpoch,
    replica::{Caller, Job},
    runtime::context::Cx,
    storage::{
        RecordKey, Ticket, Unreadable, format,
        gc_epochs::{GcEpochs, slot_of},
    },
};

impl RingChange {
    /// Handles a new owner's pull request: starts reading the next page of the range from the store.
    pub(crate) fn serve_pull(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        id: RpcId,
        request: PullRequest,
    ) {
        let PullRequest {
            first,
            last,
            after,
            held,
            ..
        } = request;
        // A repeated request must not start another scan: the disk is still busy with the first one.
        let is_same = |open: &Serving| (open.to, open.id, &open.after) == (from, id, &after);
        if self.serving.values().any(is_same) {
            return;
        }
        if self.serving.len() >= cx.limits.scans_max {
            let error = Some("limit scans is reached".to_owned());
            let items = Vec::new();
            let next = Bytes::new();
            let page = RingMessage::Page {
                after,
                items,
                next,
                error,
                share: 0,
                gc_epochs: Vec::new(),
            };
            return cx.send_ring(from, id, page);
        }
        let ticket = scan(cx, Purpose::Transfer, first, last, &after);
        let serving = Serving {
            to: from,
            id,
            after,
            slots: slot_of(first)..=slot_of(last),
            held: held.into_iter().collect(),
            gc_epochs: cx.replica.gc_epochs.clone(),
        };
        self.serving.insert(ticket, serving);
    }

    /// Sends a page of records that the store has read to the new owner that is pulling it.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        if let Some(serving) = self.serving.remove(&ticket) {
            send_page(cx, serving, page, more);
        }
    }
}

fn send_page(
    cx: &mut Cx<'_>,
    serving: Serving,
    page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
    more: bool,
) {
    let Serving {
        to,
        id,
        after,
        slots,
        held,
        gc_epochs,
    } = serving;
    let mut hasher = Hasher::new(&cx.cluster.context_key, cx.cluster.me);
    let mut items = Vec::new();
    let mut next = Bytes::new();
    let mut error = None;
    match page {
        Err(unreadable) => error = Some(unreadable.reason),
        Ok(page) => {
            if more && let Some((key, _)) = page.last() {
                next = successor(key);
            }
            for (store_key, record) in page {
                if !held.is_empty() && held.contains(&hasher.stored(&store_key, &record)) {
                    continue;
                }
                // The range has all buckets, also those that must not leave this site.
                let item = readable(cx, &store_key, record, &gc_epochs);
                items.extend(item.filter(|item| {
                    !cx.cluster.is_in_remote_site(to) || cx.cluster.belongs_to(to, &item.key)
                }));
            }
        }
    }
    let page = RingMessage::Page {
        after,
        items,
        next,
        error,
        share: cx.governor.lend(),
        gc_epochs: slots
            .map(|slot| (slot, gc_epochs.of(slot)))
            .filter(|(_, gc_epoch)| *gc_epoch != GcEpoch::ZERO)
            .collect(),
    };
    let message = crate::message::Message::Ring { id, message: page };
    cx.out.send(to, crate::message::Class::Bulk, message);
}

/// Returns a stored record as an item to send to the new owner. If it is damaged, returns `None` and
/// starts its recovery; the new owner gets the record from the other replicas.
fn readable(
    cx: &mut Cx<'_>,
    store_key: &Bytes,
    record: Bytes,
    gc_epochs: &GcEpochs,
) -> Option<Item> {
    let key = RecordKey::parse(store_key)?;
    if format::decode(&key, &record).is_err() {
        cx.submit_for(Caller::Nobody, &key, Job::Read);
        return None;
    }
    let gc_epoch = gc_epochs.of(slot_of(key.token));
    Some(Item {
        key,
        record,
        gc_epoch,
    })
}

/// The smallest key above `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

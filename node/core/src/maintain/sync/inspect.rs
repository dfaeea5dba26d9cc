//! Lists records for `verify`, read from the disk without caches, with their checksums checked.
//!
//! Each question is answered with one page, and no state is kept for the next one. If damage keeps
//! the storage engine from listing a range, the scan skips ahead in doubling steps until it can
//! read again. The skipped range is reported as unlisted.
//!
//! Not decided here: what is wrong with the records (`request::maintenance::verify`).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::NodeId;

use super::merkle::{forest::edge, hash::Hasher};
use crate::{
    effect::outbox::Purpose,
    message::{
        Class, Message, RpcId,
        maintenance::{INSPECT_BYTES_MAX, INSPECT_ITEMS_MAX, MaintenanceMessage, Seen},
    },
    model::key::successor,
    replica::Held,
    runtime::context::Cx,
    storage::{
        Bounds, Command, RecordKey, ScanResult, Table, Ticket,
        gap::token_of,
        trie::{LEAVES, leaf_of},
    },
};

/// Maximum number of page scans that run at once.
pub(crate) const INSPECTIONS_MAX: usize = 8;

#[derive(Debug)]
struct Inspection {
    asker: (NodeId, RpcId),
    look: u32,
    start: Bytes,
    end: Bytes,
    /// Number of Merkle leaves (small token ranges) to skip if damage keeps the store from reading this page.
    leap: u32,
    /// True if the scan has skipped an unreadable range to reach `start`.
    blind: bool,
}

/// The store scans that this node is running for `Inspect` requests, which list records for `verify`.
#[derive(Debug, Default)]
pub(crate) struct Inspections {
    running: BTreeMap<Ticket, Inspection>,
}

impl Inspections {
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// Starts a page scan. If `INSPECTIONS_MAX` scans are running, drops the request; the sender
    /// retries.
    pub(crate) fn start(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        id: RpcId,
        first: Bytes,
        end: Bytes,
        look: u32,
    ) {
        if self.running.len() >= INSPECTIONS_MAX {
            return;
        }
        let page = Inspection {
            asker: (from, id),
            look,
            start: first,
            end,
            leap: 1,
            blind: false,
        };
        self.read(cx, page);
    }

    fn read(&mut self, cx: &mut Cx<'_>, page: Inspection) {
        let ticket = cx.out.ticket();
        let command = Command::Scan {
            ticket,
            table: Table::Objects,
            bounds: Bounds::new(
                page.start.clone(),
                page.end.clone(),
                INSPECT_ITEMS_MAX,
                INSPECT_BYTES_MAX,
            ),
        };
        cx.out.scan(Purpose::Inspection, command);
        self.running.insert(ticket, page);
    }

    /// Handles a page of the store, and sends it to the node that asked.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        items: ScanResult<'_>,
        more: bool,
    ) {
        let Some(mut page) = self.running.remove(&ticket) else {
            return;
        };
        let Ok(items) = items else {
            let leaf = RecordKey::parse(&page.start).map_or(0, |key| leaf_of(key.token));
            let to = leaf.saturating_add(page.leap).min(LEAVES);
            let start = edge(to);
            page.blind = true;
            page.leap = page.leap.saturating_mul(2);
            if start.is_empty() || (!page.end.is_empty() && page.end <= start) {
                let until = page.end.clone();
                answer(cx, &page, Vec::new(), 0, Bytes::new(), until);
            } else {
                page.start = start;
                self.read(cx, page);
            }
            return;
        };
        let mut hasher = Hasher::new(&cx.cluster.context_key, cx.cluster.me);
        let records = items.iter().filter_map(|item| see(item, &mut hasher));
        let records: Vec<Seen> = records.collect();
        let bytes = items.iter().map(|(key, value)| key.len() + value.len());
        let next = match items.last() {
            Some((key, _)) if more => successor(key),
            Some(_) | None => Bytes::new(),
        };
        let end = if next.is_empty() { &page.end } else { &next };
        let last = if end.is_empty() {
            u64::MAX
        } else {
            token_of(end)
        };
        let first = token_of(&page.start);
        let until = if cx.cluster.gaps.iter().any(|gap| gap.overlaps(first, last)) {
            page.blind = true;
            end.clone()
        } else if page.blind {
            page.start.clone()
        } else {
            Bytes::new()
        };
        answer(cx, &page, records, bytes.sum::<usize>(), next, until);
    }
}

/// Sends a page of record summaries to the node that asked. If the scan has skipped an unreadable
/// range, the answer says where that range ends. A range that runs to the end of the table ends at a
/// key greater than all others.
fn answer(
    cx: &mut Cx<'_>,
    page: &Inspection,
    records: Vec<Seen>,
    bytes: usize,
    next: Bytes,
    mut blind_until: Bytes,
) {
    if page.blind && blind_until.is_empty() {
        blind_until = Bytes::from_static(&[u8::MAX; 17]);
    }
    let (to, id) = page.asker;
    let body = MaintenanceMessage::Inspected {
        look: page.look,
        records,
        bytes: bytes as u64,
        next,
        blind_until,
    };
    cx.out
        .send(to, Class::Bulk, Message::Maintenance { id, body });
}

fn see((store_key, value): &(Bytes, Bytes), hasher: &mut Hasher) -> Option<Seen> {
    let record_key = RecordKey::parse(store_key)?;
    let held = Held::decode(&record_key, value);
    let suspect = matches!(&held, Held::Present(stored) if stored.record.suspect);
    let hash = held
        .version_set()
        .map(|version_set| hasher.state(&record_key, version_set));
    Some(Seen {
        record_key,
        hash,
        suspect,
    })
}

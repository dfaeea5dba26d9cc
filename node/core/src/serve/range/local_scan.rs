//! This node's part of a key listing, read from the store page by page.

use std::{cmp::Ordering, collections::BTreeMap};

use bytes::Bytes;
use quorate_ring::NodeId;

use crate::{
    effect::outbox::Purpose,
    message::{BucketId, Class, Message, RpcId, ScanRequest, ScannedKey},
    model::key::successor,
    runtime::context::Cx,
    storage::{
        Bounds, Command, RecordKey, Table, Ticket, Unreadable,
        format::{self, Record},
        scan::OneBucket,
    },
};

/// Maximum number of records read from the store at once.
const STEP_ITEMS: usize = 1_024;
/// Maximum number of bytes read from the store at once.
const STEP_BYTES: usize = 4 << 20;
/// Maximum number of keys in one answer.
const ANSWER_ITEMS: usize = 1_000;
/// An answer to a key listing is cut off at about this many bytes.
const ANSWER_BYTES: usize = 1 << 20;

/// The scans of the local store that are running for key listings.
#[derive(Debug, Default)]
pub(crate) struct LocalScans {
    running: BTreeMap<Ticket, LocalScan>,
}

impl LocalScans {
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// Starts to list local keys for a coordinator's scan request, unless this replica must refuse it.
    pub(crate) fn start(&mut self, cx: &mut Cx<'_>, from: NodeId, request: ScanRequest) {
        let id = request.id;
        let is_same = |scan: &LocalScan| (scan.caller, scan.rpc) == (from, id);
        if self.running.values().any(is_same) {
            // The coordinator has repeated its request because the scan is slow. A second scan
            // would slow it further.
            return;
        }
        let refusal = if !cx.replica.counts() {
            // Refuse, because a key that this replica lacks would look as if it had never been written.
            Some("this replica may lack records")
        } else if self.running.len() >= cx.limits.scans_max {
            Some("limit scans is reached")
        } else {
            None
        };
        if let Some(refusal) = refusal {
            let answer = Message::Scanned {
                id,
                items: Vec::new(),
                end: None,
                error: Some(refusal.to_owned()),
            };
            return cx.out.send(from, Class::Data, answer);
        }
        let ticket = cx.out.ticket();
        let (scan, command) = LocalScan::start(from, ticket, request, cx);
        self.running.insert(ticket, scan);
        cx.out.scan(Purpose::Listing, command);
    }

    /// Continues a scan with a page that the store has read.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        if let Some(mut scan) = self.running.remove(&ticket)
            && let Some(command) = scan.handle(cx, ticket, page, more)
        {
            self.running.insert(ticket, scan);
            cx.out.scan(Purpose::Listing, command);
        }
    }
}

/// A scan for a peer, or for this node itself.
#[derive(Debug)]
struct LocalScan {
    caller: NodeId,
    rpc: RpcId,
    bucket: BucketId,
    /// Lets the store pass over the records of other buckets.
    only: OneBucket,
    prefix: Bytes,
    limit: usize,
    /// The first and the last token of the range to scan.
    tokens: (u64, u64),
    end: Bytes,
    items: Vec<ScannedKey>,
    bytes: usize,
    /// How many more records the scan may read before it must answer.
    records: usize,
    /// How many more bytes of records the scan may read before it must answer. The last page from
    /// the store may exceed this budget.
    record_bytes: usize,
    /// The store key of the last record that the scan has read.
    reached: Bytes,
}

impl LocalScan {
    /// Returns a new scan for `request`, and the store command that reads its first page. The
    /// caller must submit that command.
    fn start(caller: NodeId, ticket: Ticket, request: ScanRequest, cx: &Cx<'_>) -> (Self, Command) {
        let ScanRequest {
            id,
            bucket,
            first,
            last,
            after,
            prefix,
            limit,
            ..
        } = request;
        let start = match &after {
            Some(key) => successor(&key.store_key()),
            None => RecordKey::first(first).store_key(),
        };
        let end = last
            .checked_add(1)
            .map_or_else(Bytes::new, |end| RecordKey::first(end).store_key());
        let scan = Self {
            caller,
            rpc: id,
            bucket,
            only: cx.replica.occupancy.only(bucket),
            prefix,
            limit: (limit as usize).clamp(1, ANSWER_ITEMS),
            tokens: (first, last),
            end,
            items: Vec::new(),
            bytes: 0,
            records: cx.limits.listing_records_max,
            record_bytes: cx.limits.listing_bytes_max,
            reached: Bytes::new(),
        };
        let command = scan.step(ticket, start);
        (scan, command)
    }

    /// Adds a page from the store to the answer. Returns the next store command, or None once the
    /// answer is sent.
    fn handle(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) -> Option<Command> {
        let page = match page {
            Ok(page) => page,
            Err(unreadable) => {
                self.finish(cx, None, Some(unreadable.reason));
                return None;
            }
        };
        let (first, last) = self.tokens;
        if cx.cluster.gaps.iter().any(|gap| gap.overlaps(first, last)) {
            let reason = "this replica has lost records with a damaged block";
            self.finish(cx, None, Some(reason.to_owned()));
            return None;
        }
        self.records = self.records.saturating_sub(page.len());
        for (store_key, value) in page {
            if self.items.len() >= self.limit || self.bytes >= ANSWER_BYTES {
                self.finish(cx, self.place(), None);
                return None;
            }
            self.record_bytes = self.record_bytes.saturating_sub(value.len());
            self.take(&store_key, &value);
            self.reached = store_key;
        }
        if more && self.records > 0 && self.record_bytes > 0 {
            return Some(self.step(ticket, successor(&self.reached)));
        }
        let end = self.place().filter(|_| more);
        self.finish(cx, end, None);
        None
    }

    /// Returns the store command that reads the next page from `start`.
    fn step(&self, ticket: Ticket, start: Bytes) -> Command {
        Command::Scan {
            ticket,
            table: Table::Objects,
            bounds: Bounds {
                only: Some(self.only.clone()),
                ..Bounds::new(
                    start,
                    self.end.clone(),
                    STEP_ITEMS.min(self.records),
                    STEP_BYTES,
                )
            },
        }
    }

    /// Returns the position in the bucket up to which all records have been read. None after the
    /// last token.
    fn place(&self) -> Option<RecordKey> {
        let reached = RecordKey::parse(&self.reached)?;
        let before = |token| RecordKey::new(token, self.bucket, Bytes::new());
        match reached.bucket.cmp(&self.bucket) {
            Ordering::Less => Some(before(reached.token)),
            Ordering::Equal => Some(reached.detached()),
            Ordering::Greater => reached.token.checked_add(1).map(before),
        }
    }

    /// Adds a record to the answer. An unreadable record is sent with empty bytes, so that its key
    /// does not look absent.
    fn take(&mut self, store_key: &Bytes, value: &Bytes) {
        let Some(key) = RecordKey::parse(store_key) else {
            return;
        };
        if key.bucket != self.bucket || !key.parts().0.starts_with(&self.prefix) {
            return;
        }
        let record = format::decode(&key, value).map(|record| {
            let version_set = record.version_set.without_values();
            format::encode(
                &key,
                &Record {
                    version_set,
                    ..record
                },
            )
        });
        let record = record.unwrap_or_default();
        self.bytes += key.key.len() + record.len();
        let key = key.detached();
        self.items.push(ScannedKey { key, record });
    }

    fn finish(&mut self, cx: &mut Cx<'_>, end: Option<RecordKey>, error: Option<String>) {
        let items = std::mem::take(&mut self.items);
        let message = Message::Scanned {
            id: self.rpc,
            items,
            end,
            error,
        };
        cx.out.send(self.caller, Class::Data, message);
    }
}

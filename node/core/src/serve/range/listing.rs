//! Lists the keys of a bucket in token order, one page at a time.
//!
//! Each round asks the owners of some neighbouring partitions. The records of each key are merged as in a
//! read, so a key is listed if a read with that quorum would find it.
//!
//! A page ends at its limit, at its time, or after many deleted and expired keys. So it may be empty.
//!
//! A damaged copy does not count towards the quorum. A key with too few sound copies is listed
//! without a digest: only a read can tell whether it exists, and a backup must not miss it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, Bytes};
use quorate_gossip::Instant;
use quorate_ring::{NodeId, Partition, Token};
use quorate_wire::{ErrorBody, ErrorCode, KeyItem, KeysReply, KeysRequest, Response};

use super::{
    cursor::CursorScope,
    merge::{MergedPages, RowCopies},
};
use crate::{
    cluster::buckets::{Bucket, check_quorum},
    message::range::{RangeKind, RangePage, ReadRange},
    model::{
        key::successor,
        quorum::{Nodes, Quorum, Threshold},
        versions::{VersionSet, listed_digest},
    },
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        gather::Gather,
        operation::{Flow, Input, Operation},
        resend::Resend,
    },
    serve::{
        KEYS_PAGE_MAX, to_client_version,
        validate::{check_not_dropped, invalid},
    },
    storage::{
        BucketId, RecordKey, format,
        scan::{ScanOrder, StoreRange},
    },
};

/// The most nodes that one round asks. A small cluster lists a page in one round.
const ASKED_MAX: usize = 8;

/// Returns the cursor of a listing that has ended at `position`, in a ring with this seed.
#[must_use]
pub fn listing_cursor(seed: u32, position: &RecordKey) -> Bytes {
    let scope = CursorScope::Listing {
        seed,
        bucket: position.bucket,
    };
    scope.seal(&[&position.token.to_be_bytes(), &position.key[..]].concat())
}

/// Returns the position after which a page begins.
fn decode_cursor(seed: u32, bucket: BucketId, cursor: &Bytes) -> Result<RecordKey, ErrorBody> {
    if cursor.is_empty() {
        return Ok(RecordKey::new(0, bucket, Bytes::new()));
    }
    let scope = CursorScope::Listing { seed, bucket };
    let mut position = scope
        .decode_cursor(cursor)
        .or_else(|_| CursorScope::AnyListing.decode_cursor(cursor))?;
    let token = position
        .try_get_u64()
        .map_err(|_| scope.invalid_cursor_error())?;
    Ok(RecordKey::new(token, bucket, position))
}

/// One page of a listing, coordinated by this node.
#[derive(Debug)]
pub(crate) struct ListingOp {
    origin: Origin,
    request: KeysRequest,
    bucket: Bucket,
    /// All keys up to this one are passed. With an empty key, it stands before the records of its token.
    position: RecordKey,
    /// The last token of this round's partitions.
    last: u64,
    /// The distinct read quorums of those partitions.
    quorums: BTreeSet<Quorum>,
    pages: Gather<ReadRange, RangePage>,
    found: Vec<KeyItem>,
    /// How many deleted and expired keys the page has passed.
    dead: usize,
    /// After this instant, the page is returned even if it is not full.
    soft_deadline: Instant,
    deadline: Instant,
}

impl ListingOp {
    /// Starts a page. Fails if the request is invalid.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        request: KeysRequest,
    ) -> Result<Self, ErrorBody> {
        let bucket = cx.cluster.catalogue.find(&request.bucket)?;
        check_quorum("r", request.r.unwrap_or(bucket.info.r), 1, bucket.info.n)?;
        if !(1..=KEYS_PAGE_MAX).contains(&request.limit) {
            return Err(invalid(format!(
                "limit is 1 to {KEYS_PAGE_MAX}, not {}",
                request.limit
            )));
        }
        let deadline = cx.cluster.deadline(request.timeout_ms);
        let mut op = Self {
            origin,
            position: decode_cursor(cx.cluster.ring.seed(), bucket.id, &request.cursor)?,
            request,
            bucket,
            last: 0,
            quorums: BTreeSet::new(),
            pages: Gather::new(handle),
            found: Vec::new(),
            dead: 0,
            soft_deadline: cx.now.mono + deadline.since(cx.now.mono) / 4 * 3,
            deadline,
        };
        op.begin_round(cx);
        Ok(op)
    }

    fn quorum(&self, cx: &Cx<'_>, partition: Partition) -> Quorum {
        let threshold = Threshold::read(&self.bucket.info, self.request.r, Some(0));
        cx.cluster
            .partition_quorum(&self.bucket.info, partition, threshold)
    }

    /// Asks for as many of the next partitions as have at most `ASKED_MAX` owners together.
    fn begin_round(&mut self, cx: &mut Cx<'_>) {
        let partitions = cx.cluster.ring.partitions();
        let first = partitions.of(Token::new(self.position.token));
        let mut owners = BTreeSet::new();
        self.quorums.clear();
        for partition in (first.0..partitions.count()).map(Partition) {
            let quorum = self.quorum(cx, partition);
            let new = quorum.missing(|node| owners.contains(&node)).count();
            if partition != first && owners.len() + new > ASKED_MAX {
                break;
            }
            owners.extend(quorum.voters());
            self.quorums.insert(quorum);
            self.last = *partitions.tokens(partition).end();
        }
        let kind = RangeKind::Keys {
            bucket: self.bucket.id,
            prefix: self.request.prefix.clone(),
        };
        let keys = StoreRange::through_token(successor(&self.position.store_key()), self.last);
        // More dead keys are likely to follow those so far, so the rounds grow with them.
        let limit = self.request.limit as usize + self.dead;
        self.pages.restart();
        self.pages
            .ask_all(cx, owners, &ReadRange::new(kind, keys, limit));
        self.pages
            .set_timer(cx, Resend::every(cx.limits.replica_limit_max));
    }

    /// Adds the keys of this round to the page. Then ends the page, or begins the next round.
    fn end_round(&mut self, cx: &mut Cx<'_>) -> Flow {
        let pages = self.pages.take_answers();
        let merged = MergedPages::of(
            pages.iter().map(|(node, page)| (*node, page)),
            ScanOrder::Ascending,
        );
        for (store_key, copies) in merged.by_key() {
            let Some(key) = RecordKey::parse(store_key) else {
                continue;
            };
            self.list_key_if_live(cx, key, copies, &pages);
            if self.found.len() >= self.request.limit as usize
                || self.dead >= cx.limits.query_records_max
            {
                return self.reply_with_page(cx, Some(self.cursor(cx)));
            }
        }
        self.position = match merged.stop.as_ref().map(RecordKey::parse) {
            Some(Some(stop)) => stop,
            Some(None) => {
                let message = "a replica has sent a damaged page; list again from the last cursor";
                return cx.fail(self.origin, ErrorBody::new(ErrorCode::Unavailable, message));
            }
            None if self.last == u64::MAX => return self.reply_with_page(cx, None),
            None => RecordKey::new(self.last + 1, self.bucket.id, Bytes::new()),
        };
        // Otherwise a bucket with few keys in many partitions could time out on every attempt.
        if self.soft_deadline <= cx.now.mono {
            return self.reply_with_page(cx, Some(self.cursor(cx)));
        }
        self.begin_round(cx);
        self.wait()
    }

    /// Passes a key, and lists it unless it certainly has no value.
    fn list_key_if_live(
        &mut self,
        cx: &Cx<'_>,
        key: RecordKey,
        copies: &RowCopies<'_>,
        pages: &BTreeMap<NodeId, RangePage>,
    ) {
        let quorum = self.quorum(cx, cx.cluster.ring.partitions().of(Token::new(key.token)));
        let mut merged = VersionSet::default();
        let mut damaged = Nodes::new();
        // A copy on another node is left over from an earlier ring.
        for (node, row) in copies.iter().filter(|(node, _)| quorum.has_voter(*node)) {
            match format::decode(&key, &row.record) {
                Ok(record) => {
                    // A merge fails only if equal dots have different values, and rows have no values.
                    let _ = merged.sync(&record.version_set);
                    damaged.extend(record.suspect.then_some(*node));
                }
                Err(_) => damaged.push(*node),
            }
        }
        let is_sound = |node| pages.contains_key(&node) && !damaged.contains(&node);
        let now_ms = cx.time_for_expiry(&merged);
        let is_sure = quorum.is_met(is_sound) && now_ms.is_some();
        let state = merged.at(now_ms.unwrap_or(0));
        let mut live = state.shown_values(now_ms.unwrap_or(0)).peekable();
        if live.peek().is_some() || !is_sure {
            let (key, sort) = key.parts();
            let digest = is_sure.then(|| {
                listed_digest(live.map(|(dot, value)| to_client_version(dot, value, false)))
            });
            self.found.push(KeyItem { key, sort, digest });
        } else {
            self.dead += 1;
        }
        self.position = key;
    }

    fn cursor(&self, cx: &Cx<'_>) -> Bytes {
        listing_cursor(cx.cluster.ring.seed(), &self.position)
    }

    fn reply_with_page(&mut self, cx: &mut Cx<'_>, cursor: Option<Bytes>) -> Flow {
        let items = std::mem::take(&mut self.found);
        cx.finish(self.origin, Response::Keys(KeysReply { items, cursor }))
    }

    fn can_succeed(&self, cx: &Cx<'_>) -> bool {
        let may_answer = |node| self.pages.has_answered(node) || cx.cluster.reaches(node);
        cx.now.mono < self.deadline && self.quorums.iter().all(|quorum| quorum.is_met(may_answer))
    }

    fn no_quorum_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let message = format!(
            "too few replicas of bucket {:?} answered in time, r={} needed (no usable answer from {})",
            self.bucket.info.name,
            self.request.r.unwrap_or(self.bucket.info.r),
            cx.cluster.names(self.pages.pending()).join(", "),
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    }
}

impl Operation for ListingOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(reply) => {
                // A node that refuses counts as silent, and is asked again.
                if let Some((node, Ok(page))) = self.pages.accept(cx, reply) {
                    self.pages.record(node, page);
                    if self
                        .quorums
                        .iter()
                        .all(|quorum| self.pages.meets_quorum(quorum))
                    {
                        return self.end_round(cx);
                    }
                }
            }
            Input::Timeout if self.can_succeed(cx) => self.pages.resend_if_due(cx),
            Input::Timeout => return cx.fail(self.origin, self.no_quorum_error(cx)),
            Input::Replan => match check_not_dropped(cx, self.bucket.id) {
                Ok(()) => self.begin_round(cx),
                Err(error) => return cx.fail(self.origin, error),
            },
            Input::Notice(_) | Input::Cancel | Input::Refresh => {}
        }
        self.wait()
    }

    fn wait(&self) -> Flow {
        self.pages.wait(self.deadline)
    }
}

#[cfg(test)]
mod tests;

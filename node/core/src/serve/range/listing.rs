//! Lists the keys of a bucket in token order, one page at a time.
//!
//! A page is read in *steps*. Each step asks the owners of some neighbouring partitions. The
//! records of each key are merged as in a read, so a key is listed if a read with that quorum would
//! find it. A replica may stop its answer early, at a limit of records or bytes. Only the keys
//! before the earliest such stop are used, because beyond it there may be no quorum.
//!
//! A page ends at its limit, at its time, or after many deleted and expired keys. So it may be empty.
//!
//! A damaged copy does not count towards the quorum. A key with too few sound copies is listed
//! without a digest: only a read can tell whether it exists, and a backup must not miss it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quorate_gossip::Instant;
use quorate_ring::{NodeId, Partition, Token};
use quorate_wire::{ErrorBody, ErrorCode, KeyItem, KeysReply, Response};

use crate::{
    cluster::buckets::Bucket,
    message::{BucketId, Class, Message, RpcId, ScanRequest, ScannedKey},
    model::{
        quorum::{Quorum, Threshold},
        versions::{VersionSet, listed_digest},
    },
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Input, Operation, Reply, ReplyBody},
    },
    storage::{RecordKey, format},
};

/// Maximum number of nodes that a key listing asks at once. A small cluster lists a page in one step.
const ASKED_MAX: usize = 8;

#[derive(Debug)]
struct ScanAnswer {
    items: Vec<ScannedKey>,
    end: Option<RecordKey>,
}

/// The merged answers for one key.
#[derive(Debug, Default)]
struct MergedKey {
    version_set: VersionSet,
    /// The replicas whose copy is unreadable or suspect (may lack versions).
    damaged: Vec<NodeId>,
}

#[derive(Debug)]
pub(crate) struct ScanOp {
    rpc: RpcId,
    origin: Origin,
    bucket: Bucket,
    r: Option<u8>,
    prefix: Bytes,
    limit: usize,
    after: Option<RecordKey>,
    first: u64,
    last: u64,
    answers: BTreeMap<NodeId, ScanAnswer>,
    asked: BTreeSet<NodeId>,
    /// The distinct read quorums of the partitions that the listing is currently reading.
    quorums: BTreeSet<Quorum>,
    found: Vec<KeyItem>,
    /// How many deleted and expired keys the page has passed.
    dead: usize,
    again: Instant,
    /// The instant after which the page is returned even if it is not full.
    enough: Instant,
    deadline: Instant,
}

/// The checked arguments of a listing.
#[derive(Debug)]
pub(crate) struct ScanArguments {
    pub(crate) bucket: Bucket,
    /// The read quorum; the bucket's if absent.
    pub(crate) r: Option<u8>,
    pub(crate) prefix: Bytes,
    pub(crate) limit: usize,
    pub(crate) after: Option<RecordKey>,
}

/// Returns the end of each cursor of a bucket. The ring's seed tells the default buckets of clusters apart.
fn cursor_suffix(seed: u32, bucket: BucketId) -> [u8; 8] {
    (bucket.0 ^ u64::from(seed)).to_be_bytes()
}

/// Returns the cursor of a listing that has ended at `position`, in a ring with this seed.
#[must_use]
pub fn listing_cursor(seed: u32, position: &RecordKey) -> Bytes {
    let mut out = BytesMut::with_capacity(16 + position.key.len());
    out.put_u64(position.token);
    out.put_slice(&position.key);
    out.put_slice(&cursor_suffix(seed, position.bucket));
    out.freeze()
}

/// Returns the position in the cursor of a listing: the token in big-endian order, then the key.
#[must_use]
pub fn listing_position(cursor: &Bytes) -> Bytes {
    cursor.slice(..cursor.len().saturating_sub(8))
}

/// Decodes a cursor of [`listing_cursor`], or a bare token at which a listing begins.
pub(crate) fn parse_cursor(
    seed: u32,
    bucket: BucketId,
    cursor: &Bytes,
) -> Result<RecordKey, ErrorBody> {
    let mut position = match cursor.len() {
        8 => cursor.clone(),
        16.. if cursor.ends_with(&cursor_suffix(seed, bucket)) => listing_position(cursor),
        _ => {
            let message = "the cursor is damaged, or of another bucket, an earlier one of this name, or \
                           another cluster; begin again without it";
            return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
        }
    };
    Ok(RecordKey::new(position.get_u64(), bucket, position))
}

impl ScanOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        listing: ScanArguments,
        deadline: Instant,
    ) -> Self {
        let ScanArguments {
            bucket,
            r,
            prefix,
            limit,
            after,
        } = listing;
        let first = after.as_ref().map_or(0, |key| key.token);
        let mut op = Self {
            rpc: key.rpc(),
            origin,
            bucket,
            r,
            prefix,
            limit,
            after,
            first,
            last: first,
            answers: BTreeMap::new(),
            asked: BTreeSet::new(),
            quorums: BTreeSet::new(),
            found: Vec::new(),
            dead: 0,
            again: deadline,
            enough: cx.now.mono + deadline.since(cx.now.mono) / 4 * 3,
            deadline,
        };
        op.ask(cx);
        op
    }

    /// Returns the read quorum of a partition.
    fn quorum(&self, cx: &Cx<'_>, partition: Partition) -> Quorum {
        let info = &self.bucket.info;
        cx.cluster
            .partition_quorum(info, partition, Threshold::read(info, self.r, Some(0)))
    }

    /// Asks for the keys of the next partitions: as many consecutive ones, from `first`, as have at
    /// most `ASKED_MAX` owners together.
    fn ask(&mut self, cx: &mut Cx<'_>) {
        let partitions = cx.cluster.ring.partitions();
        self.answers.clear();
        self.asked.clear();
        self.quorums.clear();
        let first = partitions.of(Token::new(self.first));
        for partition in (first.0..partitions.count()).map(Partition) {
            let quorum = self.quorum(cx, partition);
            let new = quorum.missing(|node| self.asked.contains(&node)).count();
            if partition != first && self.asked.len() + new > ASKED_MAX {
                break;
            }
            self.asked.extend(quorum.voters());
            self.quorums.insert(quorum);
            self.last = *partitions.tokens(partition).end();
        }
        self.send(cx);
    }

    /// True if the nodes for which `agreed` is true form a read quorum for every partition being listed.
    fn are_enough(&self, agreed: impl Fn(NodeId) -> bool) -> bool {
        self.quorums.iter().all(|quorum| quorum.is_met(&agreed))
    }

    fn send(&mut self, cx: &mut Cx<'_>) {
        for node in self.asked.clone() {
            if self.answers.contains_key(&node) {
                continue;
            }
            let message = Message::Scan(ScanRequest {
                id: self.rpc,
                epoch: cx.cluster.ring.epoch(),
                bucket: self.bucket.id,
                first: self.first,
                last: self.last,
                after: self.after.clone(),
                prefix: self.prefix.clone(),
                // More dead keys are likely to follow those so far, so the steps grow with them.
                limit: u32::try_from(self.limit + self.dead).unwrap_or(u32::MAX),
            });
            // The local node is asked by a message too, so that all scans go through the store.
            cx.out.send(node, Class::Data, message);
        }
        self.again = cx.now.mono + cx.limits.replica_limit_max;
    }

    /// Asks for the next partitions under a new request id, so that late answers for the previous
    /// partitions are ignored. Such an answer would look as if its replica had no keys in the new range.
    fn ask_anew(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.rpc = self.rpc.next_round();
        self.ask(cx);
        self.wait()
    }

    fn merge(&mut self, cx: &mut Cx<'_>) -> Flow {
        let ends = self.answers.values();
        let end = ends.filter_map(|answered| answered.end.clone()).min();
        let mut merged: BTreeMap<RecordKey, MergedKey> = BTreeMap::new();
        let partitions = cx.cluster.ring.partitions();
        for (node, answered) in &self.answers {
            for item in &answered.items {
                let position = item.key.clone();
                if end.as_ref().is_some_and(|end| *end < position) {
                    break;
                }
                let partition = partitions.of(Token::new(item.key.token));
                if !self.quorum(cx, partition).has_voter(*node) {
                    // The node does not own this partition. Its record is left over from an earlier
                    // ring.
                    continue;
                }
                let merged = merged.entry(position).or_default();
                match format::decode(&item.key, &item.record) {
                    Ok(record) => {
                        // Merging fails only if equal dots have different values, and these records
                        // carry no values.
                        let _ = merged.version_set.sync(&record.version_set);
                        merged.damaged.extend(record.suspect.then_some(*node));
                    }
                    Err(_) => merged.damaged.push(*node),
                }
            }
        }
        let mut last = end;
        let done = last.is_none();
        for (position, merged) in merged {
            if self.is_full(cx) {
                let end = self.after.clone();
                return self.end(cx, end);
            }
            match self.item(cx, &position, &merged) {
                Some(item) => self.found.push(item),
                None => self.dead += 1,
            }
            self.after = Some(position);
        }
        if self.is_full(cx) {
            let end = self.after.clone();
            return self.end(cx, end);
        }
        if done && self.last == u64::MAX {
            return self.end(cx, None);
        }
        if done {
            self.first = self.last + 1;
            self.after = None;
        } else if let Some(position) = last.take() {
            self.first = position.token;
            self.after = Some(position);
        }
        if self.enough <= cx.now.mono {
            // Time is short, so return a partial page with a cursor. Otherwise a bucket with few
            // keys in many partitions could time out on every attempt.
            let here = self.after.clone();
            return self.end(
                cx,
                here.or_else(|| Some(RecordKey::new(self.first, self.bucket.id, Bytes::new()))),
            );
        }
        self.ask_anew(cx)
    }

    fn is_full(&self, cx: &Cx<'_>) -> bool {
        self.found.len() >= self.limit || self.dead >= cx.limits.query_records_max
    }

    /// Returns the entry of a key in the page. None if the key certainly has no value.
    fn item(&self, cx: &Cx<'_>, key: &RecordKey, merged: &MergedKey) -> Option<KeyItem> {
        let quorum = self.quorum(cx, cx.cluster.ring.partitions().of(Token::new(key.token)));
        let is_sound = |node| self.answers.contains_key(&node) && !merged.damaged.contains(&node);
        let now_ms = cx.time_for(&merged.version_set);
        let is_sure = quorum.is_met(is_sound) && now_ms.is_some();
        let state = merged.version_set.at(now_ms.unwrap_or(0));
        let mut live = state.shown_values(now_ms.unwrap_or(0)).peekable();
        let (key, sort) = key.parts();
        (live.peek().is_some() || !is_sure).then(|| KeyItem {
            key,
            sort,
            digest: is_sure.then(|| {
                listed_digest(live.map(|(dot, value)| crate::serve::version(dot, value, false)))
            }),
        })
    }

    fn end(&mut self, cx: &mut Cx<'_>, position: Option<RecordKey>) -> Flow {
        let reply = KeysReply {
            items: std::mem::take(&mut self.found),
            cursor: position.map(|position| listing_cursor(cx.cluster.ring.seed(), &position)),
        };
        cx.reply(self.origin, Response::Keys(reply));
        Flow::Over
    }

    fn on_stale(&mut self, cx: &mut Cx<'_>, _: NodeId, _: RpcId) -> Flow {
        self.again = cx.now.mono;
        self.wait()
    }

    fn on_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        items: Vec<ScannedKey>,
        end: Option<RecordKey>,
    ) -> Flow {
        if self.asked.contains(&from) {
            self.answers.insert(from, ScanAnswer { items, end });
        }
        if self.are_enough(|node| self.answers.contains_key(&node)) {
            self.merge(cx)
        } else {
            self.wait()
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let may_answer = |node| self.answers.contains_key(&node) || cx.cluster.reaches(node);
        if self.deadline <= cx.now.mono || !self.are_enough(may_answer) {
            let silent = self
                .asked
                .iter()
                .filter(|node| !self.answers.contains_key(node));
            let silent = cx.cluster.names(silent.copied()).join(", ");
            let message = format!(
                "too few replicas of bucket {:?} answered in time, r={} needed \
                 (no usable answer from {silent})",
                self.bucket.info.name,
                self.r.unwrap_or(self.bucket.info.r),
            );
            let error = ErrorBody::new(ErrorCode::Unavailable, message);
            cx.reply(self.origin, Response::Error(error));
            return Flow::Over;
        }
        if self.again <= cx.now.mono {
            self.send(cx);
        }
        self.wait()
    }

    /// After a ring change, asks the new owners for the partitions that were being listed.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.ask_anew(cx)
    }
}

impl Operation for ScanOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(Reply {
                from,
                body: ReplyBody::Message(Message::Scanned { id, items, end, .. }),
                ..
            }) if id == self.rpc => self.on_scanned(cx, from, items, end),
            Input::Reply(Reply {
                from,
                id,
                body: ReplyBody::Stale,
            }) => self.on_stale(cx, from, id),
            Input::Timeout => self.timeout(cx),
            Input::Replan => self.replan(cx),
            Input::Reply(_) | Input::Notice(_) | Input::Cancel | Input::Refresh => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        Flow::Until(self.again.min(self.deadline))
    }
}

#[cfg(test)]
mod tests;

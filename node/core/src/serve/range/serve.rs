//! An owner's side of a query: reads the first rows of a range from the store, with one scan.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::{NodeId, Token};

use crate::{
    effect::{notice::Notice, outbox::Purpose},
    message::{
        Class, Message, RpcId,
        query::{QueryMessage, Row, RowSource, RowsAnswer, RowsEnd, RowsRequest},
    },
    model::versions::digest,
    replica::OpHandle,
    runtime::context::Cx,
    serve::indexes::Indexes,
    storage::{Bounds, Command, RecordKey, Table, Ticket, Unreadable, index},
};

/// A page, and an owner's answer, end once they have this many bytes.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// The requests for rows that wait for this node's store.
#[derive(Debug, Default)]
pub(crate) struct RowScans {
    running: BTreeMap<Ticket, (NodeId, RpcId, RowsRequest)>,
}

impl RowScans {
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// Handles a request of a query's coordinator, or passes an answer to its query.
    pub(crate) fn message(
        &mut self,
        cx: &mut Cx<'_>,
        indexes: &Indexes,
        from: NodeId,
        id: RpcId,
        body: QueryMessage,
    ) {
        match body {
            QueryMessage::Ask(request) => self.start(cx, indexes, from, id, request),
            QueryMessage::Rows(answer) => cx.out.notify(OpHandle(id.0), Notice::Rows(from, answer)),
            QueryMessage::Stale { entries } => {
                // The next query finds again what is left, so this work need not take much room.
                for entry in entries
                    .into_iter()
                    .take(cx.limits.replica_keys_max / 64 + 1)
                {
                    if let Some(record) = index::record_of(&entry) {
                        cx.unindex(&record, entry);
                    }
                }
            }
        }
    }

    fn start(
        &mut self,
        cx: &mut Cx<'_>,
        indexes: &Indexes,
        from: NodeId,
        id: RpcId,
        request: RowsRequest,
    ) {
        // A repeated request must not add to a scan that is slow already.
        let asked = (from, id, request);
        if self.running.values().any(|running| *running == asked) {
            return;
        }
        let (.., request) = asked;
        let is_full = self.running.len() >= cx.limits.queries_max;
        let full = is_full.then(|| RowsEnd::Refused("limit queries is reached".to_owned()));
        if let Some(end) = refusal(cx, indexes, &request.source).or(full) {
            return answer(cx, from, id, &request, Vec::new(), end);
        }
        let rows = (request.limit as usize).clamp(1, cx.limits.query_step_max);
        // A deleted key at which the store stops becomes a row that proves nothing, so a get decides on it.
        let bounds = Bounds {
            markers_max: Some(cx.limits.query_records_max),
            reverse: request.reverse,
            is_urgent: true,
            ..Bounds::new(request.start.clone(), request.end.clone(), rows, PAGE_BYTES)
        };
        let table = match request.source {
            RowSource::Items(_) => Table::Objects,
            RowSource::Index(_) => Table::Index,
        };
        let ticket = cx.out.ticket();
        cx.out.scan(
            Purpose::Query,
            Command::Scan {
                ticket,
                table,
                bounds,
            },
        );
        self.running.insert(ticket, (from, id, request));
    }

    /// Answers a request with the page that the store has read.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        indexes: &Indexes,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        let Some((from, id, request)) = self.running.remove(&ticket) else {
            return;
        };
        // A scan may be slow. Meanwhile a ring change may have taken its records away, or damage.
        let config = &cx.cluster.config;
        let is_current = match &request.source {
            RowSource::Items(key) => config.admits(request.epoch, Token::new(key.token)),
            RowSource::Index(_) => config.epoch == request.epoch,
        };
        if !is_current {
            return cx.refuse_stale(from, id);
        }
        let (rows, end) = match (refusal(cx, indexes, &request.source), page) {
            (Some(end), _) => (Vec::new(), end),
            (None, Err(unreadable)) => (Vec::new(), RowsEnd::Refused(unreadable.reason)),
            (None, Ok(page)) => {
                let skip = request.source.prefix().len();
                let rows = page
                    .iter()
                    .map(|(key, value)| row(cx, &request, key, skip, value));
                (
                    rows.collect(),
                    if more {
                        RowsEnd::Stopped
                    } else {
                        RowsEnd::Over
                    },
                )
            }
        };
        answer(cx, from, id, &request, rows, end);
    }
}

/// Returns why this node's rows would not count: a row that it lacks would look as if it had never existed.
fn refusal(cx: &Cx<'_>, indexes: &Indexes, source: &RowSource) -> Option<RowsEnd> {
    let refused = |why: &str| Some(RowsEnd::Refused(why.to_owned()));
    let has_gap = |key: &RecordKey| {
        cx.cluster
            .gaps
            .iter()
            .any(|gap| gap.overlaps(key.token, key.token))
    };
    let is_strong = |key: &RecordKey| cx.cluster.catalogue.consensus_bucket(key.bucket).is_some();
    match source {
        _ if !cx.replica.counts() => refused("may lack records"),
        RowSource::Items(key) if has_gap(key) => refused("has lost records with a damaged block"),
        RowSource::Items(key) if is_strong(key) && !cx.may_vote(key) => {
            refused("does not vote yet")
        }
        RowSource::Index(id) if !indexes.is_built(*id) => Some(RowsEnd::Building),
        RowSource::Items(_) | RowSource::Index(_) => None,
    }
}

/// Returns the row for a pair of the store. Its place begins `skip` bytes into its key.
fn row(cx: &Cx<'_>, request: &RowsRequest, store_key: &Bytes, skip: usize, value: &Bytes) -> Row {
    let mut row = Row {
        place: store_key.slice(skip.min(store_key.len())..),
        ..Row::default()
    };
    let (RowSource::Items(_), Some(key)) = (&request.source, RecordKey::parse(store_key)) else {
        return row;
    };
    let held = cx.replica.decoded(&(&key).into(), value);
    let is_strong = cx.cluster.catalogue.consensus_bucket(key.bucket).is_some();
    // A scan sees a write before the node hears that it is complete. Until then, this node answers gets with
    // the older state, so a later get could go back behind this row.
    if is_strong && cx.replica.is_storing(&key) {
        return row;
    }
    let proves = !held.is_suspect() && (!is_strong || cx.has_accepted(&key, &held));
    if let Some(state) = held.version_set().filter(|_| proves) {
        row.digest = Some(u64::try_from(digest(state) >> 64).expect("half of 128 bits"));
        row.is_deleted = state.live_values(0).next().is_none();
        if request.values && !row.is_deleted {
            row.record = value.clone();
        }
    }
    row
}

fn answer(
    cx: &mut Cx<'_>,
    to: NodeId,
    id: RpcId,
    request: &RowsRequest,
    rows: Vec<Row>,
    end: RowsEnd,
) {
    let step = request.step;
    let body = QueryMessage::Rows(RowsAnswer { step, rows, end });
    cx.out.send(to, Class::Data, Message::Query { id, body });
}

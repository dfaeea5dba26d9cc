//! Document clients in all sites. They patch, put, read-modify-write, delete and query. They resend writes
//! through other nodes: before the first response, after a failure, and seconds after a success.

mod responses;

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use quorate_model::storage::RecordKey;
use quorate_ring::Token;
use quorate_wire::{
    Condition, GetRequest, Name, QueryRange, QueryRequest, QuerySource, Request, Response,
    UpdateKind, WriteRequest, record_name,
};
use serde_json::{Value, json};

use crate::{
    clients::{
        op_ids_and_node_affinity::{ClientBehaviour, ClientOpId},
        workload::{Call, CallOutcome},
    },
    options::{OperationMix, Options},
    oracle::{
        documents::{
            CheckedRead, DocumentHistory, DocumentWrite,
            fields::{FieldChanges, Fields},
        },
        linearizability::merge_patch,
    },
    world::{
        Event, World,
        key_owners::{DOCUMENT_BUCKET, DOCUMENT_INDEX, TOKEN_SEED},
        rng::{Rng, nanos},
    },
};

const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;
/// How many documents are in use at a time.
const ACTIVE_DOCUMENTS: usize = 2;
/// A document gets at most this many writes. More would hide a lost value.
const WRITES_MAX: usize = 30;
/// The number of documents in a collection.
const ITEMS_PER_COLLECTION: usize = 3;
const ATTEMPTS_MAX: u32 = 4;
/// Operations are assigned round-robin to this many clients.
const CLIENTS: usize = 7;
/// The number of recent responses whose contexts later writes may use.
const RECENT_READS_MAX: usize = 10;

#[derive(Clone, Copy, Debug)]
enum DocumentAction {
    Get,
    /// A write, with its index in the document's history.
    Write(usize),
    /// Reads the document's collection.
    Query,
    /// Queries the index for this term.
    QueryIndex(usize),
}

#[derive(Debug)]
struct Operation {
    document: usize,
    action: DocumentAction,
    request: Request,
    /// The operation id of a write. `None` once the client will no longer retry it.
    id: Option<ClientOpId>,
    began: u64,
    attempts: u32,
    has_response: bool,
}

/// A response whose document and context a later write may be based on.
#[derive(Clone, Debug)]
struct RecentRead {
    document: usize,
    view: Rc<CheckedRead>,
    context: Option<Bytes>,
}

/// The document clients, and the history of their operations.
#[derive(Debug)]
pub(crate) struct DocumentClients {
    rng: Rng,
    callers: ClientBehaviour,
    is_sorted: bool,
    /// True if the cluster supports all requests from the start.
    is_finalized: bool,
    mix: OperationMix,
    /// The chance per million that a document has a TTL.
    ttl_chance: u32,
    /// The longer of the two TTLs, in nanoseconds.
    long_ttl: u64,
    operations: Vec<Operation>,
    /// The document and the number of each write, by its id.
    writes_by_id: BTreeMap<u128, (usize, usize)>,
    all: Vec<DocumentHistory>,
    in_use: Vec<usize>,
    recent_reads: Vec<RecentRead>,
    /// The first state read for each document after convergence. `None` until then.
    final_states: Option<BTreeMap<usize, Fields>>,
    /// The number of responses with field conflicts.
    conflicts: u64,
}

/// Returns a patch of few fields, all with the value `write`. Each may be a leaf, an object or a removal.
fn random_patch(rng: &mut Rng, write: usize, depth: usize) -> Value {
    let mut patch = json!({});
    for _ in 0..*rng.pick(&[0, 1, 1, 1, 2, 2, 3]) {
        let field = *rng.pick(&[DOCUMENT_INDEX, "b", "b", "c"]);
        let objects = if field == "b" { 8 } else { 1 };
        patch[field] = if depth < 2 && rng.below(10) < objects {
            random_patch(rng, write, depth + 1)
        } else {
            match rng.below(6) {
                0 => Value::Null,
                1 => json!([write]),
                _ => json!(write),
            }
        };
    }
    patch
}

impl DocumentClients {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0xd0c1),
            callers: ClientBehaviour::new(options, 0xd0c2),
            is_sorted: options.data.documents_sorted,
            is_finalized: !options.upgrades,
            mix: OperationMix::new(options),
            ttl_chance: match options.focus {
                // The oracle can predict expiry only if cluster time is correct.
                _ if !options.keeps_true_time() => 0,
                Some(_) => options.workload.expiring,
                None => 200_000,
            },
            long_ttl: options
                .focus
                .as_ref()
                .map_or(6 * SECOND, |focus| 3 * SECOND + focus.time_scale),
            operations: Vec::new(),
            writes_by_id: BTreeMap::new(),
            all: Vec::new(),
            in_use: Vec::new(),
            recent_reads: Vec::new(),
            final_states: None,
            conflicts: 0,
        }
    }

    /// Returns the counts by name, for the summary.
    pub(crate) fn counts_by_name(&self) -> [(&'static str, u64); 3] {
        let applied = |times: usize| {
            let writes = self.all.iter().flat_map(|document| &document.writes);
            writes.filter(|write| write.applied.len() >= times).count() as u64
        };
        [
            ("document_writes", applied(1)),
            ("document_writes_applied_twice", applied(2)),
            ("document_conflicts", self.conflicts),
        ]
    }

    /// Returns how many documents the clients have used.
    pub(crate) const fn count(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn name(&self, document: usize) -> Name {
        let (key, sort) = if self.is_sorted {
            (document / ITEMS_PER_COLLECTION, document.to_string())
        } else {
            (document, String::new())
        };
        Name { key: format!("document-{key}").into(), sort: sort.into() }
    }

    fn find_by_key(&self, key: &[u8], sort: &[u8]) -> Option<usize> {
        (0..self.count()).find(|document| {
            let name = self.name(*document);
            name.key == key && name.sort == sort
        })
    }

    /// Records that a node has applied an operation. Ignores operations that are not document writes.
    pub(crate) fn record_applied(&mut self, op_id: u128, now: u64) {
        if let Some(&(document, write)) = self.writes_by_id.get(&op_id) {
            self.all[document].writes[write].applied.push(now);
        }
    }

    /// Picks a document below its write limit: usually an active one, sometimes an idle one.
    fn pick_document(&mut self) -> usize {
        let has_space = |document: &DocumentHistory| document.writes.len() < WRITES_MAX;
        let any = self.rng.index(self.all.len());
        if self.rng.chance(100_000) && self.all.get(any).is_some_and(has_space) {
            return any;
        }
        self.in_use.retain(|used| self.all[*used].writes.len() < WRITES_MAX * 2 / 3);
        while self.in_use.len() < ACTIVE_DOCUMENTS {
            let expires = self.rng.chance(self.ttl_chance);
            self.in_use.push(self.all.len());
            self.all.push(DocumentHistory {
                ttl: expires.then(|| *self.rng.pick(&[300 * MS, self.long_ttl])),
                ..DocumentHistory::default()
            });
        }
        *self.rng.pick(&self.in_use)
    }

    /// Completes `request` as a random patch, put or delete.
    fn random_write(
        &mut self,
        document: usize,
        mut request: WriteRequest,
    ) -> (DocumentWrite, Request) {
        let number = self.all[document].writes.len();
        let mut patch = random_patch(&mut self.rng, number, 0);
        if self.rng.chance(600_000) {
            // This field is unique to the write, so it shows which responses reflect the write.
            patch[format!("w{number}")] = json!(number);
        }
        let recent: Vec<_> =
            self.recent_reads.iter().filter(|recent| recent.document == document).collect();
        let read = recent.get(self.rng.index(recent.len())).copied();
        let kind = self.mix.draw(&mut self.rng, 40);
        let read = read.filter(|read| match kind {
            0 | 3..11 => true,
            11..15 => read.context.is_some(),
            _ => false,
        });
        request.context = read.and_then(|read| read.context.clone());
        let resolves = kind == 0 || kind == 14;
        let write = |change| DocumentWrite {
            change,
            resolves,
            context: read.map(|read| Rc::clone(&read.view)),
            ..DocumentWrite::default()
        };
        if kind < 2 {
            // Sometimes retire the document, because GC only purges tombstones of idle keys.
            if self.rng.chance(500_000) {
                self.in_use.retain(|used| *used != document);
            }
            request.blind = read.is_none();
            return (write(FieldChanges::patch(&Value::Null)), Request::Delete(request));
        }
        let mut value = read.map_or(Value::Null, |read| read.view.fields.json.clone());
        merge_patch(&mut value, &patch);
        let change = match (kind, read) {
            (2, _) => FieldChanges::put(&value),
            (3..11, Some(read)) => {
                if kind < 7 && self.is_finalized {
                    request.condition = Condition::IfFieldsMatch;
                } else {
                    request.blind = read.context.is_none();
                }
                FieldChanges::edit(&read.view.fields.json, &patch)
            }
            _ => {
                request.update = UpdateKind::Patch;
                request.blind = resolves && read.is_some();
                value = patch;
                FieldChanges::patch(&value)
            }
        };
        request.value = Some(value.to_string().into());
        request.ttl_ms = self.all[document].ttl.map(|ttl| ttl / MS);
        (write(change), Request::Put(request))
    }
}

impl World {
    /// Begins an operation on a document, and schedules the next.
    pub(crate) fn step_documents(&mut self) {
        if !self.faults_on || !self.options.data.documents {
            return;
        }
        let clients = &mut self.documents;
        let document = clients.pick_document();
        let any = clients.rng.index(clients.count());
        let writes = clients.all[document].writes.len();
        let term = writes.saturating_sub(1 + clients.rng.index(4));
        match clients.rng.below(40) {
            0 => self.read_document(document, DocumentAction::QueryIndex(term)),
            1 | 2 if clients.is_sorted => self.read_document(document, DocumentAction::Query),
            1..10 => self.read_document(document, DocumentAction::Get),
            10..13 => self.read_document(any, DocumentAction::Get),
            _ => self.write_document(document),
        }
        if self.options.classes.bit_rot && self.documents.rng.chance(10_000) {
            self.corrupt_document(document);
        }
        let pause = 1 + self.documents.rng.bursty_delay(self.options.operation_interval(54 * MS));
        self.queue.push(self.now + pause, Event::Document);
    }

    fn read_document(&mut self, document: usize, action: DocumentAction) {
        let Name { key, sort } = self.documents.name(document);
        let timeout_ms = self.client_timeout_ms();
        let query = |source, eq| {
            Request::Query(QueryRequest {
                bucket: DOCUMENT_BUCKET.to_owned(),
                source,
                range: QueryRange { eq, ..QueryRange::default() },
                reverse: false,
                cursor: Bytes::new(),
                limit: 100,
                r: None,
                timeout_ms,
            })
        };
        let request = match action {
            DocumentAction::Query => query(QuerySource::Items(key), None),
            DocumentAction::QueryIndex(term) => {
                query(QuerySource::Index(DOCUMENT_INDEX.to_owned()), Some(term.to_string().into()))
            }
            DocumentAction::Get | DocumentAction::Write(_) => Request::Get(GetRequest {
                bucket: DOCUMENT_BUCKET.to_owned(),
                key,
                sort: Some(sort),
                r: (!self.faults_on).then_some(self.options.replicas),
                timeout_ms,
                ..GetRequest::default()
            }),
        };
        self.begin_document(document, action, request, None);
    }

    fn write_document(&mut self, document: usize) {
        let Name { key, sort } = self.documents.name(document);
        let request = WriteRequest {
            bucket: DOCUMENT_BUCKET.to_owned(),
            key,
            sort: Some(sort),
            timeout_ms: self.client_timeout_ms(),
            ..WriteRequest::default()
        };
        let clients = &mut self.documents;
        let op = clients.operations.len();
        let (mut write, request) = clients.random_write(document, request);
        write.began = self.now;
        if !self.options.sloppy {
            let sites = &self.options.sites;
            write.read_sites =
                if sites.uses_all_sites(op) { u8::MAX } else { 1 << sites.client_site(op) };
        }
        let number = clients.all[document].writes.len();
        clients.all[document].writes.push(write);
        let id = clients.callers.begin_write(op % CLIENTS, self.now, self.options.wall_shift_ms);
        clients.writes_by_id.insert(id.id, (document, number));
        if clients.rng.chance(self.options.workload.hedged_writes) {
            let at = self.now + clients.rng.exponential(2 * MS);
            self.queue.push(at, Event::DocumentRetry(op));
        }
        self.begin_document(document, DocumentAction::Write(number), request, Some(id));
    }

    fn begin_document(
        &mut self,
        document: usize,
        action: DocumentAction,
        request: Request,
        id: Option<ClientOpId>,
    ) {
        self.documents.operations.push(Operation {
            document,
            action,
            request,
            id,
            began: self.now,
            attempts: 0,
            has_response: false,
        });
        self.send_document_attempt(self.documents.operations.len() - 1);
    }

    pub(crate) fn repeat_document_write(&mut self, op: usize) {
        let operation = &self.documents.operations[op];
        if self.faults_on && operation.id.is_some() && operation.attempts < ATTEMPTS_MAX {
            self.send_document_attempt(op);
        }
    }

    fn send_document_attempt(&mut self, op: usize) {
        let clients = &mut self.documents;
        let operation = &mut clients.operations[op];
        if let (DocumentAction::Write(number), Some(id)) = (operation.action, operation.id)
            && let Request::Put(write) | Request::Delete(write) = &mut operation.request
        {
            id.apply_to(write, operation.attempts > 0);
            clients.all[operation.document].writes[number].unrejected_attempts += 1;
        }
        let mut node = clients.rng.index(self.processes.len());
        if operation.attempts == 0 {
            node = clients.callers.choose_node(op % CLIENTS, node);
        }
        operation.attempts += 1;
        let work = &self.options.workload;
        let request = operation.request.clone();
        let attempt = self.workload.attempt(
            work.clients,
            node,
            nanos(work.timeout),
            Call::Document(op),
            request,
        );
        self.send_request(attempt);
    }

    /// Randomly retries a failed write, and sometimes a successful one.
    pub(crate) fn on_document_outcome(&mut self, op: usize, outcome: &CallOutcome) {
        let DocumentClients { rng, callers, operations, .. } = &mut self.documents;
        callers.on_response(op % CLIENTS, outcome.response());
        let operation = &mut operations[op];
        let Some(id) = operation.id else { return };
        let work = &self.options.workload;
        let is_done = matches!(outcome.response(), Some(Response::Written(_)));
        if rng.chance(if is_done { work.retry_after_ack } else { work.retry }) {
            let longest = *rng.pick(&[MS, 200 * MS, 3 * SECOND]);
            self.queue.push(self.now + rng.below(longest), Event::DocumentRetry(op));
        } else if let (1, Some(response)) = (operation.attempts, outcome.response()) {
            callers.end_write(id, response);
            operation.id = None;
        }
    }

    /// Records that a node has purged a tombstone. Ignores records that are not documents.
    pub(crate) fn record_document_purge(&mut self, key: &RecordKey) {
        let (key, sort) = key.key_and_sort_key();
        if let Some(document) = self.documents.find_by_key(&key, &sort) {
            self.documents.all[document].purged_at = self.now;
        }
    }

    /// Corrupts one copy of a document. In a fixed ring, it is always the same owner's copy.
    fn corrupt_document(&mut self, document: usize) {
        let Name { key, sort } = self.documents.name(document);
        let token = Token::for_key(TOKEN_SEED, DOCUMENT_BUCKET, &key);
        let owners = self.owners_of_token(DOCUMENT_BUCKET, token);
        let Some(bucket) = self.layout.document_bucket.filter(|_| owners.len() > 2) else {
            return;
        };
        let stored = if bucket.is_sorted_bucket() {
            record_name::encode_key_and_sort(&key, &sort)
        } else {
            key
        };
        let record = RecordKey::new(token.get(), bucket, stored);
        self.corrupt_one_copy(record, &owners, document / ITEMS_PER_COLLECTION);
    }
}

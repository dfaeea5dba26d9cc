//! Three replicas of one document, whose states travel in their encoded form.

use bytes::Bytes;

use crate::{
    json::FIELDS_MAX,
    storage::{
        BucketId, RecordKey,
        format::{self, Record},
    },
    versions::{
        ClientPutOrDelete, ClientWriteOutcome, Context, ContextMacKey, DotAllocator, Precondition,
        Rejection, RetryStatus, VersionSet, WriteConstraints,
        fixtures::{self, NOW_MS},
        mode::document::{
            edit::{EditKind, EditOptions},
            write::apply,
        },
    },
};

pub(super) fn key() -> RecordKey {
    RecordKey::new(1, BucketId(1), Bytes::from_static(b"key"))
}

pub(super) fn encode(state: &VersionSet) -> Bytes {
    format::encode(&key(), &Record::from_version_set(state.clone()))
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) kind: EditKind,
    pub(super) write: ClientPutOrDelete,
    pub(super) precondition: Precondition,
}

impl Request {
    /// Makes a request whose id and date are both `at`, in milliseconds after `NOW_MS`.
    pub(super) fn new(kind: EditKind, at: u64, text: &str) -> Self {
        let write = ClientPutOrDelete {
            written_at_ms: NOW_MS + at,
            now_ms: NOW_MS + at,
            ..fixtures::write(at.into(), (kind != EditKind::Delete).then_some(text))
        };
        Self { kind, write, precondition: Precondition::None }
    }

    pub(super) fn with_context(mut self, context: &Context) -> Self {
        self.write.context = context.clone();
        self
    }

    pub(super) fn expiring_at(mut self, end: u64) -> Self {
        self.write.expires_at_ms = Some(NOW_MS + end);
        self
    }

    pub(super) fn options(&self) -> EditOptions {
        EditOptions {
            kind: self.kind,
            sets_expiry: self.kind == EditKind::Put && self.write.context.is_empty()
                || self.write.expires_at_ms.is_some(),
            removes_without_context: false,
            bytes_max: 1 << 16,
            fields_max: FIELDS_MAX,
        }
    }

    pub(super) fn resent(&self) -> Self {
        let mut retry = self.clone();
        retry.write.retry = RetryStatus::Resent;
        retry
    }
}

pub(super) struct Replicas {
    pub(super) states: [VersionSet; 3],
    pub(super) allocators: [DotAllocator; 3],
}

impl Replicas {
    pub(super) fn new() -> Self {
        Self { states: <_>::default(), allocators: [1, 2, 3].map(fixtures::dot_allocator) }
    }

    /// Returns false if the request is a known retry.
    pub(super) fn try_write(&mut self, at: usize, request: &Request) -> Result<bool, Rejection> {
        let checks = WriteConstraints {
            precondition: request.precondition.clone(),
            disk_low: false,
            siblings_max: 30,
            siblings_bytes_max: 1 << 20,
        };
        let edit = request.options();
        let local = Some(&self.states[at]).filter(|state| !state.version_vector().is_empty());
        let outcome = apply(local, &mut self.allocators[at], request.write.clone(), &checks, edit)?;
        let ClientWriteOutcome::NewVersion { version_set, .. } = outcome else {
            assert_eq!(outcome, ClientWriteOutcome::AlreadyApplied);
            return Ok(false);
        };
        self.check_delta(at, &version_set);
        self.states[at] = version_set;
        Ok(true)
    }

    /// Checks that each replica rebuilds the document from the delta, or rejects it for lack of its base.
    fn check_delta(&self, at: usize, after: &VersionSet) {
        let before = &self.states[at];
        let mut delta = after.delta_since(before, &[]);
        delta.partial.omit_unchanged_fields(before);
        let Some(bytes) = format::encode_delta(&key(), delta, 1 << 30) else {
            return;
        };
        assert!(format::decode(&key(), &bytes).is_err());
        for local in &self.states {
            let (mut sent, base) = format::decode_record_or_delta(&key(), &bytes).unwrap();
            if sent.version_set.fill_delta_from_local(&base, Some(local)) {
                assert_eq!(sent.version_set.mode, after.mode);
            } else {
                assert_ne!(local, before);
            }
        }
    }

    pub(super) fn write(&mut self, at: usize, request: &Request) {
        assert_eq!(self.try_write(at, request), Ok(true));
    }

    pub(super) fn send(&mut self, from: usize, to: usize) {
        let sent = format::decode(&key(), &encode(&self.states[from])).unwrap().version_set;
        assert_eq!(sent, self.states[from]);
        self.states[to].merge(&sent);
    }

    pub(super) fn context(&self, at: usize) -> Context {
        let secret = ContextMacKey::new([7; 32]);
        let sealed = secret.encode_with_mac(1, &key(), &self.states[at].context_at_time(NOW_MS));
        assert!(sealed.len() < 1_200);
        secret.verify_and_decode(1, &key(), &sealed).unwrap()
    }

    /// Returns the JSON text, followed by ` pointer=value` for each conflict.
    pub(super) fn read(&self, at: usize) -> String {
        let state = &self.states[at];
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let mut parts: Vec<_> =
            state.siblings().filter_map(|(_, one)| one.value.as_ref()).map(text).collect();
        for (pointer, values) in state.conflicts() {
            parts.extend(values.iter().map(|value| format!("{pointer}={}", text(value))));
        }
        parts.join(" ")
    }

    /// Brings all replicas to the same state, and reads that.
    pub(super) fn converge(&mut self) -> String {
        for (from, to) in [(1, 0), (2, 0), (0, 1), (0, 2)] {
            self.send(from, to);
        }
        assert!(self.states.iter().all(|state| state.siblings == self.states[0].siblings));
        self.read(0)
    }
}

//! Indexes. On disk, a built index has at least the entries of all stored values, and in the end no others.
//! An answer has no false hit, and no miss of a value that a quorum read must return.
//! The same holds for the values that the index has skipped.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_core::{
    cluster::buckets::Catalogue,
    storage::{Table, index},
};
use quorate_wire::{Name, QueryReply};

use super::{
    Broken, CheckResult, excuse_if,
    pages::Asked,
    session::{MOOT, Read},
};
use crate::{
    clients::{
        history::{OpIndex, Reuse, index_of},
        terms,
    },
    world::World,
};

const ON_DISK: &str = "index on disk (P1)";
const ANSWERS: &str = "index answers (P3)";

impl World {
    /// Returns the id of the index in the newest configuration, if there is one.
    pub(crate) fn index_id(&self) -> Option<u64> {
        let catalogue = Catalogue::from_bytes(&self.rings.newest().buckets).ok()?;
        Some(
            catalogue
                .find(self.options.bucket())
                .ok()?
                .info
                .indexes
                .first()?
                .id,
        )
    }

    /// Returns the entries for the value of an operation, each with its term.
    fn entries(&self, id: u64, op: OpIndex) -> impl Iterator<Item = (&'static str, Bytes)> {
        let written = self.history.op(op);
        let record = &self.layout.record_keys[index_of(written.key)];
        let terms = self
            .history
            .terms(op, written.value_bytes)
            .into_iter()
            .filter(|_| !written.delete);
        terms.map(move |term| {
            let encoded = index::term(self.options.data.term_kind, term.as_bytes());
            let encoded = encoded.expect("the terms of a run are of its kind");
            (term, index::entry(id, &encoded, record))
        })
    }

    /// Returns the entry that marks a key's value as skipped, if it needs one.
    fn skipped_entry(&self, id: u64, key: u32, value: Option<&Bytes>) -> Option<Bytes> {
        let record = &self.layout.record_keys[index_of(key)];
        terms::is_skipped(value?).then(|| index::entry(id, index::SKIPPED, record))
    }

    /// Returns the entries that the records on a disk need. The operations say which terms they have.
    fn needed_entries(&self, node: usize, id: u64) -> BTreeSet<Bytes> {
        let mut needed = BTreeSet::new();
        for (key, record) in (0..)
            .take(self.options.workload.keys)
            .filter_map(|key| Some((key, self.record(node, key)?)))
        {
            for (_, version) in record.version_set.siblings() {
                needed.extend(self.skipped_entry(id, key, version.value.as_ref()));
                let op = self.history.find_number(version.op.id);
                let op = op.filter(|op| {
                    version.value.is_some() && version.value == self.history.op(*op).value
                });
                needed.extend(
                    op.into_iter()
                        .flat_map(|op| self.entries(id, op))
                        .map(|(_, entry)| entry),
                );
            }
        }
        needed
    }

    /// Checks that a disk that calls the index built has all its entries.
    pub(crate) fn check_entries(&mut self, node: usize) {
        let disk = &self.processes[node].disk;
        let built = disk
            .synced(Table::Meta, index::META_BUILT_KEY)
            .map(|value| index::parse_built(&value));
        let Some(id) = built.and_then(|built| self.index_id().filter(|id| built.contains(id)))
        else {
            return;
        };
        let mut needed = self.needed_entries(node, id).into_iter();
        if let Some(missing) = needed.find(|entry| disk.synced(Table::Index, entry).is_none()) {
            let detail = format!("{} lacks the entry {missing:?}", self.processes[node].name);
            self.rule(Err(Broken::new(ON_DISK, self.now, detail)));
        }
    }

    /// Returns the entries that nodes have and their records do not need, each with its node.
    pub(crate) fn surplus_entries(&self) -> Vec<(usize, Bytes)> {
        let id = self.index_id();
        let is_of_other_index = |entry: &Bytes| {
            index::record_of(entry).is_some_and(|key| {
                Some(key.bucket) == self.layout.documents || self.swaps.oracle.retains(key.bucket.0)
            })
        };
        let mut surplus = Vec::new();
        for node in (0..self.processes.len()).filter(|node| !self.node_loss.dead.contains(node)) {
            let needed = id
                .map(|id| self.needed_entries(node, id))
                .unwrap_or_default();
            let stored = self.processes[node].disk.keys(Table::Index).into_iter();
            surplus.extend(
                stored
                    .filter(|entry| !needed.contains(entry) && !is_of_other_index(entry))
                    .map(|entry| (node, entry)),
            );
        }
        surplus
    }

    /// Returns the places of an operation's terms in the range of a query. `value` differs from the
    /// operation's own if a client has reused its id.
    fn positions(
        &self,
        asked: &Asked,
        op: OpIndex,
        value: Option<&Bytes>,
    ) -> impl Iterator<Item = Bytes> {
        let range = &asked.request.range;
        let written = self.history.op(op);
        let wanted = if range.skipped {
            Vec::from_iter(self.skipped_entry(0, written.key, value))
        } else {
            let kind = self.options.data.term_kind;
            let wanted = self
                .entries(0, op)
                .filter(|(term, _)| terms::is_wanted(kind, range, term));
            wanted.map(|(_, entry)| entry).collect()
        };
        wanted
            .into_iter()
            .map(|entry| entry.slice(size_of::<u64>()..))
    }

    /// Checks a page of an index.
    pub(super) fn check_hits(&mut self, asked: &Asked, page: &QueryReply) -> CheckResult {
        let now = self.now;
        let broken = |what: String| {
            Err(Broken::new(
                ANSWERS,
                now,
                format!("{what}: {:?} = {page:?}", asked.request),
            ))
        };
        let mut hits = BTreeSet::new();
        let mut last = None::<Bytes>;
        for item in &page.items {
            let name = Name::new(item.key.clone(), item.sort.clone());
            let read = asked
                .reads
                .iter()
                .find(|read| self.workload.name(read.key) == name);
            let Some(read) = read.filter(|read| hits.insert(read.key)) else {
                return broken(format!("{name:?} is there twice, or nobody has written it"));
            };
            self.check_item(read, item)?;
            let ops = item.siblings.iter().filter_map(|version| {
                Some((self.history.find(&version.op_id)?, version.value.as_ref()))
            });
            let is_next = |position: &Bytes| {
                asked.spans(page, position)
                    && last
                        .as_ref()
                        .is_none_or(|last| asked.precedes(last, position))
            };
            let positions = ops
                .flat_map(|(op, value)| self.positions(asked, op, value))
                .filter(is_next);
            last = if asked.request.reverse {
                positions.max()
            } else {
                positions.min()
            };
            if last.is_none() {
                return broken(format!("{name:?} is a false hit, or out of order"));
            }
        }
        let mut others = asked.reads.iter().filter(|read| !hits.contains(&read.key));
        match others.find(|read| self.is_owed(asked, page, &self.as_answered(read))) {
            Some(read) => {
                let owed: Vec<_> = self
                    .owed_values(&self.as_answered(read), |_| true)
                    .collect();
                broken(format!("key {} is missed, with {owed:?}", read.key))
            }
            None => Ok(()),
        }
    }

    /// True if a page must have a key: a value that the read must see has a term in it, and nothing may have
    /// replaced that value. An earlier page may have had the key for another term.
    fn is_owed(&self, asked: &Asked, page: &QueryReply, read: &Read) -> bool {
        let writes = self.history.dots[index_of(read.key)].values();
        let positions = |op: OpIndex| self.positions(asked, op, self.history.op(op).value.as_ref());
        self.owed_values(read, |op| {
            positions(op).any(|position| asked.spans(page, &position))
        })
        .next()
        .is_some()
            && writes
                .flat_map(|op| positions(*op))
                .all(|position| asked.is_ahead(&position))
            && !excuse_if(self.session.is_moot(read), ANSWERS, MOOT)
    }

    /// Returns the missing values that a read must see, and that nothing may have replaced.
    pub(super) fn owed_values(
        &self,
        read: &Read,
        is_missing: impl Fn(OpIndex) -> bool,
    ) -> impl Iterator<Item = OpIndex> {
        let history = &self.history;
        let stands = move |op: OpIndex| {
            let least = history.op(op).stamps.iter().min();
            let outranks = |other: &OpIndex| {
                *other != op && least.is_some() && least <= history.op(*other).stamps.iter().max()
            };
            // A client that sends another value under the same id may have replaced the first.
            !history.op(op).may_hide()
                && history.op(op).reuse != Reuse::Minted
                && !history.was_seen(op)
                && !history.dots[index_of(read.key)].values().any(outranks)
        };
        let known = read
            .front
            .iter()
            .chain(read.latest.iter().map(|(_, known)| known));
        known
            .filter(move |known| {
                is_missing(known.op)
                    && stands(known.op)
                    && self.session.reaches(read.key, read.r, known)
            })
            .map(|known| known.op)
    }
}

/// Reports entries that neither queries nor the sweep have removed.
pub(crate) fn left(surplus: &[(usize, Bytes)], at: u64) -> Broken {
    let detail = format!(
        "{} stale entries stay, such as {:?}",
        surplus.len(),
        surplus.first()
    );
    Broken::new(ON_DISK, at, detail)
}

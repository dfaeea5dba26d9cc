//! Shows the oracle each document that a node hands out: to a get, a write, a query or a feed.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode, FoundItem, Limit, QueryReply, Response, Version};

use super::{Action, DocumentClients, ITEMS, KEPT_MAX, Kept, Operation, SECOND};
use crate::{
    clients::feeds::Consumer,
    oracle::{
        Broken, CheckResult,
        documents::{Document, PROMISE, Quorum, Reader, View, fields::Fields},
        excuse_if,
    },
    world::{World, layout::DOCUMENT_INDEX},
};

impl DocumentClients {
    /// Checks one document of an answer, and keeps its context for a later write.
    fn check(
        &mut self,
        document: usize,
        siblings: &[Version],
        context: Option<&Bytes>,
        reader: Reader,
    ) -> Result<Rc<View>, Broken> {
        let broken =
            |what: String| Broken::new(PROMISE, reader.at, format!("document {document}: {what}"));
        let fields =
            Fields::of(siblings).ok_or_else(|| broken(format!("{siblings:?} is malformed")))?;
        if let Some(settled) = self.settled.as_mut().filter(|_| reader.is_final) {
            let first = settled.entry(document).or_insert_with(|| fields.clone());
            if *first != fields {
                return Err(broken(format!(
                    "replicas agree, but show {first:?} and {fields:?}"
                )));
            }
        }
        self.conflicts += u64::from(siblings.iter().any(|only| !only.conflicts.is_empty()));
        let view = self.all[document].check(fields, reader);
        let view = Rc::new(view.map_err(|wrong| broken(wrong.detail))?);
        self.kept.push(Kept {
            document,
            view: Rc::clone(&view),
            context: context.filter(|context| !context.is_empty()).cloned(),
        });
        if self.kept.len() > KEPT_MAX {
            self.kept.remove(0);
        }
        Ok(view)
    }

    fn check_item(
        &mut self,
        item: &FoundItem,
        reader: Reader,
    ) -> Result<(usize, Rc<View>), Broken> {
        let Some(document) = self.number(&item.key, &item.sort) else {
            return Err(Broken::new(
                PROMISE,
                reader.at,
                format!("nobody has written {item:?}"),
            ));
        };
        let view = self.check(document, &item.siblings, Some(&item.context), reader)?;
        Ok((document, view))
    }

    /// Checks the items of the collection that `document` is in, and its gaps.
    fn check_collection(
        &mut self,
        document: usize,
        page: &QueryReply,
        reader: Reader,
    ) -> CheckResult {
        for other in (0..self.count()).filter(|other| other / ITEMS == document / ITEMS) {
            let sort = self.name(other).sort;
            if let Some(item) = page.items.iter().find(|item| item.sort == sort) {
                self.check(other, &item.siblings, Some(&item.context), reader)?;
            } else if page.cursor.is_none() {
                self.all[other].check(Fields::default(), reader)?;
            }
        }
        Ok(())
    }

    /// Checks that the index finds the documents that show a term, and none that has it only as a conflict.
    fn check_hits(&mut self, term: usize, page: &QueryReply, reader: Reader) -> CheckResult {
        let path = format!("/{DOCUMENT_INDEX}");
        let broken = |what: &str, document: usize| {
            let detail = format!("the index {what} document {document} for {term}: {page:?}");
            Err(Broken::new(PROMISE, reader.at, detail))
        };
        let mut hits = BTreeSet::new();
        for item in &page.items {
            let (document, view) = self.check_item(item, reader)?;
            if view.fields.winner(&path) != Some(term) || !hits.insert(document) {
                return broken("has a false hit in", document);
            }
        }
        for (number, document) in self.all.iter().enumerate() {
            let is_owed = match self.settled.as_ref().and_then(|all| all.get(&number)) {
                Some(fields) => fields.winner(&path) == Some(term),
                None => term < document.writes.len() && document.must_show(term, &path, reader),
            };
            if is_owed && page.cursor.is_none() && !hits.contains(&number) {
                return broken("misses", number);
            }
        }
        Ok(())
    }

    fn check_error(&mut self, op: usize, error: &ErrorBody, now: u64) -> CheckResult {
        let Operation {
            document, action, ..
        } = self.operations[op];
        let mut has_context = false;
        if let Action::Write(number) = action {
            let write = &mut self.all[document].writes[number];
            write.open -= u32::from(error.code != ErrorCode::UnknownOutcome);
            has_context = write.context.is_some();
        }
        let is_expected = if matches!(error.code, ErrorCode::Stale | ErrorCode::Conflict) {
            excuse_if(
                has_context,
                PROMISE,
                "a coordinator lacks what a context has seen",
            )
        } else {
            // The oracles of availability and of dates have judged these.
            matches!(error.code.exit_code(), 4 | 5) || error.limit == Some(Limit::FutureDate)
        };
        let detail = || format!("document {document}: {action:?} was answered {error}");
        is_expected
            .then_some(())
            .ok_or_else(|| Broken::new(PROMISE, now, detail()))
    }

    /// Describes a document whose last state a consumer of the feed lacks, conflicts included.
    pub(crate) fn mirror_difference(&self, consumer: &Consumer) -> Option<String> {
        self.settled
            .iter()
            .flatten()
            .find_map(|(document, fields)| {
                let name = self.name(*document);
                let copy = Fields::of(
                    consumer
                        .rows
                        .get(&name)
                        .map_or(&[][..], |row| &row.versions),
                );
                (consumer.follows(&name.key) && copy.as_ref() != Some(fields))
                    .then(|| format!("{name:?} is {fields:?}, and its copy {copy:?}"))
            })
    }
}

impl World {
    /// Checks the answer to an operation on documents, which speaks for these `sites`.
    pub(crate) fn check_document(
        &mut self,
        op: usize,
        sites: u8,
        response: &Response,
    ) -> CheckResult {
        if let Response::Error(error) = response {
            return self.documents.check_error(op, error, self.now);
        }
        for document in &mut self.documents.all {
            document.orphaned = self.session.orphaned;
        }
        self.documents.operations[op].is_answered = true;
        let Operation {
            document,
            action,
            began,
            ..
        } = self.documents.operations[op];
        let mut reader = Reader {
            quorum: Quorum { at: began, sites },
            write: None,
            is_final: self.documents.settled.is_some(),
            at: self.now,
        };
        match (action, response) {
            (Action::Get, Response::Got(got)) => {
                if got.fallbacks > 0 {
                    reader.quorum.sites = 0;
                }
                self.documents
                    .check(document, &got.siblings, got.context.as_ref(), reader)?;
            }
            (Action::Write(number), Response::Written(reply)) => {
                let has_majority = self.primaries_of_three(reply) >= 2
                    && (reply.hinted == 0 || !self.options.sites.is_on());
                let write = &mut self.documents.all[document].writes[number];
                write.acknowledged_in |= sites;
                if has_majority && write.established.sites == 0 {
                    write.established = Quorum {
                        at: self.now,
                        sites,
                    };
                }
                reader.quorum.sites = write.reads_in;
                reader.write = Some(number);
                self.documents
                    .check(document, &reply.siblings, Some(&reply.context), reader)?;
            }
            (Action::Query, Response::Found(page)) => {
                self.documents.check_collection(document, page, reader)?;
            }
            (Action::Find(term), Response::Found(page)) => {
                self.documents.check_hits(term, page, reader)?;
            }
            _ => {
                let detail = format!("{action:?} was answered {response:?}");
                return Err(Broken::new(PROMISE, self.now, detail));
            }
        }
        Ok(())
    }

    /// Checks the documents in a page of the feed.
    pub(crate) fn check_changed_documents(&mut self, changes: &[FoundItem]) -> CheckResult {
        let reader = Reader {
            at: self.now,
            ..Reader::default()
        };
        changes
            .iter()
            .try_for_each(|item| self.documents.check_item(item, reader).map(drop))
    }

    /// After all faults have ended: waits until each ttl is over, and reads each document from all replicas.
    pub(crate) fn read_documents(&mut self) -> CheckResult {
        if let Some(end) = self.documents.all.iter().filter_map(Document::end).max() {
            self.run_until(end + 1);
        }
        let all = 0..self.documents.count();
        self.finish_document_reads(all.map(|document| (document, Action::Get)).collect())
    }

    /// Once all replicas agree: each acknowledged write is owed, two nodes must show the same documents,
    /// and the index must find them.
    pub(crate) fn settle_documents(&mut self) -> CheckResult {
        self.documents.settled = Some(BTreeMap::new());
        self.read_documents()?;
        self.read_documents()?;
        let path = format!("/{DOCUMENT_INDEX}");
        let settled = self.documents.settled.iter().flatten();
        let terms: BTreeSet<_> = settled
            .filter_map(|(_, fields)| fields.winner(&path))
            .collect();
        self.finish_document_reads(
            terms
                .into_iter()
                .map(|term| (0, Action::Find(term)))
                .collect(),
        )
    }

    /// Sends one read after the other, each until it succeeds.
    fn finish_document_reads(&mut self, reads: Vec<(usize, Action)>) -> CheckResult {
        for (document, action) in reads {
            let first = self.documents.operations.len();
            let began = self.now;
            let mut next = began;
            while self.broken.is_none()
                && !self.documents.operations[first..]
                    .iter()
                    .any(|read| read.is_answered)
            {
                if began + 30 * SECOND < self.now {
                    let detail = format!("document {document}: {action:?} fails after all faults");
                    return Err(Broken::new(PROMISE, self.now, detail));
                }
                if next <= self.now {
                    self.read_document(document, action);
                    next = self.now + SECOND;
                }
                self.step();
            }
        }
        Ok(())
    }
}

//! Passes every document returned by a get, write, query or feed to the document oracle.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode, Limit, QueryItem, QueryReply, Response, Version};

use super::{
    DocumentAction, DocumentClients, ITEMS_PER_COLLECTION, Operation, RECENT_READS_MAX, RecentRead,
    SECOND,
};
use crate::{
    clients::feeds::Consumer,
    oracle::{
        CheckResult, Violation,
        documents::{
            CheckedRead, DocumentHistory, GUARANTEE, ReadInfo, TimedQuorum, fields::Fields,
        },
        exempt_if,
    },
    world::{World, key_owners::DOCUMENT_INDEX},
};

impl DocumentClients {
    /// Checks one document of a response, and saves its context for a later write.
    fn check(
        &mut self,
        document: usize,
        siblings: &[Version],
        context: Option<&Bytes>,
        reader: ReadInfo,
    ) -> Result<Rc<CheckedRead>, Violation> {
        let violation = |problem: String| {
            Violation::new(GUARANTEE, reader.at, format!("document {document}: {problem}"))
        };
        let fields =
            Fields::of(siblings).ok_or_else(|| violation(format!("{siblings:?} is malformed")))?;
        if let Some(settled) = self.final_states.as_mut().filter(|_| reader.is_final) {
            let first = settled.entry(document).or_insert_with(|| fields.clone());
            if *first != fields {
                return Err(violation(format!(
                    "replicas agree, but show {first:?} and {fields:?}"
                )));
            }
        }
        self.conflicts += u64::from(siblings.iter().any(|only| !only.conflicts.is_empty()));
        let view = self.all[document].check(fields, reader);
        let view = Rc::new(view.map_err(|wrong| violation(wrong.detail))?);
        self.recent_reads.push(RecentRead {
            document,
            view: Rc::clone(&view),
            context: context.filter(|context| !context.is_empty()).cloned(),
        });
        if self.recent_reads.len() > RECENT_READS_MAX {
            self.recent_reads.remove(0);
        }
        Ok(view)
    }

    fn check_item(
        &mut self,
        item: &QueryItem,
        reader: ReadInfo,
    ) -> Result<(usize, Rc<CheckedRead>), Violation> {
        let Some(document) = self.find_by_key(&item.key, &item.sort) else {
            return Err(Violation::new(
                GUARANTEE,
                reader.at,
                format!("nobody has written {item:?}"),
            ));
        };
        let view = self.check(document, &item.siblings, Some(&item.context), reader)?;
        Ok((document, view))
    }

    /// Checks a page of the collection that contains `document`, including the items that it omits.
    fn check_collection(
        &mut self,
        document: usize,
        page: &QueryReply,
        reader: ReadInfo,
    ) -> CheckResult {
        for other in (0..self.count())
            .filter(|other| other / ITEMS_PER_COLLECTION == document / ITEMS_PER_COLLECTION)
        {
            let sort = self.name(other).sort;
            if let Some(item) = page.items.iter().find(|item| item.sort == sort) {
                self.check(other, &item.siblings, Some(&item.context), reader)?;
            } else if page.cursor.is_none() {
                self.all[other].check(Fields::default(), reader)?;
            }
        }
        Ok(())
    }

    /// Checks that an index query returns exactly the documents whose winning value is `term`.
    fn check_index_hits(
        &mut self,
        term: usize,
        page: &QueryReply,
        reader: ReadInfo,
    ) -> CheckResult {
        let path = format!("/{DOCUMENT_INDEX}");
        let violation = |problem: &str, document: usize| {
            let detail = format!("the index {problem} document {document} for {term}: {page:?}");
            Err(Violation::new(GUARANTEE, reader.at, detail))
        };
        let mut hits = BTreeSet::new();
        for item in &page.items {
            let (document, view) = self.check_item(item, reader)?;
            if view.fields.winner(&path) != Some(term) || !hits.insert(document) {
                return violation("has a false hit in", document);
            }
        }
        for (number, document) in self.all.iter().enumerate() {
            let is_required = match self.final_states.as_ref().and_then(|all| all.get(&number)) {
                Some(fields) => fields.winner(&path) == Some(term),
                None => term < document.writes.len() && document.must_show(term, &path, reader),
            };
            if is_required && page.cursor.is_none() && !hits.contains(&number) {
                return violation("misses", number);
            }
        }
        Ok(())
    }

    fn check_error(&mut self, op: usize, error: &ErrorBody, now: u64) -> CheckResult {
        let Operation { document, action, .. } = self.operations[op];
        let mut has_context = false;
        if let DocumentAction::Write(number) = action {
            let write = &mut self.all[document].writes[number];
            write.unrejected_attempts -= u32::from(error.code != ErrorCode::UnknownOutcome);
            has_context = write.context.is_some();
        }
        let is_expected = if matches!(error.code, ErrorCode::Stale | ErrorCode::Conflict) {
            exempt_if(has_context, GUARANTEE, "a coordinator lacks what a context has seen")
        } else {
            // The availability and timestamp oracles have already validated these errors.
            matches!(error.code.exit_code(), 4 | 5) || error.limit == Some(Limit::FutureDate)
        };
        let detail = || format!("document {document}: {action:?} returned {error}");
        is_expected.then_some(()).ok_or_else(|| Violation::new(GUARANTEE, now, detail()))
    }

    /// Describes a document whose final state, including conflicts, differs from a feed consumer's copy.
    pub(crate) fn mirror_difference(&self, consumer: &Consumer) -> Option<String> {
        self.final_states.iter().flatten().find_map(|(document, fields)| {
            let name = self.name(*document);
            let copy = Fields::of(consumer.rows.get(&name).map_or(&[][..], |row| &row.versions));
            (consumer.follows(&name.key) && copy.as_ref() != Some(fields))
                .then(|| format!("{name:?} is {fields:?}, and its copy {copy:?}"))
        })
    }
}

impl World {
    /// Checks the response to a document operation. `sites` is the bitmask of sites that its quorum covers.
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
            document.orphaned_sites = self.read_oracle.orphaned_sites;
        }
        self.documents.operations[op].has_response = true;
        let Operation { document, action, began, .. } = self.documents.operations[op];
        let mut reader = ReadInfo {
            quorum: TimedQuorum { at: began, sites },
            write: None,
            is_final: self.documents.final_states.is_some(),
            at: self.now,
        };
        match (action, response) {
            (DocumentAction::Get, Response::Got(got)) => {
                if got.fallbacks > 0 {
                    reader.quorum.sites = 0;
                }
                self.documents.check(document, &got.siblings, got.context.as_ref(), reader)?;
            }
            (DocumentAction::Write(number), Response::Written(reply)) => {
                let has_majority = self.effective_primaries(reply) >= 2
                    && (reply.hinted == 0 || !self.options.sites.is_on());
                let write = &mut self.documents.all[document].writes[number];
                write.acked_sites |= sites;
                if has_majority && write.quorum_ack.sites == 0 {
                    write.quorum_ack = TimedQuorum { at: self.now, sites };
                }
                reader.quorum.sites = write.read_sites;
                reader.write = Some(number);
                self.documents.check(document, &reply.siblings, Some(&reply.context), reader)?;
            }
            (DocumentAction::Query, Response::Query(page)) => {
                self.documents.check_collection(document, page, reader)?;
            }
            (DocumentAction::QueryIndex(term), Response::Query(page)) => {
                self.documents.check_index_hits(term, page, reader)?;
            }
            _ => {
                let detail = format!("{action:?} returned {response:?}");
                return Err(Violation::new(GUARANTEE, self.now, detail));
            }
        }
        Ok(())
    }

    /// Checks the documents in a page of the feed.
    pub(crate) fn check_changed_documents(&mut self, changes: &[QueryItem]) -> CheckResult {
        let reader = ReadInfo { at: self.now, ..ReadInfo::default() };
        changes.iter().try_for_each(|item| self.documents.check_item(item, reader).map(drop))
    }

    /// After the faults: waits for all TTLs to expire, and reads each document from all replicas.
    pub(crate) fn read_documents(&mut self) -> CheckResult {
        if let Some(end) = self.documents.all.iter().filter_map(DocumentHistory::expired_by).max() {
            self.run_until(end + 1);
        }
        let all = 0..self.documents.count();
        self.finish_document_reads(all.map(|document| (document, DocumentAction::Get)).collect())
    }

    /// Checks after convergence that every acknowledged write is reflected, that two reads of each document
    /// agree, and that the index finds the documents.
    pub(crate) fn check_final_documents(&mut self) -> CheckResult {
        self.documents.final_states = Some(BTreeMap::new());
        self.read_documents()?;
        self.read_documents()?;
        let path = format!("/{DOCUMENT_INDEX}");
        let settled = self.documents.final_states.iter().flatten();
        let terms: BTreeSet<_> = settled.filter_map(|(_, fields)| fields.winner(&path)).collect();
        self.finish_document_reads(
            terms.into_iter().map(|term| (0, DocumentAction::QueryIndex(term))).collect(),
        )
    }

    /// Runs the reads sequentially, retrying each for up to 30 seconds.
    fn finish_document_reads(&mut self, reads: Vec<(usize, DocumentAction)>) -> CheckResult {
        for (document, action) in reads {
            let first = self.documents.operations.len();
            let began = self.now;
            let mut next = began;
            while self.violation.is_none()
                && !self.documents.operations[first..].iter().any(|read| read.has_response)
            {
                if began + 30 * SECOND < self.now {
                    let detail = format!("document {document}: {action:?} fails after all faults");
                    return Err(Violation::new(GUARANTEE, self.now, detail));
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

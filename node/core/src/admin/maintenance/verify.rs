//! Checks one page of all nodes' records for `verify`: is each record readable, is it on its
//! owners, and do all owners hold the same?
//!
//! Every node reads its records from disk, beginning at the same key. The page ends at the lowest key at
//! which any node stopped, and the next page begins there. Concurrent writes make replicas differ briefly, so
//! a finding is reported only if it is *exactly* the same in three rounds. Nodes that are down or
//! unresponsive are listed in the reply, and their records are not checked.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{
        RecordKey,
        scan::{ScanOrder, StoreRange},
    },
};
use quorate_ring::{MemberId, Phase};
use quorate_runtime::{
    context::{Cx, Origin},
    message::range_read::{EpochFence, PageExtra, RangePage, RangeReadPurpose, ReadRange, Row},
    operation_table::{Input, Operation, StepOutcome},
    replica::OpHandle,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{Defect, MaintenanceReply, ReplicaDifference, Response, VerifyPage};

use crate::{
    admin::status,
    queries::merge_pages::{MergedPages, RowCopies},
};

/// How many times a page is read before the problems that persist are reported.
const COMPARISON_ROUNDS_MAX: u32 = 3;
/// How many times a round sends its request to an unresponsive node.
const SEND_ATTEMPTS: u32 = 2;
/// The most records that a node lists for one page.
const PAGE_ROWS: usize = 128;

/// The problems that `verify` has found with one key, and each node's copy of that key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyDefects {
    defects: Vec<(MemberId, Defect)>,
    copies: Vec<(MemberId, Row)>,
}

type Findings = BTreeMap<RecordKey, KeyDefects>;

#[derive(Debug)]
pub(crate) struct VerifyOp {
    origin: Origin,
    /// The key range of the page. Each round may shorten it.
    keys: StoreRange,
    /// The nodes whose records are checked.
    nodes: Vec<MemberId>,
    /// Nodes that are down or unresponsive.
    down: Vec<MemberId>,
    pages: ScatterGather<ReadRange, RangePage>,
    round: u32,
    /// The problems that were the same in all earlier rounds.
    stable_findings: Findings,
    /// True between two rounds.
    is_paused: bool,
    /// When the round or the pause ends.
    phase_end: Instant,
    deadline: Instant,
}

impl VerifyOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        start: Bytes,
        deadline: Instant,
    ) -> Self {
        let members = status::members(cx.cluster).into_iter().map(|member| member.id);
        let members = members.filter(|node| !cx.cluster.has_departed(*node));
        let (nodes, mut down): (Vec<_>, Vec<_>) = members.partition(|node| cx.cluster.is_up(*node));
        // A node outside the ring that is down is not expected to respond.
        down.retain(|node| !cx.cluster.pending_members.contains_key(node));
        let mut op = Self {
            origin,
            keys: StoreRange { start, end: Bytes::new() },
            nodes,
            down,
            pages: ScatterGather::new(handle),
            round: 0,
            stable_findings: Findings::new(),
            is_paused: false,
            phase_end: deadline,
            deadline,
        };
        op.request_replica_pages(cx);
        op
    }

    fn request_replica_pages(&mut self, cx: &mut Cx<'_>) {
        self.round += 1;
        self.is_paused = false;
        self.phase_end = cx.now.mono + cx.limits.status_wait * SEND_ATTEMPTS;
        let request = ReadRange {
            fence: EpochFence::Off,
            ..ReadRange::new(RangeReadPurpose::Inspection, self.keys.clone(), PAGE_ROWS)
        };
        self.pages.call_all(cx, self.nodes.iter().copied(), &request);
        self.pages.start_resend_timer(cx, ResendTimer::fixed_interval(cx.limits.status_wait));
    }

    /// Compares the pages that have arrived. Replies if nothing is wrong or this was the last round.
    fn compare_replica_pages(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let unresponsive = self.nodes.extract_if(.., |node| !self.pages.has_responded(*node));
        self.down.extend(unresponsive);
        let merged = MergedPages::from_pages(self.pages.responses(), ScanOrder::Ascending);
        if let Some(stop) = &merged.last_key {
            self.keys.truncate_before_key(store_key_successor(stop));
        }
        let mut findings = self.find_defective_keys(cx, &merged);
        let found = findings.len();
        let is_last = self.round == COMPARISON_ROUNDS_MAX || self.deadline <= cx.now.mono;
        if self.round > 1 || is_last {
            findings.retain(|key, finding| self.stable_findings.get(key) == Some(finding));
        }
        self.stable_findings = findings;
        if found == 0 || is_last {
            let verified = VerifyPage {
                records: merged.rows.len() as u64,
                changing_keys: (found - self.stable_findings.len()) as u64,
                ..self.build_verify_page(cx)
            };
            let reply = MaintenanceReply::Verify(Box::new(verified));
            return cx.finish_with_response(self.origin, Response::Maintenance(reply));
        }
        self.pages.begin_next_round();
        self.is_paused = true;
        self.phase_end = cx.now.mono + cx.limits.status_wait / 2;
        self.next_wakeup()
    }

    fn find_defective_keys(&self, cx: &Cx<'_>, merged: &MergedPages<'_>) -> Findings {
        let findings = merged.copies_by_key().filter_map(|(store_key, copies)| {
            let key = RecordKey::parse_store_key(store_key)?;
            let defects = self.find_replica_defects(cx, &key, copies);
            let copies = copies.iter().map(|&(node, row)| (node, row.clone())).collect();
            (!defects.is_empty()).then_some((key, KeyDefects { defects, copies }))
        });
        findings.collect()
    }

    /// True if the node's scan covered this key, so that a missing row means that it has no such record.
    fn page_covers_key(&self, node: MemberId, key: &RecordKey) -> bool {
        let extra = self.pages.response(node).and_then(|page| page.extra.as_ref());
        let Some(PageExtra::Inspection { unreadable_range, .. }) = extra else {
            return false;
        };
        unreadable_range.as_ref().is_none_or(|keys| !keys.contains(&key.store_key()))
    }

    fn find_replica_defects(
        &self,
        cx: &Cx<'_>,
        record_key: &RecordKey,
        copies: &RowCopies<'_>,
    ) -> Vec<(MemberId, Defect)> {
        let mut defects = Vec::new();
        if cx.cluster.catalogue.placement(record_key.bucket).is_none() {
            return defects;
        }
        let owners = cx.cluster.owners(record_key);
        let settled = cx.cluster.config.phase == Phase::Stable;
        for (node, row) in copies {
            let owns = owners.contains(node)
                || cx.cluster.extra_write_ring_owners(record_key).contains(node);
            if row.digest.is_none() {
                defects.push((*node, Defect::Corrupt));
            } else if row.is_suspect {
                defects.push((*node, Defect::Suspect));
            } else if !owns && settled {
                defects.push((*node, Defect::Misplaced));
            }
        }
        let find = |owner: &MemberId| copies.iter().find(|(node, ..)| node == owner);
        let checked = owners.iter().filter(|owner| self.page_covers_key(**owner, record_key));
        // An owner without a record gets hash 0, like a record without versions and version vector.
        let states = checked.map(|owner| match find(owner) {
            None => (*owner, Some(0)),
            Some((_, row)) => (*owner, row.digest),
        });
        let states = states.filter_map(|(owner, hash)| hash.map(|hash| (owner, hash)));
        let states: Vec<(MemberId, u64)> = states.collect();
        let expected = most_common_hash(&states);
        for (owner, hash) in states {
            if hash == 0 && expected != Some(0) {
                defects.push((owner, Defect::Missing));
            } else if Some(hash) != expected {
                defects.push((owner, Defect::Differs));
            }
        }
        defects
    }

    fn build_verify_page(&self, cx: &Cx<'_>) -> VerifyPage {
        let mut verified = VerifyPage {
            next: (!self.keys.end.is_empty()).then(|| self.keys.end.clone()),
            unresponsive: cx.cluster.node_names(self.down.iter().copied()),
            ..VerifyPage::default()
        };
        for (node, page) in self.pages.responses() {
            if let Some(PageExtra::Inspection { bytes, unreadable_range }) = &page.extra {
                verified.bytes = verified.bytes.saturating_add(*bytes);
                verified
                    .unlistable_nodes
                    .extend(unreadable_range.is_some().then(|| cx.cluster.node_name(node)));
            }
        }
        for (record_key, finding) in &self.stable_findings {
            let name = cx.cluster.catalogue.name(record_key.bucket).unwrap_or_default();
            for (node, defect) in &finding.defects {
                let (key, sort) = record_key.key_and_sort_key();
                verified.differences.push(ReplicaDifference {
                    node: cx.cluster.node_name(*node),
                    bucket: name.to_owned(),
                    key,
                    sort,
                    defect: *defect,
                });
            }
        }
        verified
    }
}

impl Operation for VerifyOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => {
                if let Some((node, Ok(page))) = self.pages.unpack_awaited_reply(cx, reply) {
                    self.pages.record_response(node, page);
                    if self.pages.is_complete() {
                        return self.compare_replica_pages(cx);
                    }
                }
            }
            Input::Timeout if self.deadline <= cx.now.mono => {
                return self.compare_replica_pages(cx);
            }
            Input::Timeout if cx.now.mono < self.phase_end => self.pages.resend_if_due(cx),
            Input::Timeout if self.is_paused => self.request_replica_pages(cx),
            Input::Timeout => return self.compare_replica_pages(cx),
            Input::Notice(_) | Input::Cancel | Input::ConfigChanged | Input::GcEpochRaised => {}
        }
        self.next_wakeup()
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.pages.next_wakeup(self.phase_end.min(self.deadline))
    }
}

/// Returns the hash that most owners hold. In a tie, prefers the first hash of a record over an absent
/// record (hash 0).
fn most_common_hash(states: &[(MemberId, u64)]) -> Option<u64> {
    let count = |hash: u64| states.iter().filter(|(_, other)| *other == hash).count();
    let mut best: Option<(usize, u64)> = None;
    for (_, hash) in states {
        let votes = (count(*hash), *hash);
        let better = |(most, of): (usize, u64)| most < votes.0 || (most == votes.0 && of == 0);
        if best.is_none_or(better) {
            best = Some(votes);
        }
    }
    best.map(|(_, hash)| hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_common_hash_prefers_majority_then_present_record() {
        let states = |hashes: &[u64]| -> Vec<(MemberId, u64)> {
            let nodes = (1..).map(MemberId::new);
            nodes.zip(hashes.iter().copied()).collect()
        };
        assert_eq!(most_common_hash(&states(&[7, 8, 8])), Some(8));
        assert_eq!(most_common_hash(&states(&[0, 8])), Some(8));
        assert_eq!(most_common_hash(&states(&[8, 0])), Some(8));
        assert_eq!(most_common_hash(&states(&[0, 0, 8])), Some(0));
        assert_eq!(most_common_hash(&states(&[])), None);
    }
}

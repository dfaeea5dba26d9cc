//! Checks one page of all nodes' records for `verify`: is each record readable, is it on its
//! owners, and do all owners hold the same?
//!
//! Every node reads its records from disk, beginning at the same key. The page ends where the first
//! node stopped, so that all nodes have covered it, and the next page begins there. While clients
//! write, replicas differ for moments. So each finding is checked three times, and reported only if
//! it stays *exactly* the same. Nodes that are down or silent are named, and their records are not
//! checked.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{NodeId, Phase};
use quorate_wire::{Defect, Difference, MaintenanceReply, Response, Verified};

use crate::{
    message::{
        Class, Message, RpcId,
        maintenance::{MaintenanceMessage, Seen},
    },
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Input, Operation, Reply, ReplyBody},
    },
    serve::admin::status,
    storage::RecordKey,
};

/// How many times `verify` reads a page of records before it reports the problems that persist.
const LOOKS: u32 = 3;
/// How many times `verify` asks a silent node during one check of a page.
const ASKS_MAX: u32 = 2;

/// The records that one node has reported for the page being verified.
#[derive(Debug)]
struct NodePage {
    records: Vec<Seen>,
    bytes: u64,
    next: Bytes,
    blind_until: Bytes,
}

/// A node's copy of a key: the node, the record's hash if it is readable, and whether the record is
/// suspect (may lack versions).
type Copied = (NodeId, Option<u64>, bool);

/// The problems that `verify` has found with one key, and each node's copy of that key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyFinding {
    wrong: Vec<(NodeId, Defect)>,
    held: Vec<Copied>,
}

type Findings = BTreeMap<RecordKey, KeyFinding>;

#[derive(Debug)]
pub(crate) struct VerifyOp {
    key: OpHandle,
    origin: Origin,
    first: Bytes,
    /// The store key at which the verified page ends; empty for the end of the token space.
    end: Bytes,
    asked: Vec<NodeId>,
    /// Nodes that are down or silent.
    down: Vec<NodeId>,
    pages: BTreeMap<NodeId, NodePage>,
    look: u32,
    /// How often the nodes that have not answered were asked during this check of the page.
    asks: u32,
    /// The problems that were the same in all previous checks of this page.
    before: Findings,
    is_paused: bool,
    again: Instant,
    deadline: Instant,
}

impl VerifyOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        first: Bytes,
        deadline: Instant,
    ) -> Self {
        let members = status::members(cx.cluster)
            .into_iter()
            .map(|member| member.id);
        let (asked, down): (Vec<_>, Vec<_>) = members.partition(|node| cx.cluster.is_up(*node));
        // A node outside the ring that is down is not expected to answer.
        let down = down
            .into_iter()
            .filter(|node| !cx.cluster.pending_members.contains_key(node));
        let mut op = Self {
            key,
            origin,
            first,
            end: Bytes::new(),
            asked,
            down: down.collect(),
            pages: BTreeMap::new(),
            look: 1,
            asks: 0,
            before: Findings::new(),
            is_paused: false,
            again: cx.now.mono,
            deadline,
        };
        op.ask(cx);
        op
    }

    /// Requests the page of records from every node that has not yet sent it in the current check.
    fn ask(&mut self, cx: &mut Cx<'_>) {
        self.is_paused = false;
        self.asks += 1;
        self.again = cx.now.mono + cx.limits.status_wait;
        for node in &self.asked {
            if !self.pages.contains_key(node) {
                let body = MaintenanceMessage::Inspect {
                    first: self.first.clone(),
                    end: self.end.clone(),
                    look: self.look,
                };
                let id = RpcId(self.key.0);
                cx.out
                    .send(*node, Class::Bulk, Message::Maintenance { id, body });
            }
        }
    }

    /// Evaluates one check of the page, once all nodes have answered or timed out. Replies if nothing
    /// is wrong or this was the last check; otherwise pauses and checks again.
    fn check(&mut self, cx: &mut Cx<'_>) -> Flow {
        let ends = self.pages.values().map(|page| &page.next);
        if let Some(end) = ends.filter(|end| !end.is_empty()).min()
            && (self.end.is_empty() || *end < self.end)
        {
            self.end = end.clone();
        }
        let found = self.findings(cx);
        let same = |(record_key, finding): &(&RecordKey, &KeyFinding)| {
            self.look == 1 || self.before.get(record_key) == Some(finding)
        };
        let stayed = found.iter().filter(same);
        let stayed: Findings = stayed.map(|(p, f)| (p.clone(), f.clone())).collect();
        if found.is_empty() || self.look >= LOOKS {
            let changing = found.len() - stayed.len();
            self.end(cx, &stayed, changing as u64);
            return Flow::Over;
        }
        self.before = if self.look == 1 { found } else { stayed };
        self.look += 1;
        self.asks = 0;
        self.pages.clear();
        self.is_paused = true;
        self.again = cx.now.mono + cx.limits.status_wait / 2;
        self.wait()
    }

    fn findings(&self, cx: &Cx<'_>) -> Findings {
        let mut keys: BTreeMap<&RecordKey, Vec<Copied>> = BTreeMap::new();
        for (node, page) in &self.pages {
            for seen in page
                .records
                .iter()
                .filter(|seen| self.holds(&seen.record_key))
            {
                let held = (*node, seen.hash, seen.suspect);
                keys.entry(&seen.record_key).or_default().push(held);
            }
        }
        let mut findings = Findings::new();
        for (record_key, held) in keys {
            let wrong = self.wrong(cx, record_key, &held);
            if !wrong.is_empty() {
                findings.insert(record_key.clone(), KeyFinding { wrong, held });
            }
        }
        findings
    }

    /// True if the key is within the part of the page that all nodes have covered.
    fn holds(&self, record_key: &RecordKey) -> bool {
        self.end.is_empty() || record_key.store_key() < self.end
    }

    fn is_blind(&self, node: NodeId, record_key: &RecordKey) -> bool {
        let page = self.pages.get(&node);
        page.is_none_or(|page| {
            !page.blind_until.is_empty() && record_key.store_key() < page.blind_until
        })
    }

    fn wrong(&self, cx: &Cx<'_>, record_key: &RecordKey, held: &[Copied]) -> Vec<(NodeId, Defect)> {
        let mut wrong = Vec::new();
        if cx.cluster.catalogue.placement(record_key.bucket).is_none() {
            return wrong;
        }
        let owners = cx.cluster.owners(record_key);
        let settled = cx.cluster.config.phase == Phase::Stable;
        for (node, hash, suspect) in held {
            let owns = owners.contains(node) || cx.cluster.others(record_key).contains(node);
            if hash.is_none() {
                wrong.push((*node, Defect::Damaged));
            } else if *suspect {
                wrong.push((*node, Defect::Suspect));
            } else if !owns && settled {
                wrong.push((*node, Defect::Misplaced));
            }
        }
        let find = |owner: &NodeId| held.iter().find(|(node, ..)| node == owner);
        let checked = owners
            .iter()
            .filter(|owner| !self.is_blind(**owner, record_key));
        // An owner without a record gets hash 0, like a record without versions and clock.
        let states = checked.map(|owner| match find(owner) {
            None => (*owner, Some(0)),
            Some((_, hash, _)) => (*owner, *hash),
        });
        let states = states.filter_map(|(owner, hash)| hash.map(|hash| (owner, hash)));
        let states: Vec<(NodeId, u64)> = states.collect();
        let right = usual(&states);
        for (owner, hash) in states {
            if hash == 0 && right != Some(0) {
                wrong.push((owner, Defect::Missing));
            } else if Some(hash) != right {
                wrong.push((owner, Defect::Differs));
            }
        }
        wrong
    }

    fn end(&mut self, cx: &mut Cx<'_>, findings: &Findings, changing: u64) {
        let mut verified = Verified {
            next: (!self.end.is_empty()).then(|| self.end.clone()),
            changing,
            silent: cx.cluster.names(self.down.iter().copied()),
            ..Verified::default()
        };
        for (node, page) in &self.pages {
            let inside = page
                .records
                .iter()
                .filter(|seen| self.holds(&seen.record_key));
            verified.records += inside.count() as u64;
            verified.bytes += page.bytes;
            if !page.blind_until.is_empty() {
                verified.unlisted.push(cx.cluster.name(*node));
            }
        }
        for (record_key, finding) in findings {
            let name = cx
                .cluster
                .catalogue
                .name(record_key.bucket)
                .unwrap_or_default();
            for (node, wrong) in &finding.wrong {
                let (key, sort) = record_key.parts();
                verified.differences.push(Difference {
                    node: cx.cluster.name(*node),
                    bucket: name.to_owned(),
                    key,
                    sort,
                    what: *wrong,
                });
            }
        }
        let reply = MaintenanceReply::Verify(Box::new(verified));
        cx.reply(self.origin, Response::Maintenance(reply));
    }

    fn on_maintenance(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        answer: MaintenanceMessage,
    ) -> Flow {
        if let MaintenanceMessage::Inspected {
            look,
            records,
            bytes,
            next,
            blind_until,
        } = answer
            && self.asked.contains(&from)
            && !self.is_paused
            && look == self.look
        {
            let page = NodePage {
                records,
                bytes,
                next,
                blind_until,
            };
            self.pages.insert(from, page);
        }
        if self.is_paused || self.pages.len() < self.asked.len() {
            return self.wait();
        }
        self.check(cx)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        let over = self.deadline <= now;
        if !over && now < self.again {
            return self.wait();
        }
        if !over && self.asks < ASKS_MAX {
            self.ask(cx);
            return self.wait();
        }
        // List the nodes that have not answered as down. The pages of the other nodes are still checked.
        let pages = &self.pages;
        let silent = self.asked.extract_if(.., |node| !pages.contains_key(node));
        self.down.extend(silent);
        if over {
            self.look = LOOKS;
        }
        self.check(cx)
    }
}

impl Operation for VerifyOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(Reply {
                from,
                body: ReplyBody::Message(Message::Maintenance { body, .. }),
                ..
            }) => self.on_maintenance(cx, from, body),
            Input::Timeout => self.timeout(cx),
            Input::Reply(_) | Input::Notice(_) | Input::Cancel | Input::Replan | Input::Refresh => {
                self.wait()
            }
        }
    }

    fn wait(&self) -> Flow {
        Flow::Until(self.again.min(self.deadline))
    }
}

/// Returns the hash that most owners hold. In a tie, prefers the first hash of a record over an absent
/// record (hash 0).
fn usual(states: &[(NodeId, u64)]) -> Option<u64> {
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
    fn the_majority_is_right_and_something_beats_nothing() {
        let states = |hashes: &[u64]| -> Vec<(NodeId, u64)> {
            let nodes = (1..).map(NodeId::new);
            nodes.zip(hashes.iter().copied()).collect()
        };
        assert_eq!(usual(&states(&[7, 8, 8])), Some(8));
        assert_eq!(usual(&states(&[0, 8])), Some(8));
        assert_eq!(usual(&states(&[8, 0])), Some(8));
        assert_eq!(usual(&states(&[0, 0, 8])), Some(0));
        assert_eq!(usual(&states(&[])), None);
    }
}

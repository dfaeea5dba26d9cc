//! Clients of one set. They add and renew its members, put values there, and remove what they have read.
//!
//! Each member is used only for a short time. Otherwise new adds would hide that a removed one is back.

use bytes::Bytes;
use quorate_core::{model::versions::RECENT_MIN, storage::RecordKey};
use quorate_wire::{GetReply, Request, Update, WriteReply, WriteRequest};

use super::{Action, IN_USE, SECOND, keep};
use crate::{
    oracle::{
        Broken, CheckResult,
        sets::{Added, Left, Member, PROMISE, Shown},
    },
    world::World,
};

/// The key of the set.
pub(crate) const SET_KEY: &str = "set";
/// A member gets so few writes that its replicas must remember all their ids, and those of its removes.
const WRITES_MAX: usize = RECENT_MIN / 2;
/// Renewed values expire after this time, in unix milliseconds, which no run reaches.
const FAR_MS: u64 = 1 << 43;

/// A read of a member, whose context a remove may use.
#[derive(Clone, Debug)]
pub(super) struct Look {
    member: usize,
    at: u64,
    context: Bytes,
    /// The numbers of the writes that the read has certainly seen.
    seen: Vec<usize>,
}

/// What the clients know of the set.
#[derive(Debug)]
pub(crate) struct Members {
    all: Vec<Member>,
    pub(super) in_use: [usize; IN_USE],
    pub(super) looks: Vec<Look>,
}

impl Default for Members {
    fn default() -> Self {
        Self {
            all: vec![Member::default(); IN_USE],
            in_use: std::array::from_fn(|at| at),
            looks: Vec::new(),
        }
    }
}

impl Members {
    /// Returns how many members were used. Their sort keys are the decimal numbers from 0 on.
    pub(crate) const fn count(&self) -> usize {
        self.all.len()
    }

    fn of(&mut self, key: &RecordKey) -> Option<&mut Member> {
        let (key, sort) = key.parts();
        let number: usize = str::from_utf8(&sort).ok()?.parse().ok()?;
        self.all.get_mut(number).filter(|_| key == SET_KEY)
    }

    /// Records the operation id of a write, if that is to a member.
    pub(super) fn named(&mut self, action: &Action, op_id: &Bytes) {
        if let Action::Add(member, number) = *action {
            self.all[member].added[number].op_id = op_id.clone();
        }
    }

    /// Records that a node has applied an operation to a record, which may be a member.
    pub(crate) fn minted(&mut self, key: &RecordKey, op_id: u128) {
        for added in self
            .of(key)
            .into_iter()
            .flat_map(|member| &mut member.added)
        {
            added.copies += u32::from(added.op_id[..] == op_id.to_be_bytes());
        }
    }

    /// Records that a node has collected the tombstone of a record, which may be a member.
    pub(crate) fn collected(&mut self, key: &RecordKey, now: u64) {
        if let Some(member) = self.of(key) {
            member.collected_at = now;
        }
    }

    /// Records that two replicas have acknowledged a write.
    pub(super) fn establish(&mut self, action: &Action, reply: &WriteReply, now: u64) {
        if let Action::Remove(look) = action {
            for number in &look.seen {
                self.all[look.member].added[*number]
                    .gone_since
                    .get_or_insert(now);
            }
        }
        let Action::Add(member, number) = *action else {
            return;
        };
        let writes = &mut self.all[member].added;
        writes[number].owed_since.get_or_insert(now);
        let Added { left, began, .. } = writes[number];
        for version in &reply.siblings {
            if version.expires_at_ms.map(Left::Expiry) == Some(left)
                && let Some(renewed) = writes.iter_mut().find(|added| added.op_id == version.op_id)
            {
                renewed.renewals.push((began, now));
            }
        }
    }

    /// Uses a new member in place of this one.
    fn retire(&mut self, member: usize) {
        if let Some(used) = self.in_use.iter_mut().find(|used| **used == member) {
            *used = self.all.len();
            self.all.push(Member::default());
        }
    }
}

impl World {
    /// Returns an add, a put or a renewal of the member that is in use at `position`.
    pub(super) fn some_add(&mut self, position: usize) -> (Action, Request) {
        let clients = &mut self.counters;
        let member = clients.members.in_use[position];
        let number = clients.members.all[member].added.len();
        // Renewals both lengthen and shorten a life.
        let end_ms = FAR_MS + (clients.rng.index(100) * WRITES_MAX + number) as u64;
        // Some members are only added, so that they gather many adds. Some mostly have a value.
        let (left, value, update) = match (member % 3, clients.rng.below(20)) {
            (1, 0) | (2, 0..6) => (Left::Value, "value", Update::Set),
            (1, 1..7) | (2, 6..19) => (Left::Expiry(end_ms), "", Update::Renew),
            _ => (Left::Member, "", Update::Add),
        };
        let write = WriteRequest {
            value: Some(value.into()),
            update,
            expires_at_ms: (update == Update::Renew).then_some(end_ms),
            ..self.count_write(false, member)
        };
        let members = &mut self.counters.members;
        members.all[member].added.push(Added {
            began: self.now,
            left,
            ..Added::default()
        });
        if number + 1 == WRITES_MAX {
            members.retire(member);
        }
        (Action::Add(member, number), Request::Put(write))
    }

    /// Returns a read of some member, mostly of the one that is in use at `position`.
    pub(super) fn some_look(&mut self, position: usize) -> (Action, Request) {
        let clients = &mut self.counters;
        let member = if clients.rng.chance(200_000) {
            clients.rng.index(clients.members.count())
        } else {
            clients.members.in_use[position]
        };
        (Action::Look(member), self.count_read(false, member))
    }

    /// Returns a remove with the context of one of the last reads.
    pub(super) fn some_remove(&mut self) -> (Action, Request) {
        let clients = &mut self.counters;
        let look = clients.rng.pick(&clients.members.looks).clone();
        let member = &mut clients.members.all[look.member];
        member.removed_until = member.removed_until.max(look.at);
        if clients.rng.chance(500_000) {
            clients.members.retire(look.member);
        }
        let delete = WriteRequest {
            context: Some(look.context.clone()),
            ..self.count_write(false, look.member)
        };
        (Action::Remove(look), Request::Delete(delete))
    }

    /// Checks a read of a member, which must reflect what was established before `sure_before`.
    pub(super) fn check_look(
        &mut self,
        member: usize,
        got: &GetReply,
        sure_before: u64,
    ) -> CheckResult {
        let shown = Shown {
            versions: &got.siblings,
            sure_before,
            is_strict: !self.options.sloppy,
            at: self.now,
        };
        let members = &mut self.counters.members;
        let look = got.context.clone().map(|context| Look {
            member,
            at: shown.at,
            context,
            seen: members.all[member].seen(shown),
        });
        keep(&mut members.looks, look);
        members.all[member].check(shown)
    }

    /// After all faults have ended: reads each member from all its replicas.
    pub(crate) fn read_members(&mut self) -> CheckResult {
        if !self.options.data.counters {
            return Ok(());
        }
        let mut unread: Vec<usize> = (0..self.counters.members.count()).collect();
        for _ in 0..30 {
            let mut reads = Vec::new();
            for member in unread {
                let read = self.count_read(false, member);
                reads.push((member, self.count_begin(Action::Look(member), read)));
            }
            self.run_until(self.now + SECOND);
            reads.retain(|(_, op)| !self.counters.operations[*op].is_answered);
            unread = reads.into_iter().map(|(member, _)| member).collect();
            if unread.is_empty() || self.broken.is_some() {
                return Ok(());
            }
        }
        let detail = format!("the members {unread:?} cannot be read");
        Err(Broken::new(PROMISE, self.now, detail))
    }
}

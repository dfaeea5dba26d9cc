//! Clients of one set. They add, renew and overwrite its members, and remove members that they have read.
//!
//! Each member is used only briefly, because later adds would mask the resurrection of a removed member.

use bytes::Bytes;
use quorate_model::{storage::RecordKey, versions::RETAINED_OP_IDS_MIN};
use quorate_wire::{GetReply, Request, UpdateKind, WriteReply, WriteRequest};

use super::{ACTIVE_KEYS, CounterAction, SECOND, remember_read};
use crate::{
    oracle::{
        CheckResult, Violation,
        sets::{GUARANTEE, MemberHistory, MemberResponse, MemberWrite, WriteEffect},
    },
    world::World,
};

/// The key of the set.
pub(crate) const SET_KEY: &str = "set";
/// The most writes per member: few enough that replicas retain all operation ids, including those of removes.
const WRITES_MAX: usize = RETAINED_OP_IDS_MIN / 2;
/// Renewed values expire after this time, in Unix milliseconds, which no run reaches.
const FAR_FUTURE_MS: u64 = 1 << 43;

/// A read of a member, whose context a remove may use.
#[derive(Clone, Debug)]
pub(super) struct MemberRead {
    member: usize,
    at: u64,
    context: Bytes,
    /// The numbers of the writes that the read has certainly seen.
    seen_writes: Vec<usize>,
}

/// The history of each set member, and the members in use.
#[derive(Debug)]
pub(crate) struct SetMembers {
    all: Vec<MemberHistory>,
    pub(super) in_use: [usize; ACTIVE_KEYS],
    pub(super) recent_reads: Vec<MemberRead>,
}

impl Default for SetMembers {
    fn default() -> Self {
        Self {
            all: vec![MemberHistory::default(); ACTIVE_KEYS],
            in_use: std::array::from_fn(|at| at),
            recent_reads: Vec::new(),
        }
    }
}

impl SetMembers {
    /// Returns how many members were used. Their sort keys are the decimal numbers from 0 on.
    pub(crate) const fn count(&self) -> usize {
        self.all.len()
    }

    fn member_for(&mut self, key: &RecordKey) -> Option<&mut MemberHistory> {
        let (key, sort) = key.key_and_sort_key();
        let number: usize = str::from_utf8(&sort).ok()?.parse().ok()?;
        self.all.get_mut(number).filter(|_| key == SET_KEY)
    }

    /// Records the operation id if the action writes a set member.
    pub(super) fn record_op_id(&mut self, action: &CounterAction, op_id: &Bytes) {
        if let CounterAction::Add(member, number) = *action {
            self.all[member].writes[number].op_id = op_id.clone();
        }
    }

    /// Records that a node has applied an operation. Ignores records that are not set members.
    pub(crate) fn record_applied(&mut self, key: &RecordKey, op_id: u128) {
        for added in self.member_for(key).into_iter().flat_map(|member| &mut member.writes) {
            added.times_applied += u32::from(added.op_id[..] == op_id.to_be_bytes());
        }
    }

    /// Records that a node has purged a tombstone. Ignores records that are not set members.
    pub(crate) fn record_purge(&mut self, key: &RecordKey, now: u64) {
        if let Some(member) = self.member_for(key) {
            member.purged_at = now;
        }
    }

    /// Records that two replicas have acknowledged a write.
    pub(super) fn record_quorum_ack(
        &mut self,
        action: &CounterAction,
        reply: &WriteReply,
        now: u64,
    ) {
        if let CounterAction::Remove(read) = action {
            for number in &read.seen_writes {
                self.all[read.member].writes[*number].deleted_since.get_or_insert(now);
            }
        }
        let CounterAction::Add(member, number) = *action else {
            return;
        };
        let writes = &mut self.all[member].writes;
        writes[number].visible_since.get_or_insert(now);
        let MemberWrite { effect, began, .. } = writes[number];
        for version in &reply.siblings {
            if version.expires_at_ms.map(WriteEffect::Expiry) == Some(effect)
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
            self.all.push(MemberHistory::default());
        }
    }
}

impl World {
    /// Returns an add, a put or a renewal of the member that is in use at `position`.
    pub(super) fn random_add(&mut self, position: usize) -> (CounterAction, Request) {
        let clients = &mut self.counters;
        let member = clients.members.in_use[position];
        let number = clients.members.all[member].writes.len();
        // Randomize the expiry, so that renewals both extend and shorten the TTL.
        let end_ms = FAR_FUTURE_MS + (clients.rng.index(100) * WRITES_MAX + number) as u64;
        // A third of the members get only adds, which accumulate. Another third get mostly puts and renewals.
        let (effect, value, update) = match (member % 3, clients.rng.below(20)) {
            (1, 0) | (2, 0..6) => (WriteEffect::Value, "value", UpdateKind::Set),
            (1, 1..7) | (2, 6..19) => (WriteEffect::Expiry(end_ms), "", UpdateKind::Renew),
            _ => (WriteEffect::Member, "", UpdateKind::Add),
        };
        let is_short_lived = member.is_multiple_of(3) && number % 5 == 4;
        let write = WriteRequest {
            value: Some(value.into()),
            ttl_ms: is_short_lived.then_some(200),
            update,
            expires_at_ms: (update == UpdateKind::Renew).then_some(end_ms),
            ..self.counter_write(false, member)
        };
        let members = &mut self.counters.members;
        members.all[member].writes.push(MemberWrite {
            began: self.now,
            effect,
            is_short_lived,
            ..MemberWrite::default()
        });
        if number + 1 == WRITES_MAX {
            members.retire(member);
        }
        (CounterAction::Add(member, number), Request::Put(write))
    }

    /// Returns a read of some member, mostly of the one that is in use at `position`.
    pub(super) fn random_member_read(&mut self, position: usize) -> (CounterAction, Request) {
        let clients = &mut self.counters;
        let member = if clients.rng.chance(200_000) {
            clients.rng.index(clients.members.count())
        } else {
            clients.members.in_use[position]
        };
        (CounterAction::ReadMember(member), self.counter_get(false, member))
    }

    /// Returns a remove with the context of one of the last reads.
    pub(super) fn random_remove(&mut self) -> (CounterAction, Request) {
        let clients = &mut self.counters;
        let read = clients.rng.pick(&clients.members.recent_reads).clone();
        let member = &mut clients.members.all[read.member];
        member.removed_until = member.removed_until.max(read.at);
        if clients.rng.chance(500_000) {
            clients.members.retire(read.member);
        }
        let delete = WriteRequest {
            context: Some(read.context.clone()),
            ..self.counter_write(false, read.member)
        };
        (CounterAction::Remove(read), Request::Delete(delete))
    }

    /// Checks a read of a member. It must reflect all quorum-acknowledged writes before `reflects_until`.
    pub(super) fn check_member_read(
        &mut self,
        member: usize,
        got: &GetReply,
        reflects_until: u64,
    ) -> CheckResult {
        let shown = MemberResponse {
            versions: &got.siblings,
            reflects_until,
            is_strict: !self.options.sloppy,
            at: self.now,
        };
        let members = &mut self.counters.members;
        let read = got.context.clone().map(|context| MemberRead {
            member,
            at: shown.at,
            context,
            seen_writes: members.all[member].observed_writes(shown),
        });
        remember_read(&mut members.recent_reads, read);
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
                let read = self.counter_get(false, member);
                reads
                    .push((member, self.begin_counter_op(CounterAction::ReadMember(member), read)));
            }
            self.run_until(self.now + SECOND);
            reads.retain(|(_, op)| !self.counters.operations[*op].has_response);
            unread = reads.into_iter().map(|(member, _)| member).collect();
            if unread.is_empty() || self.violation.is_some() {
                return Ok(());
            }
        }
        let detail = format!("the members {unread:?} cannot be read");
        Err(Violation::new(GUARANTEE, self.now, detail))
    }
}

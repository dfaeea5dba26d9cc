//! Operations on the state of a strong key.

use std::{cell::OnceCell, sync::Arc};

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_wire::ContentType;

use super::state::{Ballot, OpOutcome, OpRejection, RecordedOp, StrongState};
use crate::{
    json::{self, Object},
    versions::{
        dot::{OpId, short_request_hash},
        last_op_per_writer::TimestampedOp,
        version_set::{OP_ID_RETENTION_MS, Sibling, VersionSet},
    },
};

/// What an operation does to the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// Leaves the value as it is.
    Read,
    /// Replaces the value, or deletes it if the new one is `None`.
    Set(Option<Bytes>),
    /// Adds to a decimal number. An absent key counts as 0.
    Increment(i64),
    /// Appends bytes to the value.
    Append(Bytes),
    /// Applies a merge patch to a JSON object. An absent key counts as the empty object.
    Patch(Arc<Object>),
    /// Changes only when the value expires. Rejected if there is no value.
    Renew,
    /// Deletes an expired value, if the key still has this version number. Ignores this node's wall
    /// clock, because another node has already seen the value expire.
    Expire(u64),
}

/// When an operation may be applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// The operation is unconditional.
    #[default]
    None,
    /// The key must have this version number, whether or not it has a value.
    Version(u64),
    /// The key must never have been written, or its tombstone must have been garbage-collected.
    NeverWritten,
    /// The key must have no value.
    Absent,
    /// The key must have a value, and this version number if there is one.
    Exists(Option<u64>),
}

/// The number that all new versions in a strong bucket exceed, so that none is reused after data loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketVersionFloor {
    /// New version numbers must be higher than this one.
    pub version: u64,
    /// The first GC epoch of the ring epoch that set the floor. `version` accounts for all earlier GC rounds.
    pub gc_epoch: u64,
}

impl BucketVersionFloor {
    /// Returns the bounds for a key with this GC epoch.
    pub const fn key_version_floor(self, gc_epoch: u64) -> VersionNumberFloor {
        VersionNumberFloor {
            bucket: self.version,
            gc_epoch: gc_epoch.saturating_sub(self.gc_epoch),
        }
    }

    /// Returns the lowest GC epoch at which a newly created key numbers its versions from `version` or above.
    pub const fn min_gc_epoch_for_version(self, version: u64) -> u64 {
        version.saturating_sub(self.version).saturating_add(self.gc_epoch)
    }
}

/// Lower bounds for version numbers, so that a key never repeats a number after its history was lost or its
/// tombstone was purged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VersionNumberFloor {
    /// A number above all versions that may have been lost.
    pub bucket: u64,
    /// How far tombstone GC has raised the key's GC epoch since `bucket` was set. The sum of both fields
    /// exceeds the version number of every purged tombstone.
    pub gc_epoch: u64,
}

impl VersionNumberFloor {
    /// The version of a key before its first write.
    const fn version_before_first_write(self) -> u64 {
        self.bucket.saturating_add(self.gc_epoch)
    }
}

/// An operation on a strong key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrongCommand {
    /// The operation's id.
    pub op: OpId,
    /// Hash of the request. Not zero.
    pub request_hash: u64,
    /// What the operation does to the value.
    pub update: Update,
    /// The media type of the value that [`Update::Set`] writes. Other updates keep the type; a patch
    /// sets `application/json` if there is none.
    pub content_type: Option<ContentType>,
    /// The condition under which the operation is applied.
    pub condition: Condition,
    /// When the new value expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// Maximum size of the result in bytes.
    pub value_bytes_max: usize,
    /// True if another Paxos proposer may be handling a retry of this operation. If the operation is
    /// rejected, the key then remembers the rejection, so that every attempt gets the same response.
    pub may_run_elsewhere: bool,
    /// Evidence that this is not the retry of an operation whose id the key has already forgotten.
    pub dedup_proof: NotARetryEvidence,
    /// When the client first sent the operation, in Unix milliseconds; the same in every attempt. Zero
    /// if unknown.
    pub sent_ms: u64,
    /// True if the new value inherits the expiry time of the old value.
    pub keeps_expiry: bool,
}

/// Evidence that a request is not the retry of an operation whose id the key has forgotten. The
/// evidence is the list of operations that the key remembered when the request arrived. A key forgets
/// oldest first: while it remembers one of these, it has forgotten nothing that was applied later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotARetryEvidence {
    /// The key's state has not changed since the request arrived, so no operation id was forgotten meanwhile.
    StateUnchanged,
    /// Identifies, by the hashes of their ballots, the operations that the key remembered when the
    /// request arrived.
    OpsAtArrival(Arc<[u64]>),
    /// The proposer did not know the key's state when the request arrived. Only the request's send time
    /// can then show that it is not the retry of a forgotten operation.
    SendTimeOnly,
    /// The request is a retry, and so old that the key may since have been deleted and purged.
    Nothing,
}

/// Returns the ballot hashes of the operations that a strong key's state remembers.
pub fn recent_op_ballot_hashes(state: &VersionSet) -> Arc<[u64]> {
    let ops = state.strong_state().map_or(&[][..], |strong| &strong.ops);
    ops.iter().map(|known| known.ballot_hash).collect()
}

/// The result of applying an operation to a strong key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The operation's outcome. For a retry, it is the remembered outcome of the earlier attempt.
    Done(OpOutcome),
    /// The id was used for another request.
    OpIdReused,
    /// The outcome is unknown: an earlier attempt may have taken effect, but the key no longer
    /// remembers operations that old.
    Unknown,
    /// The operation was a read, so the caller responds with the key's state.
    Read,
}

impl StrongState {
    /// True if the key remembers enough to recognise `command` as a retry. If the command is not
    /// found, it is then certainly new.
    fn can_detect_retry(&self, command: &StrongCommand, now_ms: u64) -> bool {
        let dated = TimestampedOp { at_ms: command.sent_ms, op: command.op.hash() };
        if self.writer_table.iter().any(|last| last.timestamped_op().displaces_earlier_op(dated)) {
            return false;
        }
        let known = match &command.dedup_proof {
            NotARetryEvidence::StateUnchanged => true,
            NotARetryEvidence::OpsAtArrival(ballot_hashes) => {
                self.ops.iter().any(|known| ballot_hashes.contains(&known.ballot_hash))
            }
            NotARetryEvidence::SendTimeOnly | NotARetryEvidence::Nothing => false,
        };
        // Every other operation that was dropped was sent no later than `dedup_horizon_ms`, so a command that
        // was sent later is not one of them.
        known
            || self.dedup_horizon_ms < command.sent_ms
            || self.dedup_horizon_ms + OP_ID_RETENTION_MS < now_ms
    }
}

/// The next state of a key, while operations are applied to it.
#[derive(Debug)]
struct NextStateBuilder {
    value: Option<Bytes>,
    /// `value` parsed as a JSON object, or `None` if it is not one. Cached for all patches of a proposal.
    json_tree: OnceCell<Option<Object>>,
    content_type: Option<ContentType>,
    op: OpId,
    request_hash: u64,
    written_at_ms: u64,
    expires_at_ms: Option<u64>,
    strong: StrongState,
    floor: VersionNumberFloor,
    /// The operations of this Paxos proposal, which `strong` does not list yet.
    applied: Vec<RecordedOp>,
    changed: bool,
}

/// The result of an update.
struct UpdateResult {
    value: Option<Bytes>,
    /// The new numeric value, after an increment.
    number: Option<i64>,
    /// `value` as a parsed JSON object, after a patch.
    json_tree: Option<Object>,
}

impl NextStateBuilder {
    fn new(base: &VersionSet, floor: VersionNumberFloor) -> Self {
        let last = base.siblings().next().map(|(_, sibling)| sibling.clone());
        let strong = base.strong_state().cloned().unwrap_or_else(|| StrongState {
            version: floor.version_before_first_write(),
            ..StrongState::default()
        });
        let last = last.unwrap_or_else(|| Sibling {
            value: None,
            op: OpId { principal: 0, id: 0 },
            request_hash: 0,
            renewed_at_ms: 0,
            written_at_ms: 0,
            expires_at_ms: None,
            content_type: None,
        });
        Self {
            value: last.value,
            json_tree: OnceCell::new(),
            content_type: last.content_type,
            op: last.op,
            request_hash: last.request_hash,
            written_at_ms: last.written_at_ms,
            expires_at_ms: last.expires_at_ms,
            strong,
            floor,
            applied: Vec::new(),
            changed: false,
        }
    }

    fn write_new_version(
        &mut self,
        value: Option<Bytes>,
        expires_at_ms: Option<u64>,
        now_ms: u64,
    ) -> u64 {
        if value.is_none() {
            self.content_type = None;
        }
        self.value = value;
        self.json_tree.take();
        self.expires_at_ms = expires_at_ms;
        self.written_at_ms = now_ms;
        // A key below the floor keeps its version until its next write, so that the holder of a lock can
        // still renew it. That write jumps above all versions that may have been lost.
        if self.strong.version < self.floor.bucket {
            self.strong.version = self.floor.version_before_first_write();
        }
        self.strong.version += 1;
        self.changed = true;
        self.strong.version
    }

    fn apply(
        &mut self,
        command: &StrongCommand,
        is_new: bool,
        ballot_hash: u64,
        now_ms: u64,
    ) -> OpResult {
        if self.expires_at_ms.is_some_and(|at| at <= now_ms) && self.value.is_some() {
            self.write_new_version(None, None, now_ms);
        }
        match command.update {
            Update::Read => return OpResult::Read,
            Update::Expire(version) => {
                if self.strong.version == version && self.expires_at_ms.is_some() {
                    self.write_new_version(None, None, now_ms);
                }
                return OpResult::Read;
            }
            Update::Set(_)
            | Update::Increment(_)
            | Update::Append(_)
            | Update::Patch(_)
            | Update::Renew => {}
        }
        let op = command.op.hash();
        let request_hash = short_request_hash(command.request_hash);
        let mut known =
            self.strong.ops.iter().chain(self.strong.writer_table.iter()).chain(&self.applied);
        if let Some(known) = known.find(|known| known.op == op) {
            return if known.request_hash == request_hash {
                OpResult::Done(known.outcome)
            } else {
                OpResult::OpIdReused
            };
        }
        if !is_new {
            return OpResult::Unknown;
        }
        let outcome = match self.evaluate_command(command) {
            Ok(UpdateResult { value, number, json_tree }) => {
                self.op = command.op;
                self.request_hash = command.request_hash;
                let expires = if command.keeps_expiry && self.value.is_some() {
                    self.expires_at_ms
                } else {
                    command.expires_at_ms.filter(|_| value.is_some())
                };
                if let Update::Set(_) = command.update {
                    self.content_type.clone_from(&command.content_type);
                }
                let version = self.write_new_version(value, expires, now_ms);
                if json_tree.is_some() {
                    self.json_tree = OnceCell::from(json_tree);
                    self.content_type.get_or_insert_with(json::json_content_type);
                }
                OpOutcome::Applied { version, number }
            }
            Err(why) => OpOutcome::Rejected(why),
        };
        if matches!(outcome, OpOutcome::Applied { .. }) || command.may_run_elsewhere {
            self.changed = true;
            self.applied.push(RecordedOp {
                op,
                request_hash,
                outcome,
                ballot_hash,
                sent_ms: command.sent_ms.max(now_ms),
            });
        }
        OpResult::Done(outcome)
    }

    /// Returns the result of an operation, or why it is rejected.
    fn evaluate_command(&self, command: &StrongCommand) -> Result<UpdateResult, OpRejection> {
        if command.update == Update::Renew && self.value.is_none() {
            return Err(OpRejection::NoValue);
        }
        let version = self.strong.version;
        let applied = |known: &RecordedOp| matches!(known.outcome, OpOutcome::Applied { .. });
        let holds = match command.condition {
            Condition::None => true,
            Condition::Version(expected) => version == expected,
            Condition::NeverWritten => {
                let is_all_listed =
                    self.strong.dedup_horizon_ms == 0 && self.strong.writer_table.is_empty();
                is_all_listed && !self.strong.ops.iter().chain(&self.applied).any(applied)
            }
            Condition::Absent => self.value.is_none(),
            Condition::Exists(expected) => {
                self.value.is_some() && expected.is_none_or(|expected| version == expected)
            }
        };
        if !holds {
            return Err(OpRejection::ConditionFailed);
        }
        let current = self.value.as_deref();
        let mut json_tree = None;
        let (value, number) = match &command.update {
            Update::Set(value) => (value.clone(), None),
            Update::Increment(by) => {
                let before = current.map_or(Ok(0), parse_number)?;
                let sum = before.checked_add(*by).ok_or(OpRejection::Overflow)?;
                (Some(sum.to_string().into()), Some(sum))
            }
            Update::Append(more) => {
                let current = current.unwrap_or_default();
                let mut value = BytesMut::with_capacity(current.len() + more.len());
                value.put_slice(current);
                value.put_slice(more);
                (Some(value.freeze()), None)
            }
            Update::Patch(patch) if current.is_none() && json::only_removes(patch) => (None, None),
            Update::Patch(patch) => {
                let patched = json_tree.insert(self.patched_document(patch)?);
                (Some(json::render(patched)), None)
            }
            Update::Renew | Update::Read | Update::Expire(_) => (self.value.clone(), None),
        };
        if value.as_ref().map_or(0, Bytes::len) > command.value_bytes_max {
            return Err(OpRejection::TooLarge);
        }
        Ok(UpdateResult { value, number, json_tree })
    }

    fn patched_document(&self, patch: &Object) -> Result<Object, OpRejection> {
        let current = self.json_tree.get_or_init(|| match &self.value {
            Some(value) => json::parse(value).ok(),
            None => Some(Object::new()),
        });
        let mut object = current.clone().ok_or(OpRejection::NotJsonObject)?;
        json::merge_patch(&mut object, patch);
        if json::count_fields(&object) > json::FIELDS_MAX {
            return Err(OpRejection::TooManyFields);
        }
        Ok(object)
    }
}

/// Parses a decimal number in exactly the form that [`Update::Increment`] writes.
fn parse_number(value: &[u8]) -> Result<i64, OpRejection> {
    let text = std::str::from_utf8(value).map_err(|_| OpRejection::NotInteger)?;
    let number: i64 = text.parse().map_err(|_| OpRejection::NotInteger)?;
    if text == number.to_string() { Ok(number) } else { Err(OpRejection::NotInteger) }
}

/// Applies operations to a strong key's state, in order. The resulting state has `ballot`, and is `None`
/// if nothing has changed.
#[must_use]
pub fn apply(
    base: &VersionSet,
    ballot: Ballot,
    floor: VersionNumberFloor,
    commands: &[StrongCommand],
    now_ms: u64,
) -> (Option<VersionSet>, Vec<OpResult>) {
    let mut draft = NextStateBuilder::new(base, floor);
    let ballot_hash = ballot.short_hash();
    let results = commands.iter().map(|command| {
        let is_new = command.dedup_proof != NotARetryEvidence::Nothing
            && base.strong_state().is_none_or(|strong| strong.can_detect_retry(command, now_ms));
        draft.apply(command, is_new, ballot_hash, now_ms)
    });
    let results = results.collect();
    if !draft.changed {
        return (None, results);
    }
    draft.strong.modified_ms = now_ms.max(draft.strong.modified_ms);
    (Some(draft.into_version_set(ballot)), results)
}

/// Returns the state `base` under a new ballot, to be proposed again. An absent key becomes a tombstone.
#[must_use]
pub fn with_new_ballot(
    base: &VersionSet,
    ballot: Ballot,
    floor: VersionNumberFloor,
    now_ms: u64,
) -> VersionSet {
    let mut draft = NextStateBuilder::new(base, floor);
    if base.strong_state().is_none() {
        draft.strong.modified_ms = now_ms;
        draft.written_at_ms = now_ms;
    }
    draft.into_version_set(ballot)
}

impl NextStateBuilder {
    fn into_version_set(mut self, ballot: Ballot) -> VersionSet {
        self.strong.append_recent_ops(&self.applied);
        let sibling = Sibling {
            value: self.value,
            content_type: self.content_type,
            op: self.op,
            request_hash: self.request_hash,
            renewed_at_ms: 0,
            written_at_ms: self.written_at_ms,
            expires_at_ms: self.expires_at_ms,
        };
        VersionSet::from_strong_state(ballot, sibling, self.strong)
    }
}

#[cfg(test)]
mod tests;

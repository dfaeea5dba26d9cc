//! The local step of coordinating a write.
//!
//! Any state read from other replicas is merged first. The write is then applied according to the
//! bucket's mode, and the result becomes the key's latest state.

use std::{borrow::Cow, sync::Arc};

use quorate_wire::Limit;
use smallvec::SmallVec;

use super::{
    Replica,
    held::{Held, encode_record},
    job::{ActiveKey, Caller, Done, Intent, Refusal, Waits},
    location::Location,
    size::check_record_size,
};
use crate::{
    model::versions::{
        Admission, Coordinated, OpId, ReceiveError, Received, VersionSet, VersionWrite,
        counter::{Answer, Counting},
        mode::{
            Effect, document, lww,
            restore::{self, Restoration, Shape},
            set, siblings,
        },
        receive, receive_under,
    },
    storage::format,
};

impl Replica {
    pub(super) fn coordinate(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: Caller,
        intent: Intent,
    ) -> Waits {
        match self.try_coordinate(entry, location, intent) {
            Ok((done, waits)) => {
                self.done.push_back((caller, location.clone(), done));
                waits
            }
            Err(refusal) => {
                self.refuse_job(caller, location.clone(), refusal);
                Waits::No
            }
        }
    }

    fn try_coordinate(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        mut intent: Intent,
    ) -> Result<(Done, Waits), Refusal> {
        if location.is_hint() {
            let gc_epoch = self.gc_epoch(location.key.token);
            self.counters
                .build_on_delivered_hint(location, gc_epoch, &mut intent);
        }
        let suspect = entry.latest.is_suspect() && !self.damages.is_unrecoverable(&location.key);
        let merged = match (&entry.latest, &intent.base) {
            (Held::Unreadable, None) if suspect => return Err(Refusal::Unreadable),
            (latest, Some(base)) => {
                let received = self.merge_received(location, latest.version_set(), base.clone())?;
                // If the key is absent here and the other replicas' state is empty too, the key stays
                // absent.
                let nothing = received.version_set.version_vector().is_empty();
                (!nothing).then_some((Cow::Owned(received.version_set), received.changed))
            }
            (latest, None) => latest
                .version_set()
                .map(|local| (Cow::Borrowed(local), false)),
        };
        let mut changed = merged.as_ref().is_some_and(|(_, changed)| *changed);
        let local = merged.map(|(version_set, _)| version_set);
        let seen = local.as_deref();
        let write = &intent.write;
        let replaces = intent.effect.rules().replaces_context;
        let is_known = seen.is_some_and(|local| local.knows(write.op).is_some());
        let retry = (is_known && replaces).then(|| write.clone());
        let mut named = SmallVec::<[OpId; 2]>::new();
        if replaces {
            named.extend_from_slice(&write.context.seen);
        }
        named.push(write.op);
        let counted_at_ms = intent.effect.rules().counts_changes.then_some(write.now_ms);
        // A delta would lack the operation ids of all but the first value of a restore.
        let has_one_op = !matches!(intent.effect, Effect::Restore(_));
        let (bytes_max, now_ms) = (intent.record_bytes_max(), write.now_ms);
        match self.apply_effect(location, seen, intent)? {
            Coordinated::Minted {
                dot,
                version_set,
                rule,
            } => {
                // The owners are unlikely to include what a fallback holds.
                let before =
                    seen.filter(|_| !location.is_hint() && !version_set.rules().computes_vector());
                let delta = before.filter(|_| has_one_op).map(|before| {
                    let mut delta = version_set.since(before, &named);
                    delta.outline.omit_unchanged_fields(before);
                    delta
                });
                let count = counted_at_ms
                    .and_then(|now_ms| version_set.rules().count_changes(seen, now_ms));
                let new = encode_record(&location.key, version_set, suspect);
                let Held::Present(stored) = &new else {
                    unreachable!("just encoded")
                };
                // A rejected increment has never left this node, so it needs no tracking.
                check_record_size(&location.key, seen, stored, bytes_max, now_ms)
                    .inspect_err(|_| self.counters.record_outcome(dot, Answer::Acknowledged))?;
                let done = Done::Coordinated {
                    dot: Some(dot),
                    changes: count,
                    rule,
                    stored: Arc::clone(stored),
                    delta: delta.and_then(|delta| {
                        format::encode_delta(&location.key, delta, stored.bytes.len())
                    }),
                };
                entry.latest = new;
                Ok((done, Waits::ForNextWrite))
            }
            Coordinated::AlreadyApplied => {
                let mut known = local.expect("the key knows the operation").into_owned();
                if let Some(retry) = retry {
                    let issued_ms = retry.written_at_ms;
                    changed |=
                        known.record_replaced_ops(retry.op, &retry.context, issued_ms, now_ms);
                }
                if changed {
                    entry.latest = encode_record(&location.key, known, suspect);
                }
                let Held::Present(stored) = &entry.latest else {
                    unreachable!("the operation was found in it")
                };
                let done = Done::Coordinated {
                    dot: None,
                    rule: None,
                    stored: Arc::clone(stored),
                    delta: None,
                    changes: None,
                };
                let waits = if changed {
                    Waits::ForNextWrite
                } else {
                    Waits::ForPendingWrites
                };
                Ok((done, waits))
            }
            Coordinated::OpIdReused => Err(Refusal::OpIdReused),
            Coordinated::TooOld => Err(Refusal::TooOld),
            Coordinated::LeaseExhausted => Err(Refusal::Limit(Limit::EpochLease)),
        }
    }

    /// Hands a write to its mode. `local` is the merged state of the key, or none if it is absent.
    fn apply_effect(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        intent: Intent,
    ) -> Result<Coordinated, Refusal> {
        let write = intent.write;
        let admission = &intent.admission;
        let minter = &mut self.minter;
        match intent.effect {
            Effect::AddSibling => siblings::put(local, minter, write, admission),
            Effect::UpdateSiblings => siblings::renewal::update(local, minter, write, admission),
            Effect::Renew => siblings::renewal::renew(local, minter, write, admission),
            Effect::AddMember => set::add(local, minter, write, admission),
            Effect::Overwrite => lww::put(local, minter, write, admission),
            Effect::EditDocument(edit) => {
                document::write::apply(local, minter, write, admission, edit)
            }
            Effect::Increment(counting) => {
                self.apply_counter_write(location, local, &write, admission, Some(counting))
            }
            Effect::DeleteCounter => {
                self.apply_counter_write(location, local, &write, admission, None)
            }
            Effect::Restore(restoration) => {
                self.restore(location, local, write, admission, &restoration)
            }
        }
    }

    fn apply_counter_write(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        write: &VersionWrite,
        admission: &Admission,
        counting: Option<Counting>,
    ) -> Result<Coordinated, Refusal> {
        admission.check(local, write)?;
        let gc_epoch = self.gc_epoch(location.key.token);
        self.counters
            .apply(&mut self.minter, location, gc_epoch, local, write, counting)
    }

    /// Merges a received state into the local one. The hint of a counter needs no new actor for that: a
    /// fallback does not rely on it to know its last dot.
    pub(super) fn merge_received(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        incoming: VersionSet,
    ) -> Result<Received, ReceiveError> {
        if location.is_hint() && incoming.counter().is_some() {
            return receive_under(None, local, incoming, &mut self.minter);
        }
        receive(local, incoming, &mut self.minter)
    }

    /// Replaces all values of a key with those from a backup.
    fn restore(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        mut write: VersionWrite,
        admission: &Admission,
        restoration: &Restoration,
    ) -> Result<Coordinated, Refusal> {
        if local.is_some_and(|local| restoration.is_applied(local, &write)) {
            return Ok(Coordinated::AlreadyApplied);
        }
        restoration.check(local, &write, admission)?;
        // The key is unchanged, so it cannot have applied and forgotten an earlier attempt.
        write.sent_ms = None;
        match &restoration.shape {
            Shape::Versions => Ok(restoration.put_versions(local, &mut self.minter, write)),
            Shape::Document(layers) => {
                restoration.put_document(local, &mut self.minter, &write, layers)
            }
            Shape::Counter(counting) => {
                let cleared = local
                    .map(|local| restore::cleared_counter(local, &write.context))
                    .transpose()?;
                self.apply_counter_write(
                    location,
                    cleared.as_ref(),
                    &write,
                    &restore::UNLIMITED,
                    Some(*counting),
                )
            }
        }
    }
}

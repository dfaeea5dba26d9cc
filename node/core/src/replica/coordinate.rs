//! Coordinates a write on this replica: merges the state of other replicas, checks preconditions and
//! limits, and creates the new version.

use std::{borrow::Cow, sync::Arc};

use quorate_wire::Limit;
use smallvec::SmallVec;

use super::{
    Replica, admission,
    held::{Held, hold},
    job::{ActiveKey, Caller, Done, Effect, Intent, Refusal, Waits},
    location::Location,
    renew,
};
use crate::{
    model::versions::{Coordinated, ExpiredLimits, OpId, coordinate},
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
                self.refuse_for(caller, location.clone(), refusal);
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
        self.recall_delivered(location, &mut intent);
        let suspect = entry.latest.is_suspect();
        let merged = match (&entry.latest, &intent.base) {
            (Held::Unreadable, None) => return Err(Refusal::Unreadable),
            (latest, Some(base)) => {
                let received = self.receive(location, latest.version_set(), base.clone())?;
                // If the key is absent here and the other replicas' state is empty too, the key stays
                // absent.
                let nothing = received.version_set.clock().is_empty();
                (!nothing).then_some((Cow::Owned(received.version_set), received.changed))
            }
            (latest, None) => latest
                .version_set()
                .map(|local| (Cow::Borrowed(local), false)),
        };
        let mut changed = merged.as_ref().is_some_and(|(_, changed)| *changed);
        let local = merged.map(|(version_set, _)| version_set);
        let seen = local.as_deref();
        let is_renewal = intent.effect == Effect::Renew;
        if is_renewal {
            renew::complete(seen, &mut intent)?;
        }
        let is_member = intent.effect == Effect::Member;
        let others = seen
            .filter(|_| is_member)
            .and_then(|local| local.without_old_adds(&intent.write));
        let others = others.as_ref().or(seen);
        admission::check(seen, &intent)?;
        let now_ms = intent.write.now_ms;
        let kept = ExpiredLimits {
            count: intent.siblings_max,
            bytes: intent.siblings_bytes_max,
        };
        let rest = others.and_then(|local| local.without_spent(now_ms, kept));
        let is_known = seen.is_some_and(|local| local.knows(intent.write.op).is_some());
        let retry = is_known.then(|| intent.write.clone());
        let mut named = SmallVec::<[OpId; 2]>::from_slice(&intent.write.context.seen);
        named.push(intent.write.op);
        let coordinated = match intent.effect {
            Effect::Count(counting) => self.count(location, seen, &intent.write, counting)?,
            // A renewal leaves no version, so it must not drop the tombstones that stand for other writes.
            Effect::Renew => coordinate(seen, &mut self.minter, intent.write),
            Effect::Version | Effect::Member => {
                coordinate(rest.as_ref().or(others), &mut self.minter, intent.write)
            }
        };
        match coordinated {
            Coordinated::Minted {
                dot,
                mut version_set,
                rule,
            } => {
                if is_renewal {
                    version_set.renew_with(dot, now_ms);
                }
                // The owners are unlikely to include what a fallback holds.
                let before =
                    seen.filter(|_| !location.is_hint() && version_set.counter().is_none());
                let delta = before.map(|before| version_set.since(before, &named));
                entry.latest = hold(&location.key, version_set, suspect);
                let Held::Present(stored) = &entry.latest else {
                    unreachable!("just put there")
                };
                let done = Done::Coordinated {
                    dot: Some(dot),
                    rule,
                    stored: Arc::clone(stored),
                    delta: delta.and_then(|delta| {
                        format::encode_delta(&location.key, delta, stored.bytes.len())
                    }),
                };
                Ok((done, Waits::ForNextWrite))
            }
            Coordinated::AlreadyApplied => {
                let (known, retry) = local.zip(retry).expect("the key knows the operation");
                let mut known = known.into_owned();
                changed |= known.learn_replaced(
                    retry.op,
                    &retry.context,
                    retry.written_at_ms,
                    retry.now_ms,
                );
                if changed {
                    entry.latest = hold(&location.key, known, suspect);
                }
                let Held::Present(stored) = &entry.latest else {
                    unreachable!("the operation was found in it")
                };
                let done = Done::Coordinated {
                    dot: None,
                    rule: None,
                    stored: Arc::clone(stored),
                    delta: None,
                };
                let waits = if changed {
                    Waits::ForNextWrite
                } else {
                    Waits::ForWhatIsThere
                };
                Ok((done, waits))
            }
            Coordinated::OpIdReused => Err(Refusal::OpIdReused),
            Coordinated::TooOld => Err(Refusal::TooOld),
            Coordinated::LeaseExhausted => Err(Refusal::Limit(Limit::EpochLease)),
        }
    }
}

//! Bulk loads: no client sees a partially imported bucket, and no write is silently discarded.
//!
//! A read must see a complete bucket generation that was served in its node's epoch or later. A generation
//! that a swap may delete accepts no writes; others disappear only when an operator frees them. A swap causes
//! only retryable errors, and an abandoned bulk load expires.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_model::{storage::RecordKey, versions::ContextMacKey};
use quorate_ring::{ClusterConfig, Token};
use quorate_runtime::cluster::buckets::{Bucket, Catalogue};
use quorate_wire::{
    BucketInfo, ErrorCode, KeyItem, Limit, Mode, Request, Response,
    bulk_load::{KeptContents, generation_name},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    CheckResult, Violation, bucket_rollbacks::RollbackOracle, tolerated_violations::exempt_if,
};
use crate::{
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET},
    world::{World, clock::unix_ms, key_owners::TOKEN_SEED},
};

/// The bucket that receives bulk loads.
pub(crate) const BUCKET: &str = "loaded";
/// The keys that each bulk load writes.
pub(crate) const KEYS: [&str; 3] = ["a", "b", "c"];
/// The key that ordinary clients write.
pub(crate) const CLIENTS_KEY: &str = "w";
pub(super) const GUARANTEE: &str = "bulk load";
/// A clock within this distance of true time counts as correct.
const CLOCK_ERROR_MAX_MS: u64 = 100;

/// The history of the bucket.
#[derive(Debug, Default)]
pub(crate) struct BulkLoadOracle {
    by_epoch: BTreeMap<u64, Bucket>,
    /// The bucket generations that the operator has requested to free.
    pub(crate) freed: BTreeSet<String>,
    /// The number of swaps and rollbacks.
    pub(crate) swap_count: u64,
    pub(crate) rollbacks: RollbackOracle,
    has_read: bool,
    has_written: bool,
}

pub(super) fn served_generation(bucket: &Bucket) -> String {
    generation_name(BUCKET, bucket.id.0)
}

/// Returns the number that a bulk load writes to every key of this bucket generation.
fn marker_value(generation: &str) -> u64 {
    1 + (xxh3_64(generation.as_bytes()) >> 32)
}

/// Returns whether a value belongs to the served generation. Allows multiples, as counters sum repeats.
fn is_from_served(value: &[u8], bucket: &Bucket) -> bool {
    let json: serde_json::Value = serde_json::from_slice(value).unwrap_or_default();
    let number = json.get("mark").unwrap_or(&json).as_u64();
    number.is_some_and(|number| {
        number != 0 && number.is_multiple_of(marker_value(&served_generation(bucket)))
    })
}

/// Returns whether a write to this generation would be served, or retained and flagged as a late write.
fn keeps_writes(bucket: &Bucket, generation: &str) -> bool {
    let is_marked = |kept: &KeptContents| kept.contents == generation && kept.may_have_late_writes;
    (served_generation(bucket) == generation
        && bucket.info.open_load().is_none_or(|bulk_load| !bulk_load.confirmed))
        || bucket.info.kept().iter().any(is_marked)
}

impl BulkLoadOracle {
    /// Returns the bucket in the newest configuration.
    pub(crate) fn bucket(&self) -> Option<&BucketInfo> {
        Some(&self.by_epoch.last_key_value()?.1.info)
    }

    /// Returns whether the bucket serves or retains the generation with this id.
    pub(super) fn retains(&self, id: u64) -> bool {
        let is_it = |kept: &KeptContents| kept.contents == generation_name(BUCKET, id);
        let newest = self.by_epoch.values().next_back();
        newest.is_some_and(|bucket| bucket.id.0 == id || bucket.info.kept().iter().any(is_it))
    }

    pub(crate) fn has_counters(&self) -> bool {
        self.bucket().is_some_and(|info| info.mode == Mode::Counter)
    }

    /// Returns the value or increment that identifies this bucket generation.
    pub(crate) fn value_for(&self, generation: &str) -> Bytes {
        let mark = marker_value(generation);
        if self.has_counters() {
            mark.to_string().into()
        } else {
            format!(r#"{{"mark":{mark}}}"#).into()
        }
    }

    /// Records a new configuration, and checks that it discards no generation that must be retained.
    pub(crate) fn record_config(&mut self, config: &ClusterConfig, at: u64) -> CheckResult {
        let catalogue = Catalogue::from_bytes(&config.buckets).ok();
        let Some((bucket, catalogue)) =
            catalogue.and_then(|all| Some((all.find(BUCKET).ok()?, all)))
        else {
            return Ok(());
        };
        if let Some((_, before)) = self.by_epoch.last_key_value() {
            self.swap_count += u64::from(before.id != bucket.id);
            let marked = before.info.kept().iter().filter(|kept| kept.may_have_late_writes);
            for generation in
                marked.map(|kept| kept.contents.clone()).chain([served_generation(before)])
            {
                if catalogue.find(&generation).is_err() && !self.freed.contains(&generation) {
                    return Err(Violation::new(
                        GUARANTEE,
                        at,
                        format!("nobody has freed {generation}"),
                    ));
                }
            }
        }
        self.rollbacks.record_config(config.epoch.get(), &bucket, &self.freed, at)?;
        self.by_epoch.insert(config.epoch.get(), bucket);
        Ok(())
    }

    /// Resets the successful read and write that `check_service` requires.
    pub(crate) const fn reset_service_check(&mut self) {
        (self.has_read, self.has_written) = (false, false);
    }

    /// Checks that no bulk load is open, and that a read and a write have succeeded.
    pub(crate) fn check_service(&self, at: u64) -> CheckResult {
        match self.bucket() {
            Some(info) if info.open_load().is_some() || !self.has_read || !self.has_written => Err(
                Violation::new(GUARANTEE, at, format!("{info:?} does not serve after the faults")),
            ),
            Some(_) | None => Ok(()),
        }
    }

    fn since(&self, epoch: u64) -> impl Iterator<Item = &Bucket> {
        self.by_epoch.range(epoch..).map(|(_, bucket)| bucket)
    }

    /// Returns whether the bucket's initial, empty generation was served in `epoch` or later.
    fn may_be_empty(&self, epoch: u64) -> bool {
        let first = self.since(0).next().map(|bucket| bucket.id);
        self.since(epoch).any(|bucket| Some(bucket.id) == first)
    }

    /// Returns whether a write sent in `epoch` went to a generation that keeps it. `context` identifies it.
    fn is_write_retained(&self, epoch: u64, context: &[u8]) -> bool {
        let token = Token::for_key(TOKEN_SEED, BUCKET, CLIENTS_KEY.as_bytes()).get();
        let has_responded = |bucket: &&Bucket| {
            let key = RecordKey::new(token, bucket.id, CLIENTS_KEY.into());
            ContextMacKey::new(CONTEXT_SECRET).verify_and_decode(CLUSTER_ID, &key, context).is_ok()
        };
        self.since(0).find(has_responded).map(served_generation).is_some_and(|generation| {
            self.freed.contains(&generation)
                || self.since(epoch).any(|bucket| keeps_writes(bucket, &generation))
        })
    }
}

impl World {
    /// Returns whether at most half of the members have correct clocks. Only then may LWW reject all writes.
    fn lacks_correct_clocks(&self) -> bool {
        let time_ms = unix_ms(self.now).saturating_add_signed(self.options.wall_shift_ms);
        let config = self.rings.newest();
        let right = self.processes.iter().filter(|process| {
            let wall_ms = process.clock.moment(self.now).wall_ms;
            config.ring.member(process.id).is_some()
                && wall_ms.abs_diff(time_ms) <= CLOCK_ERROR_MAX_MS
        });
        2 * right.count() <= config.ring.members().len()
    }

    /// Checks the response to a request that was sent in the epoch `newest`, to a node in the epoch `known`.
    pub(crate) fn check_bulk_load(
        &mut self,
        known: u64,
        newest: u64,
        request: &Request,
        response: &Response,
    ) -> CheckResult {
        self.bulk_loads.on_response(request, response);
        let rollbacks = &self.bulk_loads.oracle.rollbacks;
        rollbacks.check_response(known, request, response, self.now)?;
        let are_wrong = !self.faults_on && self.lacks_correct_clocks();
        let oracle = &mut self.bulk_loads.oracle;
        let is_valid = match (request, response) {
            // This key is read only for its context. Its values name no generation.
            (Request::Get(get), Response::Got(_)) if get.key == CLIENTS_KEY => true,
            (_, Response::Got(got)) => {
                oracle.has_read = true;
                match got.siblings.first().and_then(|sibling| sibling.value.as_ref()) {
                    Some(value) => oracle.since(known).any(|bucket| is_from_served(value, bucket)),
                    None => oracle.may_be_empty(known),
                }
            }
            (_, Response::Keys(page)) if page.cursor.is_none() => {
                let mut imported = page.items.iter().filter(|item| item.key != CLIENTS_KEY);
                // A listing includes absent keys whose copies are corrupt, and gives them no digest.
                let first = oracle.since(0).next().map(|bucket| bucket.id);
                let since = self.rings.adopted_at(known);
                let is_corrupt = |item: &KeyItem| {
                    let token = Token::for_key(TOKEN_SEED, BUCKET, &item.key).get();
                    let mut corruptions = self.corruptions.iter();
                    item.digest.is_none()
                        && corruptions.any(|it| it.affects_token(first, token, since))
                };
                imported.clone().count() == KEYS.len()
                    || oracle.may_be_empty(known)
                        && imported.all(|item| {
                            exempt_if(is_corrupt(item), GUARANTEE, "an absent key is corrupt")
                        })
            }
            (Request::Put(write), Response::Written(reply)) if write.bucket == BUCKET => {
                oracle.has_written = true;
                oracle.is_write_retained(newest, &reply.context)
            }
            (Request::Put(write), Response::Error(error)) if write.bucket == BUCKET => {
                // Clocks stay wrong after the faults. A clock error shows that no bulk load blocked the
                // write, since that is checked first. Only rejections are exempt, never a lost write.
                let lacks_time = matches!(
                    error.limit,
                    Some(Limit::ClocksCompared | Limit::ClockSkew | Limit::FutureDate)
                );
                oracle.has_written |=
                    exempt_if(lacks_time && are_wrong, GUARANTEE, "most nodes have wrong clocks");
                true
            }
            (Request::Get(_) | Request::Keys(_), Response::Error(error)) => {
                matches!(error.code, ErrorCode::Unavailable | ErrorCode::Overloaded)
                    || !oracle.by_epoch.contains_key(&known)
            }
            _ => true,
        };
        if is_valid {
            return Ok(());
        }
        let detail =
            format!("{request:?}, sent in epoch {newest} to a node in {known}, got {response:?}");
        Err(Violation::new(GUARANTEE, self.now, detail))
    }
}

#[cfg(test)]
mod tests {
    use quorate_wire::{ErrorBody, WriteRequest};

    use super::*;
    use crate::test_cluster::TestCluster;

    #[test]
    fn checker_tolerates_rejected_write_only_if_most_clocks_are_wrong() {
        let mut cluster = TestCluster::new(1);
        let world = &mut cluster.world;
        world.faults_on = false;
        let put =
            Request::Put(WriteRequest { bucket: BUCKET.to_owned(), ..WriteRequest::default() });
        let rejection =
            Response::Error(ErrorBody::overloaded(Limit::ClocksCompared, String::new()));
        for node in 0..3 {
            world.processes[node].clock.set_offset(3_600_000);
            world.check_bulk_load(1, 1, &put, &rejection).unwrap();
            assert_eq!(world.bulk_loads.oracle.has_written, node == 2);
        }
    }
}

//! Bulk loads: a bucket serves one of several *generations*, each with its own bucket id.
//!
//! The other generations are *hidden*: the target of an open bulk load, and those retained for a rollback.
//! They share the bucket's settings and tokens, and are replicated, repaired and moved like any bucket. A
//! swap only changes the id to which the name resolves. `NAME@ID` names any generation.
//!
//! A bulk load disables client writes, but a node with an older configuration still acknowledges them. So a
//! swap deletes a retained generation only if all nodes had confirmed that writes were disabled. Otherwise an
//! operator must delete it.
//!
//! `agreement::config_change` collects the confirmations; `agreement::bulk_load_leases` expires bulk loads.

use std::{collections::BTreeMap, sync::Arc};

use quorate_model::versions::mode;
use quorate_ring::{MemberId, RingEpoch};
use quorate_wire::{
    BucketInfo, Cause, ErrorBody, ErrorCode, WriteGuard,
    bulk_load::{
        BulkLoad, BulkLoadChange, BulkLoads, KeptContents, generation_name, split_generation_name,
    },
};

use super::{
    Bucket, BulkLoadState, Catalogue, CatalogueEntry, invalid_argument_error, truncate_name,
};
use crate::message::BucketId;

/// A bulk load is rejected if the bucket retains this many old generations that may contain late writes.
const RETAINED_GENERATIONS_MAX: usize = 4;
const LOAD_SOURCE_NAME_BYTES_MAX: usize = 64;
const LEASE_MS_MAX: u32 = 86_400_000;

impl BulkLoadState {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

fn conflict_error(problem: &str) -> ErrorBody {
    ErrorBody::new(ErrorCode::Conflict, format!("{problem}; nothing was changed"))
}

fn parse_generation_id(generation: &str) -> u64 {
    split_generation_name(generation).map_or(0, |(_, id)| id)
}

impl CatalogueEntry {
    /// Returns the id and settings of each hidden generation.
    pub(super) fn hidden_generations(&self) -> Vec<(BucketId, Arc<BucketInfo>)> {
        let generation = self.bulk_state.generations.iter().map(|(id, index_ids)| {
            let mut info = BucketInfo {
                name: generation_name(&self.info.name, *id),
                loads: None,
                // Feed consumers resync after a swap, so a hidden generation needs no change log.
                feed_ms: 0,
                ..BucketInfo::clone(&self.info)
            };
            // Ensure R + W > N, so that every read after the swap sees the bulk-loaded value.
            info.w = info.w.max(info.n.saturating_sub(info.r) + 1);
            info.sloppy = false;
            set_index_ids(&mut info, index_ids);
            (BucketId(*id), Arc::new(info))
        });
        generation.collect()
    }

    /// Makes `generation` the served one. Returns the name of the previous generation, which is now hidden.
    fn activate_generation(&mut self, generation: &str) -> String {
        let info = Arc::make_mut(&mut self.info);
        let old = std::mem::replace(&mut self.id, parse_generation_id(generation));
        let ids = info.indexes.iter().map(|index| (index.name.clone(), index.id));
        self.bulk_state.generations.insert(old, ids.collect());
        set_index_ids(info, &self.bulk_state.generations.remove(&self.id).unwrap_or_default());
        // Invalidate old feed cursors: a rollback restores their bucket id, but the log has a gap.
        info.feed_starts = info.feed_starts.saturating_add(1);
        generation_name(&info.name, old)
    }

    fn swap_in_loaded_generation(&mut self, bulk_loads: &mut BulkLoads, bulk_load: &BulkLoad) {
        bulk_loads.kept.retain(|retained| retained.may_have_late_writes);
        let retained = KeptContents {
            contents: self.activate_generation(&bulk_load.contents),
            previous: true,
            may_have_late_writes: !bulk_load.confirmed,
        };
        retain_generation(bulk_loads, retained);
        self.bulk_state.swapped_by = Some(bulk_load.ticket);
    }

    fn roll_back(&mut self, bulk_loads: &mut BulkLoads, to: Option<&str>) -> Result<(), ErrorBody> {
        let name = &self.info.name;
        if bulk_loads.open.is_some() {
            return Err(conflict_error(&format!(
                "bucket {name:?} is being bulk-loaded (to cancel the bulk load, run `quorate bucket \
                 cancel-load {name}`)"
            ))
            .with_cause(Cause::BulkLoad));
        }
        let target = take_retained_generation(bulk_loads, name, to)?;
        let retained = KeptContents {
            contents: self.activate_generation(&target.contents),
            previous: false,
            may_have_late_writes: true,
        };
        retain_generation(bulk_loads, retained);
        self.bulk_state.swapped_by = None;
        Ok(())
    }
}

fn set_index_ids(info: &mut BucketInfo, ids: &BTreeMap<String, u64>) {
    for index in &mut info.indexes {
        index.id = ids.get(&index.name).copied().unwrap_or(0);
    }
}

fn retain_generation(bulk_loads: &mut BulkLoads, latest: KeptContents) {
    for retained in &mut bulk_loads.kept {
        retained.previous = false;
    }
    bulk_loads.kept.insert(0, latest);
}

/// Removes and returns the `requested` retained generation; by default, the one before the last swap.
fn take_retained_generation(
    bulk_loads: &mut BulkLoads,
    name: &str,
    requested: Option<&str>,
) -> Result<KeptContents, ErrorBody> {
    let is_requested =
        |retained: &KeptContents| requested.map_or(retained.previous, |it| it == retained.contents);
    let position = bulk_loads.kept.iter().position(is_requested).ok_or_else(|| {
        let which = requested
            .map_or("from before a swap, or was already rolled back", |_| "with that name");
        conflict_error(&format!(
            "bucket {name:?} has no retained version {which} (see `quorate bucket show {name}`)"
        ))
    })?;
    Ok(bulk_loads.kept.remove(position))
}

fn take_open_bulk_load(bulk_loads: &mut BulkLoads, ticket: u64) -> Result<BulkLoad, ErrorBody> {
    let own = bulk_loads.open.take_if(|bulk_load| bulk_load.ticket == ticket);
    own.ok_or_else(|| {
        conflict_error("the bulk load was cancelled, or replaced by another bulk load")
    })
}

impl Catalogue {
    /// Looks up a generation. Returns `None` if `name` does not have the form `NAME@ID`.
    pub(super) fn find_generation(&self, name: &str) -> Option<Result<Bucket, ErrorBody>> {
        let (bucket, number) = split_generation_name(name)?;
        let id = BucketId(number);
        let has_generation = |entry: &CatalogueEntry| {
            entry.id == number || entry.bulk_state.generations.contains_key(&number)
        };
        if let Some(info) = self.by_id.get(&id).cloned()
            && self.entries.get(bucket).is_some_and(has_generation)
        {
            return Some(Ok(Bucket { id, info }));
        }
        let name = generation_name(&truncate_name(bucket), number);
        Some(Err(if self.was_ever_created(number) {
            let message = format!(
                "bucket version {name:?} no longer exists: it was freed, cancelled or replaced"
            );
            ErrorBody::new(ErrorCode::UnknownBucket, message)
        } else {
            let message = format!("this node does not know bucket version {name:?} yet; try again");
            ErrorBody::new(ErrorCode::Unavailable, message)
        }))
    }

    /// Returns the ids of a bucket's hidden generations.
    pub fn hidden_generation_ids(&self, name: &str) -> impl Iterator<Item = BucketId> {
        let entry = self.entries.get(name).into_iter();
        entry.flat_map(|entry| entry.bulk_state.generations.keys().copied().map(BucketId))
    }

    /// Returns the open bulk loads, each with the name of its bucket.
    pub fn open_bulk_loads(&self) -> impl Iterator<Item = (&String, &BulkLoad)> {
        let entries = self.entries.iter();
        entries.filter_map(|(name, entry)| Some((name, entry.info.open_load()?)))
    }

    /// Checks that `bucket`, addressed as `name`, accepts writes. Returns true for the target of a bulk load.
    pub fn check_writable(&self, name: &str, bucket: &Bucket) -> Result<bool, ErrorBody> {
        if let Some((of, id)) = split_generation_name(name) {
            let bulk_load = self.entries.get(of).and_then(|entry| entry.info.open_load());
            if bulk_load.is_some_and(|bulk_load| parse_generation_id(&bulk_load.contents) == id) {
                return Ok(true);
            }
            let message = format!("bucket version {name:?} is not being bulk-loaded");
            return Err(ErrorBody::new(ErrorCode::UnknownBucket, message).not_applied());
        }
        if bucket.info.open_load().is_some() {
            let message = format!("bucket {name:?} does not accept writes during a bulk load");
            let advice = format!(
                "Try again later, or end the bulk load with `quorate bucket cancel-load {name}`"
            );
            return Err(ErrorBody::new(ErrorCode::Unavailable, message)
                .not_applied()
                .with_advice(&advice)
                .with_cause(Cause::BulkLoad));
        }
        Ok(false)
    }

    /// Checks that the bucket id or bulk load ticket that a write expects is still current.
    pub fn check_write_target_is_current(
        &self,
        bucket: &Bucket,
        guard: Option<WriteGuard>,
    ) -> Result<(), ErrorBody> {
        let name = &bucket.info.name;
        let ticket = || {
            let (of, _) = split_generation_name(name)?;
            let bulk_load = self.entries.get(of)?.info.open_load()?;
            (bulk_load.contents == *name).then_some(bulk_load.ticket)
        };
        let (expected, problem) = match guard {
            Some(WriteGuard::BucketId(id)) if id != bucket.id.0 => {
                (id, "was recreated or swapped after this write was planned")
            }
            Some(WriteGuard::BulkLoadTicket(own)) if ticket() != Some(own) => {
                (own, "was taken over by another bulk load, or its bulk load has ended")
            }
            Some(_) | None => return Ok(()),
        };
        Err(if self.was_ever_created(expected) {
            let message = format!("bucket {name:?} {problem}");
            ErrorBody::new(ErrorCode::UnknownBucket, message)
                .not_applied()
                .with_advice("See `quorate bucket show`")
        } else {
            let message =
                format!("this node does not know the latest change to bucket {name:?} yet");
            ErrorBody::new(ErrorCode::Unavailable, message).not_applied().with_advice("Try again")
        })
    }

    /// Preserves `writes_stopped_in` when a bulk load is taken over, so that it can still be confirmed.
    pub fn carry_over_writes_stopped_epoch(&mut self, name: &str, before: &Self) {
        if let (Some(entry), Some(old)) = (self.entries.get_mut(name), before.entries.get(name)) {
            entry.bulk_state.writes_stopped_in =
                entry.bulk_state.writes_stopped_in.or(old.bulk_state.writes_stopped_in);
        }
    }

    /// Applies a change that is proposed for `epoch`, and returns the bucket's settings.
    pub fn apply_bulk_load_change(
        &mut self,
        author: MemberId,
        name: &str,
        change: &BulkLoadChange,
        epoch: RingEpoch,
    ) -> Result<BucketInfo, ErrorBody> {
        let mut entry = self.entry(name)?.clone();
        let mut bulk_loads = entry.info.loads.clone().unwrap_or_default();
        entry.bulk_state.writes_stopped_in = None;
        match change {
            BulkLoadChange::Begin { source, lease_ms } => {
                entry.bulk_state.writes_stopped_in = bulk_loads.open.is_none().then_some(epoch);
                bulk_loads.open = Some(self.begin_bulk_load(author, &entry, source, *lease_ms)?);
            }
            BulkLoadChange::Renew(ticket) => {
                let bulk_load = take_open_bulk_load(&mut bulk_loads, *ticket)?;
                bulk_loads.open.insert(bulk_load).renewals += 1;
            }
            BulkLoadChange::Swap(ticket) if entry.bulk_state.swapped_by == Some(*ticket) => {}
            BulkLoadChange::Swap(ticket) => {
                let bulk_load = take_open_bulk_load(&mut bulk_loads, *ticket)?;
                entry.swap_in_loaded_generation(&mut bulk_loads, &bulk_load);
            }
            BulkLoadChange::Cancel(ticket) => drop(take_open_bulk_load(&mut bulk_loads, *ticket)?),
            BulkLoadChange::Rollback(to) => {
                entry.roll_back(&mut bulk_loads, to.as_deref())?;
                entry.bulk_state.writes_stopped_in = Some(epoch);
            }
            BulkLoadChange::Free(generation) => {
                drop(take_retained_generation(&mut bulk_loads, name, Some(generation))?);
            }
        }
        let mut info = BucketInfo::clone(&entry.info);
        info.loads = (*bulk_loads != BulkLoads::default()).then_some(bulk_loads);
        self.entries.insert(name.to_owned(), entry);
        self.sync_hidden_generation_settings(author, &info);
        Ok(self.replace_bucket_settings(info))
    }

    fn begin_bulk_load(
        &mut self,
        author: MemberId,
        entry: &CatalogueEntry,
        source: &str,
        lease_ms: u32,
    ) -> Result<BulkLoad, ErrorBody> {
        let info = &entry.info;
        let name = &info.name;
        if mode::bucket_rules(info).uses_consensus() {
            return Err(invalid_argument_error(format!(
                "bucket {name:?} is strong, and cannot be swapped: nodes switch one after the other, so a \
                 lock could have two holders. Nothing was changed"
            )));
        }
        if source.len() > LOAD_SOURCE_NAME_BYTES_MAX || !(1..=LEASE_MS_MAX).contains(&lease_ms) {
            return Err(invalid_argument_error(format!(
                "source must be at most {LOAD_SOURCE_NAME_BYTES_MAX} bytes, and lease_ms must be 1 to \
                 {LEASE_MS_MAX}"
            )));
        }
        if info.kept().iter().filter(|retained| retained.may_have_late_writes).count()
            >= RETAINED_GENERATIONS_MAX
        {
            return Err(conflict_error(&format!(
                "bucket {name:?} already retains the maximum of {RETAINED_GENERATIONS_MAX} old \
                 versions that may contain late writes; delete them with `quorate bucket free {name}`"
            )));
        }
        let earlier = info.open_load();
        if earlier.is_none() {
            self.check_bucket_limit()?;
        }
        let ticket = self.new_bucket_or_index_id(author);
        let generation = match earlier {
            Some(bulk_load) if bulk_load.source == source => bulk_load.contents.clone(),
            Some(_) | None => {
                generation_name(name, ticket | (entry.id & BucketId::SORTED_BUCKET_FLAG))
            }
        };
        Ok(BulkLoad {
            contents: generation,
            source: source.to_owned(),
            ticket,
            lease_ms,
            renewals: 0,
            confirmed: earlier.is_some_and(|bulk_load| bulk_load.confirmed),
        })
    }

    /// Updates a bucket's hidden generations to match `info`, allocating separate index ids for each.
    pub(super) fn sync_hidden_generation_settings(&mut self, author: MemberId, info: &BucketInfo) {
        let Some(mut entry) = self.entries.remove(&info.name) else {
            return;
        };
        let mut before = std::mem::take(&mut entry.bulk_state.generations);
        let retained = info.kept().iter().map(|retained| &retained.contents);
        for generation in retained.chain(info.open_load().map(|bulk_load| &bulk_load.contents)) {
            let mut ids = before.remove(&parse_generation_id(generation)).unwrap_or_default();
            for index in &info.indexes {
                ids.entry(index.name.clone())
                    .or_insert_with(|| self.new_bucket_or_index_id(author));
            }
            entry.bulk_state.generations.insert(parse_generation_id(generation), ids);
        }
        self.entries.insert(info.name.clone(), entry);
    }

    /// Drops an index from a bucket's hidden generations.
    pub(super) fn drop_hidden_generation_index(&mut self, name: &str, index: &str) {
        let entry = self.entries.get_mut(name).into_iter();
        for ids in entry.flat_map(|entry| entry.bulk_state.generations.values_mut()) {
            ids.remove(index);
        }
    }

    /// True if the bucket's last bulk load change was made in `epoch` and disabled client writes.
    pub fn were_writes_stopped_in_epoch(&self, name: &str, epoch: RingEpoch) -> bool {
        let entry = self.entries.get(name);
        entry.is_some_and(|entry| entry.bulk_state.writes_stopped_in == Some(epoch))
    }

    /// Records that all nodes have adopted `epoch`, in which a bulk load or a rollback disabled writes.
    pub fn confirm_writes_stopped(
        &mut self,
        name: &str,
        epoch: RingEpoch,
    ) -> Result<BucketInfo, ErrorBody> {
        if !self.were_writes_stopped_in_epoch(name, epoch) {
            return Err(conflict_error("the bucket was changed concurrently"));
        }
        let mut info = BucketInfo::clone(&self.entry(name)?.info);
        let bulk_loads = info.loads.get_or_insert_default();
        if let Some(bulk_load) = &mut bulk_loads.open {
            bulk_load.confirmed = true;
        } else if let Some(retained) = bulk_loads.kept.first_mut() {
            retained.may_have_late_writes = false;
        }
        Ok(self.replace_bucket_settings(info))
    }
}

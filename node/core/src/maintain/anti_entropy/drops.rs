//! Deletes the records of dropped buckets page by page, without scanning other buckets.
//!
//! A dropped bucket remains part of its Merkle tree until it is empty. Each deletion updates the hashes
//! like any other write, so the tree does not need to be rebuilt. Replicas delete at different speeds,
//! and therefore suspend comparisons of that tree in the meantime. The stored trees still list the
//! bucket, which lets deletion resume after a restart.

use bytes::Bytes;
use quorate_gossip::Instant;

use super::merkle::forest::Forest;
use crate::{
    effect::{event::Event, outbox::Purpose},
    model::key::successor,
    replica::{Caller, Done, Job},
    runtime::{context::Cx, derived::BACKOFF, governor::Work},
    storage::{Bounds, BucketId, Command, RecordKey, ScanResult, Table, Ticket},
};

/// The task id of the replica jobs that delete records. Merkle tree comparisons use other ids.
pub(crate) const DROP_TASK: u64 = u64::MAX;
const PAGE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
enum Awaited {
    Time(Instant),
    /// `is_final` if an empty page proves that the bucket is empty for good.
    Page {
        ticket: Ticket,
        is_final: bool,
    },
    Deletes {
        open: usize,
        is_refused: bool,
    },
}

/// The deletion of one bucket's records.
#[derive(Debug)]
struct Deletion {
    bucket: BucketId,
    /// The store key at which the next page begins.
    from: Bytes,
    awaits: Awaited,
    page_began: Instant,
    deleted: u64,
}

/// Empties the dropped buckets, one after the other.
#[derive(Debug, Default)]
pub(crate) struct Drops(Option<Deletion>);

impl Drops {
    /// When the next page is due. A new deletion begins at any call of [`on_timeout`](Self::on_timeout).
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        match self.0.as_ref()?.awaits {
            Awaited::Time(due) => Some(due),
            Awaited::Page { .. } | Awaited::Deletes { .. } => None,
        }
    }

    /// Requests the next page from the store, if that is due.
    pub(crate) fn on_timeout(&mut self, cx: &mut Cx<'_>, forest: &Forest) {
        let now = cx.now.mono;
        if self.0.is_none() {
            self.0 = forest.next_dropped_bucket().map(|bucket| Deletion {
                bucket,
                from: Bytes::new(),
                awaits: Awaited::Time(now),
                page_began: now,
                deleted: 0,
            });
        }
        let is_due = self.next_timeout().is_some_and(|due| due <= now);
        let Some(deletion) = self.0.as_mut().filter(|_| is_due) else {
            return;
        };
        let ticket = cx.out.new_ticket();
        // A job from before the drop may still store a record. Later ones are refused.
        let is_final = deletion.from.is_empty() && !cx.replica.has_jobs_in(deletion.bucket);
        deletion.awaits = Awaited::Page { ticket, is_final };
        deletion.page_began = now;
        let bounds = Bounds {
            only: Some(deletion.bucket),
            ..Bounds::new(
                deletion.from.clone(),
                Bytes::new(),
                cx.limits.slice_keys(),
                PAGE_BYTES,
            )
        };
        let table = Table::Objects;
        cx.out.scan(
            Purpose::Trees,
            Command::Scan {
                ticket,
                table,
                bounds,
            },
        );
    }

    /// True if the scan with this ticket reads a dropped bucket.
    pub(crate) fn is_waiting_for(&self, scan: Ticket) -> bool {
        let awaits = self.0.as_ref().map(|deletion| deletion.awaits);
        matches!(awaits, Some(Awaited::Page { ticket, .. }) if ticket == scan)
    }

    /// Deletes the records of a page. After the last page, the scan begins again, until it finds nothing.
    pub(crate) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        forest: &mut Forest,
        page: ScanResult<'_>,
        more: bool,
    ) {
        let Some(deletion) = &mut self.0 else { return };
        let awaited = std::mem::replace(&mut deletion.awaits, Awaited::Time(cx.now.mono + BACKOFF));
        // The store replaces a damaged file by itself.
        let Ok(page) = page else { return };
        let last = page.last().filter(|_| more);
        deletion.from = last.map(|(key, _)| successor(key)).unwrap_or_default();
        let keys: Vec<_> = page
            .iter()
            .filter_map(|(key, _)| RecordKey::parse(key))
            .collect();
        if !keys.is_empty() {
            deletion.awaits = Awaited::Deletes {
                open: keys.len(),
                is_refused: false,
            };
            cx.together(|cx| {
                for key in &keys {
                    cx.submit_for(Caller::Tree(DROP_TASK), key, Job::Remove);
                }
            });
        } else if matches!(awaited, Awaited::Page { is_final: true, .. })
            && !more
            // A scan may see a delete before the trees hear of it.
            && !cx.replica.has_jobs_in(deletion.bucket)
        {
            forest.forget_bucket(deletion.bucket);
            cx.replica
                .forget_unowned_damage(|key| key.bucket != deletion.bucket);
            if deletion.deleted > 0 {
                cx.out.event(Event::DroppedRemoved {
                    records: deletion.deleted,
                });
            }
            self.0 = None;
            self.on_timeout(cx, forest);
        }
    }

    /// Handles the end of one delete. The next pass finds a record whose delete was refused.
    pub(crate) fn on_job_done(&mut self, cx: &mut Cx<'_>, done: &Done) {
        let Some(deletion) = &mut self.0 else { return };
        let Awaited::Deletes { open, is_refused } = &mut deletion.awaits else {
            return;
        };
        if matches!(done, Done::Stored { .. }) {
            deletion.deleted += 1;
        } else {
            *is_refused = true;
        }
        *open -= 1;
        if *open == 0 {
            let now = cx.now.mono;
            let pause = if *is_refused {
                BACKOFF
            } else {
                cx.governor
                    .pause_after_step(Work::Expiry, now.since(deletion.page_began))
            };
            deletion.awaits = Awaited::Time(now + pause);
        }
    }
}

#[cfg(test)]
mod tests;

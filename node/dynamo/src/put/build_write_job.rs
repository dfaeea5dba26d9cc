//! Turns a validated write into the job that creates its version, for single writes and for batches.

use quorate_model::{
    gc_epoch::GcEpoch,
    versions::{
        ClientPutOrDelete, HlcTimestamp, OP_ID_RETENTION_MS, RetryStatus, VersionSet,
        WriteConstraints,
        mode::{ReadBeforeWriteRule, RetryHandling},
    },
};
use quorate_runtime::{context::Cx, replica::ClientWriteJob};
use quorate_wire::{Limit, Mode};

use crate::interface::validate::EventualWrite;

impl EventualWrite {
    /// True if the write gives a counter its value, and waits for all of several sites. It then needs the
    /// same coordinator in every site: two winners would not be kept as siblings, but added up.
    pub(super) fn sets_counter_in_all_sites(&self) -> bool {
        let info = &self.bucket.info;
        info.mode == Mode::Counter
            && self.needs_one_coordinator
            && self.value.is_some()
            && (2..=usize::from(self.sites)).contains(&info.site_count())
    }

    const fn pre_reads_like_get(&self) -> bool {
        matches!(self.effect.coordination_rules().pre_read, ReadBeforeWriteRule::LikeGet { .. })
    }

    /// True if the write must replace what its read has found, even if that is newer than the write: it has
    /// passed a condition on that state, or would leave a fragment of a document.
    const fn acts_on_current_state(&self) -> bool {
        self.precondition.needs_quorum_read() || self.pre_reads_like_get() && self.value.is_none()
    }

    /// True if a read of R replicas sees every attempt of this write that was acknowledged in this site. If a
    /// later write has seen an attempt in another site, it carries that attempt's operation id along.
    fn read_quorum_sees_prior_attempts(&self) -> bool {
        let info = &self.bucket.info;
        !self.sloppy && info.r.saturating_add(self.w) > info.n
    }

    /// Builds the local replica's job for this write. `base` is the result of the preceding read, which met
    /// its quorum or found this write, and `gc_epoch` is the GC epoch when that read began. Fails if the
    /// write needs the cluster time or a timestamp, and none is available.
    pub fn build_client_write_job(
        &self,
        cx: &mut Cx<'_>,
        base: Option<VersionSet>,
        gc_epoch: GcEpoch,
    ) -> Result<ClientWriteJob, Limit> {
        let rules = self.bucket.mode_rules();
        // The node may also have lost the time since the write arrived.
        let needs_time =
            self.timing.needs_cluster_time || self.effect.coordination_rules().needs_cluster_time;
        if self.timing.lacks_cluster_time() || needs_time && cx.cluster_time_ms().is_none() {
            return Err(Limit::ClocksCompared);
        }
        let timestamp = rules.uses_timestamps.then(|| cx.next_timestamp()).transpose()?;
        // Cap the timestamp at the time of the first attempt. Every coordinator of a retried
        // write then picks the same timestamp, so a later write replaces all its duplicates.
        let timestamp = timestamp
            .map(|timestamp| timestamp.min(HlcTimestamp::from_unix_ms(self.timing.issued_ms)));
        // If the cluster's time is unknown, use zero: no value then expires, and no operation id is
        // forgotten.
        let now_ms = cx.cluster_time_ms().unwrap_or(0);
        // A retry without a date is taken to be within the retry window.
        let window_start_ms = now_ms.saturating_sub(OP_ID_RETENTION_MS);
        let sent_ms = self.timing.sent_ms.unwrap_or_else(|| window_start_ms.max(1));
        let rules_of_write = self.effect.coordination_rules();
        let least_ms = if rules_of_write.may_be_backdated && self.timing.retry.may_be_retry() {
            0
        } else if rules_of_write.uses_first_attempt_time {
            sent_ms
        } else {
            sent_ms.max(now_ms)
        };
        // If an overlapping quorum read found no earlier attempt, none was acknowledged in this site, so the
        // write may be ordered after everything that was read.
        let is_as_new = base.as_ref().is_some_and(|base| base.find_applied_op(self.op).is_none())
            && (self.pre_reads_like_get() && self.read_quorum_sees_prior_attempts()
                || self.acts_on_current_state());
        let version = ClientPutOrDelete {
            op: self.op,
            request_hash: self.request_hash,
            context: self.context.clone(),
            value: self.value.clone(),
            content_type: self.content_type.clone(),
            written_at_ms: self.timing.issued_ms.max(least_ms),
            sent_ms: self.timing.retry.may_be_retry().then_some(sent_ms),
            expires_at_ms: self.timing.expires_at_ms,
            timestamp,
            retry: if is_as_new && rules.retries == RetryHandling::Merged {
                self.timing.retry.min(RetryStatus::Possible)
            } else {
                self.timing.retry
            },
            now_ms,
            // With last-write-wins, a stranded attempt loses by its timestamp, and no id is needed.
            watermark_ms: if rules.uses_timestamps {
                now_ms
            } else {
                cx.replica.watermark.for_write_at(now_ms)
            },
        };
        let is_resent = self.timing.retry.is_resent();
        Ok(ClientWriteJob {
            is_known_absent: false,
            allows_overwrite: cx.allows_overwrite_without_read(&self.record_key),
            is_resent,
            // An id that is dated by a slow clock would be forgotten within the retry window.
            remembers_retry: (is_resent || self.timing.is_dated_by_own_clock())
                && self.effect.needs_op_id_for_dedup(),
            write: version,
            effect: self.effect.clone(),
            base,
            gc_epoch,
            cluster_version: cx.cluster.cluster_format_version(),
            checks: WriteConstraints {
                precondition: self.precondition.clone(),
                disk_low: cx.cluster.host_status.disk_low,
                siblings_max: self.bucket.info.siblings_max as usize,
                siblings_bytes_max: cx
                    .limits
                    .total_sibling_bytes_max(self.bucket.info.siblings_max),
            },
        })
    }
}

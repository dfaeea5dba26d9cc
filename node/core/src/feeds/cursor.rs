//! A feed consumer's position in each member's log, and the conditions under which it must resync.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_dynamo::interface::validate::invalid_argument_error;
use quorate_model::{
    cursor::CursorScope,
    quorum::Threshold,
    storage::{KEY_BYTES_MAX, RecordKey, change_log::LogPosition, data_dir_identity::Identity},
};
use quorate_ring::{ConfigVoter, MEMBERS_MAX, MemberId, NodeUuid, Partition, Phase, RingEpoch};
use quorate_runtime::{
    cluster::{Cluster, buckets::Bucket},
    message::change_feed::WatchScope,
};
use quorate_wire::{ErrorBody, ErrorCode, FeedPart, FeedRequest, decode_body};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

#[cfg(test)]
mod tests;

/// A cursor holds the digests of this many recent changes. So even a consumer that sends no digests receives
/// an isolated write only once, rather than once per replica.
const RECENT_DIGESTS_MAX: usize = 4;

/// The progress of a feed consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FeedStage {
    Snapshot,
    Behind,
    /// The consumer was up to date after the last page.
    Current,
}

/// A consumer's position in one log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LogCursor {
    pub(super) node: MemberId,
    /// The [hash](data_directory_hash) of the data directory to which the position belongs, once that is
    /// known.
    pub(super) directory: Option<u64>,
    /// The last position consumed. `None` until the log's head at the start of the snapshot is known.
    pub(super) after: Option<LogPosition>,
    /// The store key at which the snapshot of this node's records resumes; `None` once it is complete.
    #[serde(rename = "listing")]
    pub(super) snapshot_key: Option<Bytes>,
    /// True if the node's snapshot is complete and its log was read to the head in the cursor's epoch.
    #[serde(rename = "is_drained")]
    pub(super) is_caught_up: bool,
}

/// The complete state of a feed consumer. Positions are per data directory rather than per partition, so the
/// cursor does not grow with the number of partitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FeedCursor {
    pub(super) interest: WatchScope,
    /// The random number that identifies the cluster that issued the cursor.
    incarnation: u64,
    /// The epoch of the last forced ring change at or before the cursor's epoch.
    #[serde(rename = "forced_in")]
    last_forced_epoch: RingEpoch,
    /// The bucket's count of feed restarts when the cursor was created. A mismatch forces a resync.
    #[serde(rename = "starts")]
    feed_starts: u32,
    /// True if joining nodes may have unlogged records, which they received before the feed was enabled.
    has_unlogged_copies: bool,
    /// The site whose logs the cursor follows. `None` for a strong bucket, which uses all of its sites.
    site: Option<String>,
    epoch: RingEpoch,
    /// The number of retired data directories that forces a resync, because a write or delete may be missed.
    #[serde(rename = "retired_max")]
    retired_dirs_max: u64,
    pub(super) stage: FeedStage,
    pub(super) logs: Vec<LogCursor>,
    pub(super) digests: Vec<u64>,
}

/// Returns a compact identifier of a data directory, for use in cursors.
pub(crate) fn data_directory_hash(uuid: NodeUuid) -> u64 {
    xxh3_64(&uuid.get().to_le_bytes())
}

/// Returns the error that makes a consumer discard its cursor and restart the feed.
pub(super) fn resync_required_error(why: &str) -> ErrorBody {
    let message =
        format!("changes may be missing, because {why}. Discard the cursor and restart the feed");
    ErrorBody::new(ErrorCode::Resync, message)
}

impl FeedCursor {
    /// Returns the cursor of a request, or a new one.
    pub(super) fn from_request(
        cluster: &Cluster,
        bucket: &Bucket,
        request: &FeedRequest,
    ) -> Result<Self, ErrorBody> {
        let part = request.part.map(FeedPart::tokens);
        let part = part
            .map(|tokens| {
                tokens.ok_or_else(|| {
                    invalid_argument_error(
                        "the part number must be between 1 and the number of parts",
                    )
                })
            })
            .transpose()?;
        if request.cursor.is_empty() {
            let (first, last) = part.unwrap_or((0, u64::MAX));
            let interest = WatchScope { bucket: bucket.id, first, last, item: None };
            return Ok(Self::new(cluster, bucket, interest, request.from_now));
        }
        let scope = CursorScope::Feed(&request.bucket);
        let cursor = decode_body::<Self>(&scope.decode_cursor(&request.cursor)?).ok();
        let mut cursor =
            cursor.filter(Self::is_well_formed).ok_or_else(|| scope.invalid_cursor_error())?;
        if let Some((first, last)) = part {
            if !cursor.interest.covers_token(first) || !cursor.interest.covers_token(last) {
                return Err(invalid_argument_error(
                    "the cursor belongs to another part of the feed; parts can be split but not \
                     merged",
                ));
            }
            cursor.interest.first = first;
            cursor.interest.last = last;
            let start = RecordKey::token_lower_bound(first).store_key();
            for listing in cursor.logs.iter_mut().filter_map(|log| log.snapshot_key.as_mut()) {
                *listing = start.clone().max(listing.clone());
            }
        }
        Ok(cursor)
    }

    /// Checks the cursor's structure and size. Its checksum does not prevent forgery by a client.
    fn is_well_formed(&self) -> bool {
        let mut nodes = BTreeSet::new();
        let fits = |log: &LogCursor| {
            log.snapshot_key.as_ref().is_none_or(|key| key.len() <= KEY_BYTES_MAX)
        };
        self.interest.first <= self.interest.last
            && self.digests.len() <= RECENT_DIGESTS_MAX
            && self.logs.len() <= MEMBERS_MAX
            && self.logs.iter().all(|log| fits(log) && nodes.insert(log.node))
    }

    /// Creates a cursor that starts at the head of every log, with an initial snapshot unless `from_now`.
    fn new(cluster: &Cluster, bucket: &Bucket, interest: WatchScope, from_now: bool) -> Self {
        let mut cursor = Self {
            interest,
            incarnation: cluster.catalogue.cluster_incarnation(),
            last_forced_epoch: cluster.catalogue.last_forced_ring_change_epoch(),
            feed_starts: bucket.info.feed_starts,
            has_unlogged_copies: bucket.info.feed_starts > 0
                && cluster.config.phase == Phase::Moving,
            site: cluster.site_serving_local_clients(&bucket.info).map(str::to_owned),
            epoch: cluster.config.epoch,
            retired_dirs_max: retired_dirs_resync_threshold(cluster, bucket),
            stage: if from_now { FeedStage::Behind } else { FeedStage::Snapshot },
            logs: Vec::new(),
            digests: Vec::new(),
        };
        cursor.update_followed_logs(cluster);
        for log in &mut cursor.logs {
            log.after = None;
            log.snapshot_key =
                (!from_now).then(|| RecordKey::token_lower_bound(interest.first).store_key());
        }
        cursor
    }

    /// Ends the first round. An unresponsive node's log is read from its start, if it covers all the node's
    /// records. A later snapshot would miss a key that moved to that node and was then deleted and purged.
    pub(super) fn end_first_round(&mut self) {
        let is_covered = self.feed_starts == 0 || self.stage != FeedStage::Snapshot;
        for log in self.logs.iter_mut().filter(|log| log.after.is_none()) {
            log.after = is_covered.then(LogPosition::default);
            log.snapshot_key = None;
        }
    }

    /// Fails if this node was restored from a snapshot after it issued the cursor's position in its log.
    pub(super) fn check_not_rolled_back(&self, identity: &Identity) -> Result<(), ErrorBody> {
        let is_rolled_back = self
            .log_cursor_for_node(identity.node)
            .filter(|log| log.directory == Some(data_directory_hash(identity.uuid)))
            .and_then(|log| log.after)
            .is_some_and(|after| after.is_invalidated_by_restore(identity.total_starts));
        if is_rolled_back {
            return Err(resync_required_error("the cluster was restored from snapshots"));
        }
        Ok(())
    }

    /// Updates the cursor to this node's configuration epoch. Fails if the consumer must resync or retry.
    pub(super) fn update_to_config_epoch(
        &mut self,
        cluster: &Cluster,
        bucket: &Bucket,
    ) -> Result<(), ErrorBody> {
        let config = &cluster.config;
        // Do these two checks first: this node may never reach such a cursor's epoch, so retries are futile.
        if self.incarnation != cluster.catalogue.cluster_incarnation() {
            return Err(resync_required_error("the cursor belongs to another cluster"));
        }
        let last_forced_epoch = cluster.catalogue.last_forced_ring_change_epoch();
        if self.last_forced_epoch < last_forced_epoch && last_forced_epoch <= self.epoch {
            return Err(resync_required_error(
                "a forced ring change removed the nodes that issued the cursor",
            ));
        }
        if config.epoch < self.epoch {
            let message =
                "the cursor is from a newer cluster configuration than this node has; try again";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
        if bucket.id != self.interest.bucket {
            return Err(resync_required_error("the bucket was dropped and recreated, or swapped"));
        }
        if bucket.info.feed_starts != self.feed_starts {
            return Err(resync_required_error(
                "the feed was turned off and on again, or the bucket was rolled back",
            ));
        }
        let site = self.site.as_deref();
        if let Some(site) =
            site.filter(|_| site != cluster.site_serving_local_clients(&bucket.info))
        {
            return Err(resync_required_error(&format!(
                "the cursor belongs to site {site}, but this node does not read the bucket from \
                 that site"
            )));
        }
        let mut followed = (config.history.iter())
            .filter(|(name, _)| site.is_none_or(|site| site == name.as_str()));
        if followed.any(|(_, history)| self.epoch < history.vacated_epoch) {
            return Err(resync_required_error(
                "a placement change removed replicas from the site after the cursor was issued",
            ));
        }
        self.last_forced_epoch = last_forced_epoch;
        // The bucket may have fewer replicas now.
        self.retired_dirs_max =
            self.retired_dirs_max.min(retired_dirs_resync_threshold(cluster, bucket));
        if config.retired_data_dir_count(site) >= self.retired_dirs_max {
            return Err(resync_required_error(
                "too many nodes have left or lost their disks since the cursor was last up to date",
            ));
        }
        // Needed even if the epoch is unchanged: a forged cursor that lacks a log would never catch up.
        self.update_followed_logs(cluster);
        Ok(())
    }

    pub(super) fn log_cursor_for_node(&self, node: MemberId) -> Option<&LogCursor> {
        self.logs.iter().find(|log| log.node == node)
    }

    /// Returns the members whose logs the cursor follows.
    pub(super) fn members_with_followed_logs(
        &self,
        cluster: &Cluster,
    ) -> impl Iterator<Item = ConfigVoter> {
        let is_followed =
            |voter: &ConfigVoter| self.follows_site(cluster, cluster.site_of(voter.node));
        cluster.config.voters.iter().copied().filter(is_followed)
    }

    /// Returns whether the cursor follows the logs of a site. A site without the bucket keeps no log of it.
    fn follows_site(&self, cluster: &Cluster, site: &str) -> bool {
        (self.site.as_ref()).map_or_else(
            || cluster.has_replicas_in_site(self.interest.bucket, site),
            |followed| followed == site,
        )
    }

    /// Updates the followed logs to the members' current data directories. A new log is read from its start.
    fn update_followed_logs(&mut self, cluster: &Cluster) {
        let before = std::mem::take(&mut self.logs);
        let epoch = cluster.config.epoch;
        let is_same_epoch = std::mem::replace(&mut self.epoch, epoch) == epoch;
        let is_covered = !self.has_unlogged_copies || self.stage != FeedStage::Snapshot;
        let voters: Vec<_> = self.members_with_followed_logs(cluster).collect();
        for voter in voters.into_iter().filter(|voter| voter.uuid != NodeUuid::NONE) {
            let named = (voter.uuid != NodeUuid::ANY).then(|| data_directory_hash(voter.uuid));
            let is_same = |log: &&LogCursor| {
                log.node == voter.node && log.directory.zip(named).is_none_or(|(a, b)| a == b)
            };
            let known = before.iter().find(is_same);
            self.logs.push(LogCursor {
                node: voter.node,
                directory: named.or_else(|| known?.directory),
                after: known.map_or_else(|| is_covered.then(LogPosition::default), |log| log.after),
                snapshot_key: known.and_then(|log| log.snapshot_key.clone()),
                is_caught_up: is_same_epoch && known.is_some_and(|log| log.is_caught_up),
            });
        }
    }

    /// Resets the limit on retired data directories, once the consumed logs cover all their changes.
    pub(super) fn reset_retired_directory_limit(&mut self, cluster: &Cluster, bucket: &Bucket) {
        let config = &cluster.config;
        let is_stable = config.phase == Phase::Stable
            && self.logs.len() == self.members_with_followed_logs(cluster).count();
        if is_stable && self.logs.iter().all(|log| log.is_caught_up) {
            self.retired_dirs_max = retired_dirs_resync_threshold(cluster, bucket);
        }
    }

    /// Encodes the cursor for the consumer, including the most recent `digests`.
    pub(super) fn encode(&mut self, bucket: &str, digests: &[u64]) -> Bytes {
        self.digests.extend(digests);
        self.digests.drain(..self.digests.len().saturating_sub(RECENT_DIGESTS_MAX));
        let position = rmp_serde::to_vec(self).expect("writing to memory cannot fail");
        CursorScope::Feed(bucket).encode_cursor(&position)
    }
}

/// Returns the retired directory count that forces a resync. A majority read's result is on at least half of
/// the owners, so losing that many unread logs could hide it.
fn retired_dirs_resync_threshold(cluster: &Cluster, bucket: &Bucket) -> u64 {
    let half = cluster.partition_quorum(&bucket.info, Partition(0), Threshold::Half);
    cluster.config.retired_data_dir_count(cluster.site_serving_local_clients(&bucket.info))
        + half.votes_needed() as u64
}

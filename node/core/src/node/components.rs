//! The components of a node: one state machine for each protocol.
//!
//! No component holds a reference to another. If several must react to one input, the other modules of `node`
//! call them in order, passing one component to another where needed.

use std::time::Duration;

use quorate_dynamo::{
    anti_entropy::{AntiEntropy, site_lag::SiteLags},
    hinted_handoff::HintedHandoff,
    put::forward::ForwardDedup,
    retry_watermark::WatermarkTracker,
};
use quorate_gossip::Instant;
use quorate_runtime::{
    cluster::{Cluster, node_options::Options},
    derived_tables::{DerivedTable, DerivedTables, MaintenanceSchedule},
    operation_table::Operations,
};

use crate::{
    agreement::{ConfigAgreement, bulk_load_leases::BulkLoadLeases, epoch_fencing::EpochFencing},
    expiry::ExpiryScheduler,
    feeds::{log::FeedLogs, watchers::Watchers},
    gc::TombstoneGcInitiator,
    page_server::RangeReadServer,
    queries::indexes::IndexBuildState,
    recovery::state::Recovery,
    ring_changes::{
        planner::Planner,
        rebalance::Rebalancer,
        reports::{ProgressReports, polling::ProgressPoller},
        staging::RingChangeStaging,
    },
};

/// The time between two sweeps for expired entries.
pub(super) const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(2);

/// The state machines of a node. Their common state is in `SharedState`.
#[derive(Debug)]
pub(crate) struct Components {
    /// The requests that this node coordinates, and its background operations that wait for peers.
    pub(crate) operations: Operations,
    /// Serves ranges of this node's store, page by page.
    pub(crate) range_server: RangeReadServer,
    pub(crate) indexes: IndexBuildState,
    /// When each derived table next runs its background work.
    pub(crate) derived_schedule: MaintenanceSchedule,
    #[cfg(test)]
    pub(crate) test_table: Option<Box<dyn DerivedTable>>,
    /// The change logs that feeds read.
    pub(crate) feed_logs: FeedLogs,
    /// Subscriptions to the next change of a record on this node.
    pub(crate) watchers: Watchers,
    /// Recognises duplicates of forwarded writes.
    pub(crate) forward_dedup: ForwardDedup,
    pub(crate) hints: HintedHandoff,
    pub(crate) anti_entropy: AntiEntropy,
    pub(crate) watermark: WatermarkTracker,
    /// The replication lag to each other site.
    pub(crate) site_lags: SiteLags,
    /// Removes expired values, and finds the candidates for tombstone GC.
    pub(crate) expiry: ExpiryScheduler,
    pub(crate) gc: TombstoneGcInitiator,
    /// Detects and repairs the loss of this node's copies.
    pub(crate) recovery: Recovery,
    /// Chooses and stores the next cluster configuration.
    pub(crate) agreement: ConfigAgreement,
    pub(crate) staging: RingChangeStaging,
    pub(crate) planner: Planner,
    pub(crate) leases: BulkLoadLeases,
    pub(crate) fencing: EpochFencing,
    /// The progress that the other members have reported.
    pub(crate) reports: ProgressReports,
    pub(crate) polling: ProgressPoller,
    /// Moves data to its new owners.
    pub(crate) rebalance: Rebalancer,
    /// A scrub runs before each compaction. This is the number of the scrub request that the latest
    /// compaction waits for; zero if there is none.
    pub(crate) compaction_requested: u64,
    /// When the node next drops expired entries from its tables.
    pub(crate) next_upkeep: Instant,
    /// True once the store has failed.
    pub(crate) store_failed: bool,
}

impl Components {
    pub(super) fn new(options: Options, cluster: &Cluster) -> Self {
        let now = cluster.now.mono;
        let identity = options.identity;
        let stored = options.stored_ring;
        let rebalance = Rebalancer::new(&stored, cluster, &identity);
        Self {
            operations: Operations::default(),
            range_server: RangeReadServer::default(),
            indexes: IndexBuildState::new(stored.built_indexes.as_ref()),
            derived_schedule: MaintenanceSchedule::default(),
            #[cfg(test)]
            test_table: None,
            feed_logs: FeedLogs::new(
                cluster,
                identity.total_starts,
                stored.feed_trim_positions.as_ref(),
            ),
            watchers: Watchers::default(),
            forward_dedup: ForwardDedup::default(),
            hints: HintedHandoff::new(now),
            anti_entropy: AntiEntropy::new(cluster, stored.scrub_progress.as_ref()),
            watermark: WatermarkTracker::new(now),
            site_lags: SiteLags::new(stored.site_sync_times.as_ref(), now),
            expiry: ExpiryScheduler::new(stored.due_work_state.as_ref(), now),
            gc: TombstoneGcInitiator::new(now),
            recovery: Recovery::new(identity, now),
            agreement: ConfigAgreement::new(&stored, cluster),
            staging: RingChangeStaging::new(stored.staged, cluster.config.epoch),
            planner: Planner::default(),
            leases: BulkLoadLeases::default(),
            fencing: EpochFencing::default(),
            reports: ProgressReports::new(cluster, rebalance.holds_only_owned_records()),
            polling: ProgressPoller::default(),
            rebalance,
            compaction_requested: 0,
            next_upkeep: now + HOUSEKEEPING_INTERVAL,
            store_failed: false,
        }
    }

    /// Returns the tables derived from the records, such as Merkle trees, indexes and feed logs.
    pub(crate) fn derived_tables(&mut self) -> DerivedTables<'_> {
        let tables: [&mut dyn DerivedTable; _] = [
            &mut self.anti_entropy.forest,
            &mut self.anti_entropy.sections,
            &mut self.indexes,
            &mut self.feed_logs,
            &mut self.expiry,
        ];
        #[cfg(not(test))]
        let tables = tables.into();
        #[cfg(test)]
        let tables = {
            let test_table = self.test_table.as_deref_mut().map(|table| table as _);
            tables.into_iter().chain(test_table).collect()
        };
        DerivedTables { tables, schedule: &mut self.derived_schedule }
    }
}

//! Cancels a bulk load whose owner no longer renews its lease.
//!
//! Each node measures the time since it last saw a renewal, so no clocks are compared. Cancelling too early
//! is safe: the bulk load's final swap is then rejected.

use std::{collections::BTreeMap, time::Duration};

use quorate_gossip::Instant;
use quorate_ring::RingEpoch;
use quorate_runtime::context::Cx;
use quorate_wire::bulk_load::BulkLoadChange;

use super::{
    ConfigAgreement, LiveVoterCount,
    bucket_changes::config_with_catalogue,
    config_change::{catalogue_to_edit, next_epoch},
};

/// The leases of the bulk loads in progress.
#[derive(Debug, Default)]
pub(crate) struct BulkLoadLeases {
    epoch: RingEpoch,
    /// The end of each lease, by bucket, ticket and number of renewals.
    expiries: BTreeMap<(String, u64, u64), Instant>,
}

impl BulkLoadLeases {
    /// Proposes to cancel a bulk load whose lease has expired. Only the first live voter does so.
    pub(crate) fn cancel_expired_bulk_load(
        &mut self,
        cx: &mut Cx<'_>,
        agreement: &mut ConfigAgreement,
        voters_up: impl Fn(&Cx<'_>) -> LiveVoterCount,
    ) {
        let Some((name, ticket)) = self.find_expired_lease(cx) else {
            return;
        };
        let cluster = cx.cluster;
        let mut voters = cluster.config.voters.iter().map(|voter| voter.node);
        if voters.find(|node| cluster.is_up(*node)) != Some(cluster.me)
            || agreement.is_proposing()
            || !voters_up(cx).is_majority()
        {
            return;
        }
        let epoch = next_epoch(cx);
        let mut next = catalogue_to_edit(cx);
        if next
            .apply_bulk_load_change(cluster.me, &name, &BulkLoadChange::Cancel(ticket), epoch)
            .is_ok()
        {
            let note = format!("bucket {name}: an abandoned load is cancelled");
            let config = config_with_catalogue(cx, &next, note);
            agreement.propose(cx, &config, None);
        }
    }

    /// Returns the bucket and the ticket of a bulk load whose lease has expired.
    fn find_expired_lease(&mut self, cx: &Cx<'_>) -> Option<(String, u64)> {
        let config = &cx.cluster.config;
        if std::mem::replace(&mut self.epoch, config.epoch) != config.epoch {
            let before = std::mem::take(&mut self.expiries);
            for (name, bulk_load) in cx.cluster.catalogue.open_bulk_loads() {
                let lease = (name.clone(), bulk_load.ticket, bulk_load.renewals);
                let new_end = cx.now.mono + Duration::from_millis(bulk_load.lease_ms.into());
                let end = before.get(&lease).copied().unwrap_or(new_end);
                self.expiries.insert(lease, end);
            }
        }
        let ((name, ticket, _), _) = self.expiries.iter().find(|(_, end)| **end <= cx.now.mono)?;
        Some((name.clone(), *ticket))
    }
}

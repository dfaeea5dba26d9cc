//! Persists the time at which this node last agreed with its peers in each remote site.
//!
//! That time bounds how much data would be lost with a site. Comparisons track it only in memory, so a
//! node that restarted during a network partition would otherwise be unable to report it. The stored
//! time may be out of date, which can only overestimate the replication lag.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{
    Write, cluster_state::META_SITE_SYNC_TIMES_KEY, metadata_framing::MetadataFormat,
};
use quorate_runtime::{context::Cx, effect::outbox::AfterPersistAction};
use quorate_wire::SiteLag;

use super::AntiEntropy;

const STORAGE_FORMAT: MetadataFormat = MetadataFormat { magic: *b"QAGR", version: 1 };
/// The pause between two writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// For each remote site, the Unix time in milliseconds before which all writes have reached both sites.
#[derive(Debug)]
pub struct SiteLags {
    in_sync_at_ms: BTreeMap<String, u64>,
    next_save_at: Instant,
}

impl SiteLags {
    /// `stored` is the value on disk, if there is one. If it is corrupt, the lags are unknown.
    pub fn new(stored: Option<&Bytes>, now: Instant) -> Self {
        let parse = |value: &Bytes| rmp_serde::from_slice(STORAGE_FORMAT.decode(value).ok()?).ok();
        Self { in_sync_at_ms: stored.and_then(parse).unwrap_or_default(), next_save_at: now }
    }

    /// Returns each site's lag from this process's comparisons, or else the stored one. `now_ms` is the
    /// cluster's time.
    pub fn measured_or_stored_lags(
        &self,
        mut lags: Vec<SiteLag>,
        now_ms: Option<u64>,
    ) -> Vec<SiteLag> {
        for lag in &mut lags {
            let stored =
                || Some(now_ms?.saturating_sub(*self.in_sync_at_ms.get(&lag.site)?) / 1_000);
            lag.agreed_seconds_ago = lag.agreed_seconds_ago.or_else(stored);
        }
        lags
    }

    /// Stores the lags from time to time. It needs no timer: the comparisons wake the node often enough.
    #[expect(clippy::missing_panics_doc, reason = "encoding into memory cannot fail")]
    pub fn persist_if_due(&mut self, cx: &mut Cx<'_>, anti_entropy: &AntiEntropy) {
        if cx.now.mono < self.next_save_at {
            return;
        }
        self.next_save_at = cx.now.mono + SAVE_INTERVAL;
        let Some(now_ms) = cx.cluster_time_ms() else {
            return;
        };
        let mut in_sync_at_ms = BTreeMap::new();
        for lag in anti_entropy.site_lags(cx.cluster) {
            let measured =
                lag.agreed_seconds_ago.map(|age| now_ms.saturating_sub((age + 1) * 1_000));
            let at_ms = measured.max(self.in_sync_at_ms.get(&lag.site).copied());
            in_sync_at_ms.extend(at_ms.map(|at_ms| (lag.site, at_ms)));
        }
        if in_sync_at_ms.is_empty() || in_sync_at_ms == self.in_sync_at_ms {
            return;
        }
        self.in_sync_at_ms = in_sync_at_ms;
        let bytes =
            rmp_serde::to_vec(&self.in_sync_at_ms).expect("names and numbers can be encoded");
        let value = STORAGE_FORMAT.encode(|out| out.extend(bytes));
        cx.out.persist_node_state(
            vec![Write::put_meta(META_SITE_SYNC_TIMES_KEY, value)],
            AfterPersistAction::Nothing,
        );
    }
}

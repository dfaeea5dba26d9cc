//! Pauses anti-entropy while a rebuild of this node is making progress, because both would transfer the
//! same records.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_runtime::context::Cx;

/// Comparisons resume if a rebuild stores no page for this long, because it may be waiting for a dead node.
const REBUILD_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// When a transfer last stored a page.
#[derive(Debug, Default)]
pub struct RebuildMonitor(Option<Instant>);

impl RebuildMonitor {
    pub const fn on_page_stored(&mut self, now: Instant) {
        self.0 = Some(now);
    }

    pub(super) fn is_rebuild_progressing(&self, cx: &Cx<'_>) -> bool {
        !cx.copies().is_directory_current()
            && self.0.is_some_and(|last| cx.now.mono < last + REBUILD_STALL_TIMEOUT)
    }
}

//! `/metrics`, which anybody may request, although rendering it takes milliseconds. Only those who may read
//! all buckets see their names.
//!
//! Requests that wait at the same time share one rendering. It begins after they have arrived, so the values
//! are never stale. It runs outside the threads that serve requests, and is followed by a pause.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::State,
    http::{HeaderMap, header},
    response::IntoResponse,
};
use quorate_runtime::cluster::authorization::AccessRight;
use tokio::{sync::Mutex, task::spawn_blocking, time::Instant};

use super::{error::HttpError, shared_state::HttpFrontend};
use crate::{
    access::plaintext_policy::TransportSecurity,
    observe::metrics::text_format::MetricsTexts,
    os::{pacer::Pacer, process_stats::thread_cpu_time},
};

pub(super) const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Rendering may use one part in this many of a CPU.
const PAUSE_PER_CPU_TIME: u32 = 10;
/// The shortest pause bounds the number of texts that clients can leave unread. The longest one keeps a
/// scrape within its timeout.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Occasional scrapes do not wait, until their pauses add up to this time.
const PAUSE_BURST: Duration = Duration::from_millis(250);

/// Renders the metrics for any number of clients at a bounded cost.
#[derive(Clone)]
pub(super) struct SharedRendering(Arc<Mutex<LastRendering>>);

struct LastRendering {
    began: Option<Instant>,
    text: MetricsTexts,
    pacer: Pacer,
}

impl SharedRendering {
    pub(super) fn new() -> Self {
        let last = LastRendering {
            began: None,
            text: MetricsTexts::default(),
            pacer: Pacer::new(PAUSE_BURST),
        };
        Self(Arc::new(Mutex::new(last)))
    }

    /// Returns the result of a call of `render` that began after this call. `None` if the node stops.
    async fn fresh_text(
        &self,
        render: impl FnOnce() -> String + Send + 'static,
    ) -> Option<MetricsTexts> {
        let arrived = Instant::now();
        let mut last = self.0.clone().lock_owned().await;
        if last.began > Some(arrived) {
            return Some(last.text.clone());
        }
        last.pacer.wait().await;
        // The thread owns the lock, so a client that disconnects cannot start a second rendering.
        let rendering = spawn_blocking(move || {
            let (began, cpu_before) = (Instant::now(), thread_cpu_time());
            last.text = MetricsTexts::split(&render());
            last.began = Some(began);
            let pause = thread_cpu_time().saturating_sub(cpu_before) * PAUSE_PER_CPU_TIME;
            last.pacer.add_delay(began, pause.clamp(PAUSE_MIN, PAUSE_MAX));
            last.text.clone()
        });
        rendering.await.ok()
    }
}

/// A token that is not accepted gets the public text and no error, so that alerts outlive a scraper's token.
pub(super) async fn get_metrics(
    State((web, rendering)): State<(Arc<HttpFrontend>, SharedRendering)>,
    Extension(transport): Extension<TransportSecurity>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, HttpError> {
    let process = web.host.process.clone();
    let texts = rendering.fresh_text(move || process.metrics_text()).await;
    let texts = texts.ok_or_else(HttpError::node_stopping)?;
    let may_read_all = transport != TransportSecurity::UntrustedPlaintext
        && web.authenticate(&headers).is_ok_and(|user| {
            web.require_permission(&user.principal, AccessRight::READ_ALL).is_ok()
        });
    let text = if may_read_all { texts.by_bucket } else { texts.public };
    Ok(([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn waiting_scrapes_share_one_rendering_and_later_ones_get_their_own() {
        static RENDERINGS: AtomicU32 = AtomicU32::new(0);
        let render = || RENDERINGS.fetch_add(1, Ordering::Relaxed).to_string();
        let shared = SharedRendering::new();
        // Holding the lock makes all scrapes arrive before the first one renders.
        let lock = shared.0.lock().await;
        let scrapes = join_all((0..20).map(|_| shared.fresh_text(render)));
        let (texts, ()) = tokio::join!(biased; scrapes, async { drop(lock) });
        let texts: Vec<_> = texts.into_iter().map(|text| text.unwrap().public).collect();
        assert_eq!(texts, ["0"; 20]);
        assert_eq!(shared.fresh_text(render).await.unwrap().public, "1");
    }
}

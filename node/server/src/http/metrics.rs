//! `/metrics`, which anybody may request, although rendering it takes milliseconds.
//!
//! Requests that wait at the same time share one rendering. It begins after they have arrived, so the values
//! are never stale. It runs outside the threads that serve requests, and is followed by a pause.

use std::{sync::Arc, time::Duration};

use axum::{extract::State, http::header, response::IntoResponse};
use bytes::Bytes;
use tokio::{sync::Mutex, task::spawn_blocking, time::Instant};

use super::error::HttpError;
use crate::{
    host::Host,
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
    text: Bytes,
    pacer: Pacer,
}

impl SharedRendering {
    pub(super) fn new() -> Self {
        let last =
            LastRendering { began: None, text: Bytes::new(), pacer: Pacer::new(PAUSE_BURST) };
        Self(Arc::new(Mutex::new(last)))
    }

    /// Returns the result of a call of `render` that began after this call. `None` if the node stops.
    async fn fresh_text(&self, render: impl FnOnce() -> String + Send + 'static) -> Option<Bytes> {
        let arrived = Instant::now();
        let mut last = self.0.clone().lock_owned().await;
        if last.began > Some(arrived) {
            return Some(last.text.clone());
        }
        last.pacer.wait().await;
        // The thread owns the lock, so a client that disconnects cannot start a second rendering.
        let rendering = spawn_blocking(move || {
            let (began, cpu_before) = (Instant::now(), thread_cpu_time());
            last.text = render().into_bytes().into_boxed_slice().into();
            last.began = Some(began);
            let pause = thread_cpu_time().saturating_sub(cpu_before) * PAUSE_PER_CPU_TIME;
            last.pacer.add_delay(began, pause.clamp(PAUSE_MIN, PAUSE_MAX));
            last.text.clone()
        });
        rendering.await.ok()
    }
}

pub(super) async fn get_metrics(
    State((host, rendering)): State<(Arc<Host>, SharedRendering)>,
) -> Result<impl IntoResponse, HttpError> {
    let text = rendering.fresh_text(move || host.metrics_text()).await;
    Ok(([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text.ok_or_else(HttpError::node_stopping)?))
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
        assert_eq!(texts, vec![Some(Bytes::from("0")); 20]);
        assert_eq!(shared.fresh_text(render).await.unwrap(), "1");
    }
}

//! Timers that avoid a spurious wake-up when their deadline is postponed.
//!
//! Tokio postpones a timer lazily: it wakes at the old deadline, and only then reschedules the timer. That
//! suits a busy node, but an idle node would wake for the obsolete timeout of every acknowledged message.

use std::{
    io,
    net::UdpSocket,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::time::{Sleep, sleep_until};

/// Postponements up to this long stay lazy, because a busy connection makes one with every packet.
const POSTPONE_WITHOUT_REARM_MAX: Duration = Duration::from_millis(50);

/// Gives a timer another deadline. The caller must poll it again afterwards.
pub(crate) fn reschedule(mut sleep: Pin<&mut Sleep>, deadline: tokio::time::Instant) {
    if deadline.saturating_duration_since(sleep.deadline()) > POSTPONE_WITHOUT_REARM_MAX {
        sleep.set(sleep_until(deadline));
    } else {
        Sleep::reset(sleep, deadline);
    }
}

/// Runs QUIC on Tokio, with timers that use [`reschedule`].
#[derive(Debug)]
pub(crate) struct QuicRuntime;

impl Runtime for QuicRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(QuicTimer(Box::pin(sleep_until(deadline.into()))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }
}

/// The timer of one connection. Quinn polls it after each reset.
#[derive(Debug)]
struct QuicTimer(Pin<Box<Sleep>>);

impl AsyncTimer for QuicTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        reschedule(self.0.as_mut(), deadline.into());
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), context)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, task::Waker};

    use super::*;

    #[tokio::test]
    async fn reset_timer_fires_only_at_latest_deadline() {
        let start = Instant::now();
        let mut timer = QuicRuntime.new_timer(start);
        for delay in [POSTPONE_WITHOUT_REARM_MAX / 2, POSTPONE_WITHOUT_REARM_MAX * 2] {
            timer.as_mut().reset(start + delay);
            poll_fn(|context| timer.as_mut().poll(context)).await;
        }
        timer.as_mut().reset(start + Duration::from_hours(24));
        let mut context = Context::from_waker(Waker::noop());
        assert!(timer.as_mut().poll(&mut context).is_pending());
        timer.as_mut().reset(start);
        poll_fn(|context| timer.as_mut().poll(context)).await;
    }
}

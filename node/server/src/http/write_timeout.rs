//! A stream whose writes fail if the other side accepts no data for too long.

use std::{
    future::Future as _,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::access::{BusyConnectionGuard, ConnectionHandle};

/// A stream with a timeout for writes.
pub(super) struct WriteTimeoutStream<S> {
    stream: S,
    max_wait: Duration,
    timer: Pin<Box<Sleep>>,
    handle: Arc<ConnectionHandle>,
    /// Set while the client accepts no data: marks the connection as busy, and watches for the user's token
    /// to become invalid, so that a slow reader cannot keep receiving after that.
    stalled: Option<(BusyConnectionGuard, Pin<Box<WaitForCancellationFutureOwned>>)>,
}

impl<S> WriteTimeoutStream<S> {
    pub(super) fn new(stream: S, max_wait: Duration, handle: Arc<ConnectionHandle>) -> Self {
        Self { stream, max_wait, timer: Box::pin(sleep(max_wait)), handle, stalled: None }
    }

    fn enforce_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.stalled = None;
            return poll;
        }
        if self.stalled.is_none() {
            let ended = Box::pin(self.handle.revoked_or_expired_signal().cancelled_owned());
            self.stalled = Some((self.handle.mark_busy(), ended));
            self.timer.as_mut().reset(Instant::now() + self.max_wait);
        }
        if let Some((_, ended)) = &mut self.stalled
            && ended.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
        match self.timer.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.enforce_timeout(context, poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.enforce_timeout(context, poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(context);
        self.enforce_timeout(context, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::{ConnectionRegistry, PortKind};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn write_times_out_only_while_client_does_not_read() {
        let (near, mut far) = tokio::io::duplex(4);
        let mut near = WriteTimeoutStream::new(
            near,
            Duration::from_millis(1),
            ConnectionRegistry::with_open_file_limit(1_024).admit_from_loopback(PortKind::Http),
        );
        let error = near.write_all(b"too much for it").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let mut four = [0; 4];
        far.read_exact(&mut four).await.unwrap();
        near.write_all(b"fits").await.unwrap();
    }
}

//! The log lines that wait for the thread that writes them.
//!
//! Ordinary lines are dropped if the queue is full or the output fails. Audit entries are never dropped: the
//! queue always takes them, and the thread retries until they are written. Their callers bound their number.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
        mpsc::{Receiver, Sender, SyncSender, channel, sync_channel},
    },
    thread,
    time::Duration,
};

/// The size at which the waiting lines of one kind count as full.
const BACKLOG_BYTES_MAX: usize = 4 << 20;
/// How long a flush waits for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed attempt to write an audit entry.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The number of lines dropped since the last one that was written.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Counts lines that were not logged. The writer reports their number.
pub(crate) fn count_dropped_lines(lines: u64) {
    DROPPED_LINES.fetch_add(lines, Ordering::Relaxed);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineKind {
    Ordinary,
    AuditEntry,
}

enum LogItem {
    Line(LineKind, Vec<u8>),
    /// Asks the logging thread to reply once it has written all earlier lines.
    Flush(SyncSender<()>),
}

/// The bytes that wait to be written, by [`LineKind`].
type Backlog = Arc<[AtomicUsize; 2]>;

/// The sending end of the queue.
pub(super) struct LogQueue {
    items: Sender<LogItem>,
    backlog: Backlog,
}

/// The receiving end of the queue.
pub(super) struct LogWriter {
    items: Receiver<LogItem>,
    backlog: Backlog,
}

impl LogQueue {
    pub(super) fn with_writer() -> (Self, LogWriter) {
        let (sender, receiver) = channel();
        let backlog = Backlog::default();
        (Self { items: sender, backlog: backlog.clone() }, LogWriter { items: receiver, backlog })
    }

    pub(super) fn is_full(&self, kind: LineKind) -> bool {
        self.backlog[kind as usize].load(Ordering::Relaxed) >= BACKLOG_BYTES_MAX
    }

    pub(super) fn push(&self, kind: LineKind, line: &[u8]) {
        if kind == LineKind::Ordinary && self.is_full(kind) {
            return count_dropped_lines(1);
        }
        self.backlog[kind as usize].fetch_add(line.len(), Ordering::Relaxed);
        // The writer runs for as long as the queue exists.
        let _ = self.items.send(LogItem::Line(kind, line.to_vec()));
    }

    /// Waits until all lines so far have been written, but no longer than `FLUSH_TIMEOUT`.
    pub(super) fn flush(&self) {
        let (done, written) = sync_channel(1);
        let _ = self.items.send(LogItem::Flush(done));
        let _ = written.recv_timeout(FLUSH_TIMEOUT);
    }
}

impl LogWriter {
    /// Writes the lines to `out`, until the queue is dropped.
    pub(super) fn run(self, out: &mut impl io::Write) {
        // True if a failure has left part of a line in the output.
        let mut is_within_line = false;
        for item in self.items {
            let (kind, mut line) = match item {
                LogItem::Line(kind, line) => (kind, line),
                LogItem::Flush(done) => {
                    // The receiver is gone if the caller of `flush` has timed out.
                    let _ = done.try_send(());
                    continue;
                }
            };
            let queued_bytes = line.len();
            if is_within_line {
                line.insert(0, b'\n');
            }
            let mut rest = &line[..];
            while !rest.is_empty() {
                match out.write(rest) {
                    Ok(written @ 1..) => {
                        is_within_line = rest[written - 1] != b'\n';
                        rest = &rest[written..];
                    }
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    _ if kind == LineKind::AuditEntry => thread::sleep(RETRY_INTERVAL),
                    _ => break,
                }
            }
            self.backlog[kind as usize].fetch_sub(queued_bytes, Ordering::Relaxed);
            if !rest.is_empty() {
                count_dropped_lines(1);
            } else if let lines @ 1.. = DROPPED_LINES.swap(0, Ordering::Relaxed) {
                tracing::warn!(
                    lines,
                    "log lines were dropped: they were repetitive or could not be written"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        LineKind::{AuditEntry, Ordinary},
        *,
    };

    /// Takes up to `limits[i]` bytes in call `i`, and fails if that is zero. Later calls take everything.
    struct FailingWriter {
        limits: std::vec::IntoIter<usize>,
        written: Vec<u8>,
    }

    impl io::Write for FailingWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            match self.limits.next().unwrap_or(usize::MAX) {
                0 => Err(io::ErrorKind::StorageFull.into()),
                limit => self.written.write(&bytes[..limit.min(bytes.len())]),
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn write_errors_cost_ordinary_lines_but_no_audit_entry() {
        let (queue, writer) = LogQueue::with_writer();
        queue.push(Ordinary, b"lost\n");
        queue.push(Ordinary, b"cut short\n");
        queue.push(AuditEntry, b"change\n");
        queue.push(Ordinary, b"last\n");
        drop(queue);
        let mut out = FailingWriter { limits: vec![0, 3, 0, 3, 0].into_iter(), written: vec![] };
        writer.run(&mut out);
        assert_eq!(out.written, b"cut\nchange\nlast\n");
    }

    #[test]
    fn full_queue_drops_ordinary_lines_but_no_audit_entry() {
        let (queue, writer) = LogQueue::with_writer();
        let backlog = queue.backlog.clone();
        for kind in [Ordinary, AuditEntry] {
            assert!(!queue.is_full(kind));
            queue.push(kind, &vec![b'\n'; BACKLOG_BYTES_MAX]);
            assert!(queue.is_full(kind));
            queue.push(kind, format!("{kind:?}\n").as_bytes());
        }
        drop(queue);
        let mut out = Vec::new();
        writer.run(&mut out);
        assert_eq!(&out[2 * BACKLOG_BYTES_MAX..], b"AuditEntry\n");
        assert!(backlog.iter().all(|bytes| bytes.load(Ordering::Relaxed) == 0));
    }
}

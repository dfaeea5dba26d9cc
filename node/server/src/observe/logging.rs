//! Writes log lines to standard error, as text or as JSON.
//!
//! `QUORATE_LOG` selects which lines are written (for example `quorate_server=debug`), and
//! `QUORATE_LOG_FORMAT` is `text` or `json`.
//!
//! Logging never fails and never blocks, because a separate thread writes the lines. A full disk, a
//! closed terminal or a stopped reader costs log lines, and nothing else. Warnings and errors that
//! repeat are limited, so that the log itself does not fill the disk.
//!
//! `tracing-appender` is unsuitable: its flush prints to standard output when its queue is full, which blocks
//! the exit of a node whose standard output and error are the same stalled pipe.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    collections::HashMap,
    env,
    io::{self, IsTerminal as _},
    panic, process,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use tracing::{Event, Level, Subscriber, callsite::Identifier};
use tracing_subscriber::{Layer, filter::Targets, fmt, layer::Context, prelude::*};

use super::audit;

/// The target of the last lines before an abort.
const PANIC_LOG_TARGET: &str = "quorate_panic";
const FILTER_ENV_VAR: &str = "QUORATE_LOG";
const FORMAT_ENV_VAR: &str = "QUORATE_LOG_FORMAT";
/// The maximum number of lines that wait to be written. Further lines are dropped and counted.
const QUEUED_LINES_MAX: usize = 4_096;
/// How long a flush waits for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How many warnings or errors one logging statement may write in each rate-limit period.
const LINES_PER_CALLSITE_MAX: u64 = 100;
const RATE_LIMIT_PERIOD: Duration = Duration::from_mins(1);

/// The number of lines dropped since the last one that was written.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);
static WRITER: OnceLock<SyncSender<LogItem>> = OnceLock::new();

enum LogItem {
    Line(Vec<u8>),
    /// Asks the logging thread to reply once it has written all earlier lines.
    Flush(SyncSender<()>),
}

/// Passes each log line to the thread that writes to standard error.
struct LogQueue;

impl io::Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let sent = WRITER
            .get()
            .is_some_and(|writer| writer.try_send(LogItem::Line(line.to_vec())).is_ok());
        DROPPED_LINES.fetch_add(u64::from(!sent), Ordering::Relaxed);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Rate-limits warnings and errors. The storage engine, for example, logs every read of a corrupt block.
#[derive(Default)]
struct RateLimiter(Mutex<HashMap<Identifier, RateWindow>>);

struct RateWindow {
    began: Instant,
    lines: u64,
}

impl RateWindow {
    /// Counts a log line. Returns true if the line is within this period's limit.
    fn admit_log_line(&mut self, now: Instant) -> bool {
        if self.began + RATE_LIMIT_PERIOD <= now {
            DROPPED_LINES
                .fetch_add(self.lines.saturating_sub(LINES_PER_CALLSITE_MAX), Ordering::Relaxed);
            self.began = now;
            self.lines = 0;
        }
        self.lines += 1;
        self.lines <= LINES_PER_CALLSITE_MAX
    }
}

impl<S: Subscriber> Layer<S> for RateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        // The audit log has a limit for each user instead.
        if event.metadata().target() == audit::LOG_TARGET
            || !matches!(*event.metadata().level(), Level::WARN | Level::ERROR)
        {
            return true;
        }
        let now = Instant::now();
        let mut periods = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let period = periods.entry(event.metadata().callsite());
        period.or_insert(RateWindow { began: now, lines: 0 }).admit_log_line(now)
    }
}

/// Starts logging. Later calls in the same process change nothing. `default_filter` is the filter if the
/// environment does not set one.
pub fn init(default_filter: &str) {
    let (writer, entries) = sync_channel(QUEUED_LINES_MAX);
    let started = thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || run_log_writer(&entries, &mut io::stderr()));
    if started.is_err() || WRITER.set(writer).is_err() {
        return;
    }
    let chosen = env::var(FILTER_ENV_VAR).ok().and_then(|text| text.parse::<Targets>().ok());
    let mut filter = chosen.or_else(|| default_filter.parse().ok()).unwrap_or_default();
    // Only a filter that names the audit log can switch it off.
    if filter.iter().all(|(target, _)| target != audit::LOG_TARGET) {
        filter = filter.with_target(audit::LOG_TARGET, Level::INFO);
    }
    let registry = tracing_subscriber::registry()
        .with(RateLimiter::default())
        .with(filter.with_target(PANIC_LOG_TARGET, Level::ERROR));
    let lines = fmt::layer()
        // Do not report logging errors: the subscriber would use a macro that panics if standard
        // error is closed.
        .log_internal_errors(false)
        .with_writer(|| LogQueue);
    // An error means that another subscriber is installed already, which is fine.
    let _ = if env::var(FORMAT_ENV_VAR).is_ok_and(|format| format == "json") {
        registry.with(lines.json().flatten_event(true)).try_init()
    } else {
        registry.with(lines.with_ansi(io::stderr().is_terminal())).try_init()
    };
}

fn run_log_writer(entries: &Receiver<LogItem>, out: &mut impl io::Write) {
    while let Ok(entry) = entries.recv() {
        match entry {
            LogItem::Line(line) if out.write_all(&line).is_ok() => {
                let lines = DROPPED_LINES.swap(0, Ordering::Relaxed);
                if lines != 0 {
                    tracing::warn!(
                        lines,
                        "log lines were dropped: they were repetitive or could not be written"
                    );
                }
            }
            LogItem::Line(_) => {
                DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
            }
            // The receiver is gone if the caller of `flush` has timed out.
            LogItem::Flush(done) => drop(done.try_send(())),
        }
    }
}

/// Waits until all log lines so far have been written, but no longer than `FLUSH_TIMEOUT`.
pub fn flush() {
    let Some(writer) = WRITER.get() else {
        return;
    };
    let (done, written) = sync_channel(1);
    if writer.try_send(LogItem::Flush(done)).is_ok() {
        let _ = written.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Makes every panic log a line that bypasses the filter, and abort the process. Nothing unwinds, so no
/// thread sees a poisoned lock, and the node never continues with a dead task.
pub(crate) fn abort_on_panic() {
    panic::set_hook(Box::new(|info| {
        let thread = thread::current();
        let thread = thread.name().unwrap_or("unnamed");
        tracing::error!(
            target: PANIC_LOG_TARGET,
            thread,
            at = info.location().map(tracing::field::display),
            check = info.payload_as_str(),
            "internal error: the node is stopping to protect its data; restart it, and report \
             this line as a bug"
        );
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            tracing::error!(target: PANIC_LOG_TARGET, "{backtrace}");
        }
        flush();
        process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer that fails the given number of times, and then stores the bytes that it gets.
    struct FailingWriter(usize, Vec<u8>);

    impl io::Write for FailingWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.0 != 0 {
                self.0 -= 1;
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            self.1.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn repeated_errors_are_rate_limited_per_call_site() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines = fmt::layer().with_writer(log.reopen().unwrap());
        let subscriber = tracing_subscriber::registry().with(RateLimiter::default()).with(lines);
        tracing::subscriber::with_default(subscriber, || {
            (0..500).for_each(|_| tracing::error!("again"));
            (0..500).for_each(|_| tracing::info!("usual"));
            tracing::error!("another");
        });
        let text = std::fs::read_to_string(log.path()).unwrap();
        let counts = ["again", "usual", "another"].map(|word| text.matches(word).count());
        assert_eq!(counts, [100, 500, 1]);

        let began = Instant::now();
        let mut full = RateWindow { began, lines: LINES_PER_CALLSITE_MAX };
        assert!(!full.admit_log_line(began) && full.admit_log_line(began + RATE_LIMIT_PERIOD));
    }

    #[test]
    fn log_writer_continues_after_write_errors() {
        let (writer, entries) = sync_channel(4);
        for line in ["one\n", "two\n", "three\n"] {
            writer.send(LogItem::Line(line.into())).unwrap();
        }
        drop(writer);
        let mut out = FailingWriter(2, Vec::new());
        run_log_writer(&entries, &mut out);
        assert_eq!(out.1, b"three\n");
    }
}

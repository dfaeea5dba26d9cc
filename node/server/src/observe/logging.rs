//! Writes log lines to standard error, as text or as JSON.
//!
//! `QUORATE_LOG` selects which lines are written (for example `quorate_server=debug`), and
//! `QUORATE_LOG_FORMAT` is `text` or `json`.
//!
//! Logging never fails and never blocks, because a separate thread writes the lines. A full disk, a
//! closed terminal or a stopped reader costs ordinary lines, and delays audit entries. Lines that
//! repeat are limited, so that the log itself does not fill the disk. The formatter escapes and
//! truncates every field, so a caller may log text from anybody.
//!
//! `tracing-appender` is unsuitable: its flush prints to standard output when its queue is full, which blocks
//! the exit of a node whose standard output and error are the same stalled pipe.

mod format;
mod queue;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cell::Cell,
    collections::HashMap,
    env,
    io::{self, IsTerminal as _},
    panic, process,
    sync::{Mutex, OnceLock, PoisonError},
    thread,
    time::{Duration, Instant},
};

use tracing::{Event, Level, Metadata, Subscriber, callsite::Identifier};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    fmt::{self, MakeWriter},
    layer::Context,
    prelude::*,
};

pub(super) use self::{format::FIELD_BYTES_MAX, queue::count_dropped_lines};
use self::{
    format::{JsonLine, TextFields},
    queue::{LineKind, LogQueue},
};

/// The target of the audit log. Its lines of the level `info` are never dropped.
pub(crate) const AUDIT_LOG_TARGET: &str = "audit";
/// The target of the last lines before an abort.
const PANIC_LOG_TARGET: &str = "quorate_panic";
const FILTER_ENV_VAR: &str = "QUORATE_LOG";
const FORMAT_ENV_VAR: &str = "QUORATE_LOG_FORMAT";
/// How many warnings or errors one logging statement may write in each rate-limit period.
const WARNINGS_PER_CALLSITE_MAX: u64 = 100;
/// The same for the level `info`, at which a large cluster logs a line for each of its nodes.
const INFO_LINES_PER_CALLSITE_MAX: u64 = 1_000;
const RATE_LIMIT_PERIOD: Duration = Duration::from_mins(1);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// Passes each log line to the thread that writes to standard error.
struct QueueWriter(LineKind);

impl io::Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(queue) = QUEUE.get() {
            queue.push(self.0, line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for QueueWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&self, line: &Metadata<'_>) -> Self {
        let is_entry = line.target() == AUDIT_LOG_TARGET && *line.level() == Level::INFO;
        Self(if is_entry { LineKind::AuditEntry } else { self.0 })
    }
}

/// Limits how often a statement logs. The storage engine, for example, logs every read of a corrupt block.
#[derive(Default)]
struct RateLimiter(Mutex<HashMap<Identifier, RateWindow>>);

struct RateWindow {
    began: Instant,
    lines: u64,
}

impl RateWindow {
    /// Counts a log line. Returns true if the line is among the first `lines_max` of this period.
    fn admit_log_line(&mut self, now: Instant, lines_max: u64) -> bool {
        if self.began + RATE_LIMIT_PERIOD <= now {
            count_dropped_lines(self.lines.saturating_sub(lines_max));
            self.began = now;
            self.lines = 0;
        }
        self.lines += 1;
        self.lines <= lines_max
    }
}

impl<S: Subscriber> Layer<S> for RateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let lines_max = match *event.metadata().level() {
            // The audit log limits rejections for each user instead.
            _ if matches!(event.metadata().target(), AUDIT_LOG_TARGET | PANIC_LOG_TARGET) => {
                return true;
            }
            Level::ERROR | Level::WARN => WARNINGS_PER_CALLSITE_MAX,
            Level::INFO => INFO_LINES_PER_CALLSITE_MAX,
            _ => return true,
        };
        let now = Instant::now();
        let mut periods = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let period = periods.entry(event.metadata().callsite());
        period.or_insert(RateWindow { began: now, lines: 0 }).admit_log_line(now, lines_max)
    }
}

/// Starts logging. Later calls in the same process change nothing. `default_filter` is the filter if the
/// environment does not set one.
pub fn init(default_filter: &str) {
    let (queue, writer) = LogQueue::with_writer();
    let started =
        thread::Builder::new().name("log".to_owned()).spawn(move || writer.run(&mut io::stderr()));
    if started.is_err() || QUEUE.set(queue).is_err() {
        return;
    }
    let chosen = env::var(FILTER_ENV_VAR).ok().and_then(|text| text.parse::<Targets>().ok());
    let mut filter = chosen.or_else(|| default_filter.parse().ok()).unwrap_or_default();
    // Only a filter that names the audit log can switch it off.
    if filter.iter().all(|(target, _)| target != AUDIT_LOG_TARGET) {
        filter = filter.with_target(AUDIT_LOG_TARGET, Level::INFO);
    }
    let registry = tracing_subscriber::registry()
        .with(RateLimiter::default())
        .with(filter.with_target(PANIC_LOG_TARGET, Level::ERROR));
    let lines = fmt::layer()
        // Do not report logging errors: the subscriber would use a macro that panics if standard
        // error is closed.
        .log_internal_errors(false)
        .fmt_fields(TextFields)
        .with_writer(QueueWriter(LineKind::Ordinary));
    // An error means that another subscriber is installed already, which is fine.
    let _ = if env::var(FORMAT_ENV_VAR).is_ok_and(|format| format == "json") {
        registry.with(lines.event_format(JsonLine)).try_init()
    } else {
        registry.with(lines.with_ansi(io::stderr().is_terminal())).try_init()
    };
}

/// True if so many audit entries wait for the log's output that only an administrator may add more.
pub(super) fn is_audit_backlog_full() -> bool {
    QUEUE.get().is_some_and(|queue| queue.is_full(LineKind::AuditEntry))
}

/// Waits until all log lines so far have been written, but no longer than a second.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

thread_local! {
    static MAY_UNWIND: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, which catches the panics of a library. One that it does not catch still ends the process.
pub(crate) fn allow_caught_panics<T>(work: impl FnOnce() -> T) -> T {
    MAY_UNWIND.set(true);
    let result = panic::catch_unwind(panic::AssertUnwindSafe(work));
    MAY_UNWIND.set(false);
    result.expect("a panic ends the process")
}

/// Makes every other panic log a line that bypasses the filter, and abort the process. Nothing unwinds, so no
/// thread sees a poisoned lock, and the node never continues with a dead task.
pub(crate) fn abort_on_panic() {
    panic::set_hook(Box::new(|info| {
        if MAY_UNWIND.get() {
            tracing::warn!("{info}");
            return;
        }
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
            for line in backtrace.to_string().lines() {
                tracing::error!(target: PANIC_LOG_TARGET, "{line}");
            }
        }
        flush();
        process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_entries_are_kept_but_rejections_may_be_dropped() {
        static KINDS: Mutex<Vec<LineKind>> = Mutex::new(Vec::new());
        struct KindRecorder;
        impl<S: Subscriber> Layer<S> for KindRecorder {
            fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
                let writer = QueueWriter(LineKind::Ordinary).make_writer_for(event.metadata());
                KINDS.lock().unwrap().push(writer.0);
            }
        }
        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(KindRecorder),
            || {
                tracing::info!(target: AUDIT_LOG_TARGET, "request");
                tracing::warn!(target: AUDIT_LOG_TARGET, "refused");
                tracing::info!("usual");
            },
        );
        let expected = [LineKind::AuditEntry, LineKind::Ordinary, LineKind::Ordinary];
        assert_eq!(*KINDS.lock().unwrap(), expected);
    }

    #[test]
    fn repeated_lines_are_rate_limited_per_call_site() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines = fmt::layer().with_writer(log.reopen().unwrap());
        let subscriber = tracing_subscriber::registry().with(RateLimiter::default()).with(lines);
        tracing::subscriber::with_default(subscriber, || {
            (0..500).for_each(|_| tracing::error!("again"));
            (0..1_500).for_each(|_| tracing::info!("usual"));
            (0..1_500).for_each(|_| tracing::info!(target: AUDIT_LOG_TARGET, "change"));
            tracing::error!("another");
        });
        let text = std::fs::read_to_string(log.path()).unwrap();
        let counts = ["again", "usual", "change", "another"].map(|word| text.matches(word).count());
        assert_eq!(counts, [100, 1_000, 1_500, 1]);

        let began = Instant::now();
        let mut full = RateWindow { began, lines: 1 };
        assert!(
            !full.admit_log_line(began, 1) && full.admit_log_line(began + RATE_LIMIT_PERIOD, 1)
        );
    }
}

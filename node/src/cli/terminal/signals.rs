//! Catches the signals that would end the program, so that it can clean up or pass them on.

use std::{fs, future::poll_fn, io, task::Poll};

use nix::{libc, sys::signal::Signal};
use tokio::signal::unix::{self, SignalKind};

/// The signals that end a process by default, apart from real-time signals and those of a crash. Rust
/// programs ignore SIGPIPE.
const TERMINATING_SIGNALS: [Signal; 14] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGABRT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGVTALRM,
    Signal::SIGPROF,
    Signal::SIGXCPU,
    Signal::SIGXFSZ,
    Signal::SIGIO,
    Signal::SIGPWR,
];

/// The signals that are caught, each with its number.
pub(crate) struct SignalListener(Vec<(i32, unix::Signal)>);

impl SignalListener {
    /// Installs the handlers. Ignored signals, as under `nohup`, stay ignored here and in child processes.
    pub(crate) fn install_handlers() -> io::Result<Self> {
        let status = fs::read_to_string("/proc/self/status")?;
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
        let named = TERMINATING_SIGNALS.into_iter().map(|signal| signal as i32);
        let mut caught = Vec::new();
        for number in named.chain(libc::SIGRTMIN()..=libc::SIGRTMAX()) {
            if ignored & (1 << (number - 1)) == 0 {
                caught.push((number, unix::signal(SignalKind::from_raw(number))?));
            }
        }
        Ok(Self(caught))
    }

    /// Waits for a signal, and returns its number. Cancel-safe.
    pub(crate) async fn wait_for_signal(&mut self) -> i32 {
        poll_fn(|context| {
            for (number, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns the exit code by which shells report that this signal has ended a process.
pub(crate) fn exit_code_for_signal(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

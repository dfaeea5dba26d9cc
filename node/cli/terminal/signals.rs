//! Catches the signals that would end the program, so that it can clean up or pass them on.
//!
//! A handler cannot be uninstalled, and the kernel gives process 1 no default action. One thread therefore
//! watches every signal that was ever caught. Unless a [`SignalClaim`] exists for the signal, that thread
//! ends the process, whatever the command is doing.

use std::{
    fs,
    future::{self, poll_fn},
    io, process,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    task::Poll,
    thread,
    time::Duration,
};

use nix::{libc, sys::signal::Signal};
use tokio::{
    runtime::{Builder, Handle},
    signal::unix::{self, SignalKind},
    time::sleep,
};

/// The signals with which supervisors and terminals stop a program.
pub(crate) const STOP_SIGNALS: [i32; 2] = [libc::SIGTERM, libc::SIGINT];
/// How long a command may continue to clean up after a signal. Container runtimes allow ten seconds.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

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

/// The state of the thread that takes the place of the default action of signals.
struct DefaultAction {
    /// The thread's runtime, once a signal is caught.
    runtime: Option<Handle>,
    caught: Vec<i32>,
    claims: Vec<Weak<[i32]>>,
}

impl DefaultAction {
    fn lock() -> MutexGuard<'static, Self> {
        static STATE: Mutex<DefaultAction> =
            Mutex::new(DefaultAction { runtime: None, caught: Vec::new(), claims: Vec::new() });
        STATE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn catch(&mut self, number: i32) -> io::Result<()> {
        if self.caught.contains(&number) {
            return Ok(());
        }
        let runtime = self.runtime.clone().map_or_else(Self::start_thread, Ok)?;
        self.runtime = Some(runtime.clone());
        let _entered = runtime.enter();
        let mut signal = unix::signal(SignalKind::from_raw(number))?;
        runtime.spawn(async move {
            while signal.recv().await.is_some() {
                if !Self::lock().is_claimed(number) {
                    process::exit(exit_code_for_signal(number).into());
                }
            }
        });
        self.caught.push(number);
        Ok(())
    }

    fn start_thread() -> io::Result<Handle> {
        let runtime = Builder::new_current_thread().enable_io().build()?;
        let handle = runtime.handle().clone();
        let run = move || runtime.block_on(future::pending::<()>());
        thread::Builder::new().name("signals".to_owned()).spawn(run)?;
        Ok(handle)
    }

    fn is_claimed(&self, number: i32) -> bool {
        self.claims.iter().filter_map(Weak::upgrade).any(|numbers| numbers.contains(&number))
    }
}

/// Makes the [`STOP_SIGNALS`] end this process even if it is the first one of a container.
pub(crate) fn end_on_signals_as_first_process() -> io::Result<()> {
    if process::id() != 1 {
        return Ok(());
    }
    STOP_SIGNALS.into_iter().try_for_each(|number| DefaultAction::lock().catch(number))
}

/// While this exists, its signals are left to a handler elsewhere in the program.
pub(crate) struct SignalClaim {
    _numbers: Arc<[i32]>,
}

impl SignalClaim {
    pub(crate) fn new(numbers: &[i32]) -> Self {
        let numbers = Arc::from(numbers);
        let claims = &mut DefaultAction::lock().claims;
        claims.retain(|claim| claim.strong_count() > 0);
        claims.push(Arc::downgrade(&numbers));
        Self { _numbers: numbers }
    }
}

/// Receives signals in the current runtime. While it exists, they do not end the process.
pub(crate) struct SignalListener {
    signals: Vec<(i32, unix::Signal)>,
    /// The last of the [`STOP_SIGNALS`] that was received.
    stopped_by: Option<i32>,
    _claim: SignalClaim,
}

impl SignalListener {
    /// Listens for all signals that would end the process. Ignored signals, as under `nohup`, stay ignored
    /// here and in child processes.
    pub(crate) fn install_handlers() -> io::Result<Self> {
        let status = fs::read_to_string("/proc/self/status")?;
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
        let named = TERMINATING_SIGNALS.into_iter().map(|signal| signal as i32);
        let all = named.chain(libc::SIGRTMIN()..=libc::SIGRTMAX());
        let numbers: Vec<i32> = all.filter(|number| ignored & (1 << (number - 1)) == 0).collect();
        Self::for_signals(&numbers)
    }

    /// Listens for these signals.
    pub(crate) fn for_signals(numbers: &[i32]) -> io::Result<Self> {
        let claim = SignalClaim::new(numbers);
        let mut signals = Vec::new();
        for &number in numbers {
            signals.push((number, unix::signal(SignalKind::from_raw(number))?));
            DefaultAction::lock().catch(number)?;
        }
        Ok(Self { signals, stopped_by: None, _claim: claim })
    }

    /// Waits for a signal, and returns its number. Cancel-safe.
    pub(crate) async fn wait_for_signal(&mut self) -> i32 {
        poll_fn(|context| {
            for (number, signal) in &mut self.signals {
                if signal.poll_recv(context).is_ready() {
                    if STOP_SIGNALS.contains(number) {
                        self.stopped_by = Some(*number);
                    }
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Runs `cleanup`, but for at most [`CLEANUP_TIMEOUT`] if a signal arrives, or an earlier one has asked
    /// the program to stop. The error is that signal.
    pub(crate) async fn finish<T>(&mut self, cleanup: impl Future<Output = T>) -> Result<T, i32> {
        let signalled = async {
            let number = match self.stopped_by {
                Some(number) => number,
                None => self.wait_for_signal().await,
            };
            sleep(CLEANUP_TIMEOUT).await;
            number
        };
        tokio::select! {
            output = cleanup => Ok(output),
            number = signalled => Err(number),
        }
    }
}

/// Returns the exit code by which shells report that this signal has ended a process.
pub(crate) fn exit_code_for_signal(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

//! The process between `quorate lock` and its command, which stops the command before the lease ends.
//!
//! The lock holder cannot stop the command if it is itself killed or suspended, so it sends each new deadline
//! to the watchdog through a pipe. If the deadline passes or the pipe closes, the watchdog stops the command.
//! The watchdog blocks all signals and has its own process group. If it is killed, the holder cleans up.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, PipeReader, PipeWriter, Write as _},
    os::{fd::AsRawFd, unix::process::CommandExt as _},
    process::{Child, Command},
    sync::mpsc::{Receiver, RecvTimeoutError, sync_channel},
    thread,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    sys::{
        prctl,
        signal::{SigSet, Signal, kill, killpg},
        wait::{WaitStatus, wait},
    },
    time::ClockId,
    unistd::Pid,
};
use procfs_core::{FromRead as _, process::Stat};
use serde::{Deserialize, Serialize};

use super::descendant_processes::{KILL_RETRY_INTERVAL, descendants, kill_descendants};
use crate::terminal::signals::exit_code_for_signal;

/// The `argv[0]` that makes this binary run as the watchdog. `pkill quorate` does not match it.
const PROCESS_NAME: &str = "lock-watchdog";

/// A command to run under a lock.
pub(super) struct CommandUnderLock<'a> {
    pub(super) command: &'a [OsString],
    pub(super) token: u64,
    pub(super) held_until: Instant,
    /// The time between SIGTERM and SIGKILL.
    pub(super) grace: Duration,
}

/// The watchdog's settings, passed as JSON in its first argument. The remaining arguments are the command.
#[derive(Serialize, Deserialize)]
struct WatchdogConfig {
    /// The paths of the pipes to and from the watchdog. The standard streams are reserved for the command.
    events: String,
    report: String,
    deadline: Deadline,
    grace: Duration,
    /// The process group for the command; 0 for a new one.
    group: i32,
}

/// A time of the monotonic clock, which all processes share.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Deadline(Duration);

impl Deadline {
    fn from_instant(instant: Instant) -> Self {
        Self(Self::monotonic_now() + instant.saturating_duration_since(Instant::now()))
    }

    fn remaining(self) -> Duration {
        self.0.saturating_sub(Self::monotonic_now())
    }

    fn monotonic_now() -> Duration {
        ClockId::CLOCK_MONOTONIC.now().expect("Linux has this clock").into()
    }
}

/// An input to the watchdog's event loop.
#[derive(Serialize, Deserialize)]
enum WatchdogEvent {
    Renewed(Deadline),
    Signal(i32),
    /// The lock is lost, or its holder is gone.
    Stop,
    /// The last descendant has ended. This is the command's exit code.
    Ended(u8),
}

/// How the command has ended.
#[derive(Serialize, Deserialize)]
pub(super) enum CommandExitReport {
    Ended(u8),
    Stopped,
    NotStarted(String),
}

/// The lock holder's handle to the watchdog process. Dropping it stops the command and waits for its exit.
pub(super) struct Watchdog {
    child: Child,
    events: (PipeReader, PipeWriter),
    report: (PipeReader, PipeWriter),
    /// Descendants that predate the watchdog and must not be killed, such as the nodes of `quorate dev`.
    unrelated_pids: Vec<i32>,
}

impl Watchdog {
    pub(super) fn spawn_process(job: &CommandUnderLock<'_>) -> io::Result<Self> {
        let events = io::pipe()?;
        let report = io::pipe()?;
        // On a terminal, keep the command in our process group, so that it can read from the terminal.
        let on_terminal = Stat::from_file("/proc/self/stat").ok().filter(|this| this.tpgid > 0);
        let config = WatchdogConfig {
            events: pipe_proc_path(&events.0),
            report: pipe_proc_path(&report.1),
            deadline: Deadline::from_instant(job.held_until),
            grace: job.grace,
            group: on_terminal.map_or(0, |this| this.pgrp),
        };
        let unrelated_pids = descendants(&[]).iter().map(|process| process.pid).collect();
        prctl::set_child_subreaper(true)?;
        // `/proc/self/exe` works even if an upgrade has replaced the binary.
        let child = Command::new("/proc/self/exe")
            .arg0(PROCESS_NAME)
            .arg(serde_json::to_string(&config)?)
            .args(job.command)
            .env("QUORATE_FENCING_TOKEN", job.token.to_string())
            .process_group(0)
            .spawn()?;
        Ok(Self { child, events, report, unrelated_pids })
    }

    pub(super) fn has_ended(&mut self) -> io::Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Lets the command run until this time.
    pub(super) fn extend_deadline(&mut self, held_until: Instant) -> io::Result<()> {
        self.send_event(&WatchdogEvent::Renewed(Deadline::from_instant(held_until)))
    }

    /// Forwards a signal to the command, unless the terminal has already delivered it: many programs skip
    /// their cleanup on a second Ctrl-C.
    pub(super) fn forward_signal(&mut self, signal: i32) -> io::Result<()> {
        let is_keyboard = matches!(Signal::try_from(signal), Ok(Signal::SIGINT | Signal::SIGQUIT));
        if is_keyboard
            && Stat::from_file("/proc/self/stat")
                .is_ok_and(|this| this.tpgid > 0 && this.tpgid == this.pgrp)
        {
            return Ok(());
        }
        self.send_event(&WatchdogEvent::Signal(signal))
    }

    /// Stops the command if it still runs, and blocks until it has ended.
    pub(super) fn stop_and_wait(self) -> CommandExitReport {
        let report = self.report.0.try_clone();
        drop(self);
        let report = report.ok().and_then(|pipe| serde_json::from_reader(pipe).ok());
        report.unwrap_or(CommandExitReport::Stopped)
    }

    fn send_event(&mut self, event: &WatchdogEvent) -> io::Result<()> {
        writeln!(self.events.1, "{}", serde_json::to_string(event)?)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if self.send_event(&WatchdogEvent::Stop).is_err()
            || !self.child.wait().is_ok_and(|status| status.success())
        {
            kill_descendants(&self.unrelated_pids);
        }
    }
}

fn pipe_proc_path(pipe: &impl AsRawFd) -> String {
    format!("/proc/{}/fd/{}", Pid::this(), pipe.as_raw_fd())
}

/// Runs the watchdog and returns its exit code, if this process was started as one.
pub(crate) fn run_if_watchdog() -> Option<u8> {
    let mut args = env::args_os();
    args.next().filter(|name| name == PROCESS_NAME)?;
    let config: WatchdogConfig = serde_json::from_str(args.next()?.to_str()?).ok()?;
    let mut command = Command::new(args.next()?);
    command.args(args).process_group(config.group);
    // Open the report pipe first: its path contains the holder's pid, which may be reused if the holder dies.
    let reported = fs::OpenOptions::new().write(true).open(&config.report).and_then(|pipe| {
        let report = supervise_command(&config, &mut command).unwrap_or_else(|error| {
            kill_descendants(&[]);
            CommandExitReport::NotStarted(error.to_string())
        });
        Ok(serde_json::to_writer(pipe, &report)?)
    });
    Some(u8::from(reported.is_err()))
}

fn supervise_command(
    config: &WatchdogConfig,
    command: &mut Command,
) -> io::Result<CommandExitReport> {
    let pipe = File::open(&config.events)?;
    prctl::set_child_subreaper(true)?;
    let mut deadline = config.deadline;
    if deadline.remaining().is_zero() {
        return Ok(CommandExitReport::Stopped);
    }
    let command = Pid::from_raw(command.spawn()?.id().cast_signed());
    // Block signals here, so that the threads inherit the mask but the command does not.
    SigSet::all().thread_block()?;
    let events = spawn_event_threads(pipe, command)?;
    loop {
        match events.recv_timeout(deadline.remaining()) {
            Ok(WatchdogEvent::Renewed(later)) => deadline = later,
            // `nix` cannot send real-time signals, so substitute SIGTERM, which has the same default action.
            Ok(WatchdogEvent::Signal(number)) => {
                deliver_signal(command, Signal::try_from(number).unwrap_or(Signal::SIGTERM));
            }
            Ok(WatchdogEvent::Ended(code)) => return Ok(CommandExitReport::Ended(code)),
            Ok(WatchdogEvent::Stop) | Err(_) => break,
        }
    }
    let mut kill_at = Deadline(deadline.0.min(Deadline::monotonic_now()) + config.grace);
    deliver_signal(command, Signal::SIGTERM);
    loop {
        match events.recv_timeout(kill_at.remaining()) {
            Ok(WatchdogEvent::Ended(_)) | Err(RecvTimeoutError::Disconnected) => {
                return Ok(CommandExitReport::Stopped);
            }
            Ok(WatchdogEvent::Renewed(_) | WatchdogEvent::Signal(_) | WatchdogEvent::Stop) => {}
            Err(RecvTimeoutError::Timeout) => {
                kill_descendants(&[]);
                kill_at = Deadline(Deadline::monotonic_now() + KILL_RETRY_INTERVAL);
            }
        }
    }
}

/// Starts the threads that wait for the holder's messages, and for the end of all descendants.
fn spawn_event_threads(pipe: File, command: Pid) -> io::Result<Receiver<WatchdogEvent>> {
    let (sender, events) = sync_channel(1);
    let ended = sender.clone();
    thread::Builder::new()
        .spawn(move || ended.send(WatchdogEvent::Ended(reap_all_children(command))))?;
    thread::Builder::new().spawn(move || {
        let lines = BufReader::new(pipe).lines();
        let received =
            lines.map_while(|line| serde_json::from_str::<WatchdogEvent>(&line.ok()?).ok());
        received.chain([WatchdogEvent::Stop]).try_for_each(|event| sender.send(event))
    })?;
    Ok(events)
}

/// Waits until no child is left, and returns the exit code of the command.
fn reap_all_children(command: Pid) -> u8 {
    let mut code = None;
    loop {
        code = code.or(match wait() {
            Ok(WaitStatus::Exited(id, code)) if id == command => u8::try_from(code).ok(),
            Ok(WaitStatus::Signaled(id, signal, _)) if id == command => {
                Some(exit_code_for_signal(signal as i32))
            }
            Err(Errno::ECHILD) => return code.unwrap_or(1),
            Ok(_) | Err(_) => None,
        });
    }
}

/// Sends a termination signal to all descendants. Any other signal, such as SIGUSR1, goes only to the
/// command, because it would kill subprocesses that do not handle it.
fn deliver_signal(command: Pid, signal: Signal) {
    let mut targets = descendants(&[]);
    if ![Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT].contains(&signal) {
        targets.retain(|process| process.pid == command.as_raw());
    } else if targets.iter().any(|process| process.pgrp == command.as_raw()) {
        // Signalling the group also reaches processes that were forked after the scan of `/proc`.
        let _ = killpg(command, signal);
        targets.retain(|process| process.pgrp != command.as_raw());
    }
    for process in targets {
        let _ = kill(Pid::from_raw(process.pid), signal);
    }
}

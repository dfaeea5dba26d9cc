//! `quorate lock`: runs a command while it holds a lock.

mod descendant_processes;
pub(crate) mod watchdog;

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, time::Duration};

use quorate_client::{Client, LockGuard, raw};
use quorate_view::text_formats::parse_duration;
use quorate_wire::ErrorCode;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use self::watchdog::{CommandExitReport, CommandUnderLock, Watchdog};
use crate::{
    failure::Failure,
    terminal::{
        output::print_to_stderr,
        signals::{self, SignalListener},
    },
};

/// The delay before "waiting for the lock" is printed.
const WAITING_MESSAGE_DELAY: Duration = Duration::from_secs(1);
/// The longest time between SIGTERM and SIGKILL, when a command must be stopped.
const KILL_GRACE_MAX: Duration = Duration::from_secs(10);

/// Wait for a lock, run a command, and release the lock. The exit code is that of the command. If the lock
/// may be lost, the command is stopped, and the exit code is 6. The command finds the fencing token, which is
/// higher for each later holder, in `QUORATE_FENCING_TOKEN`.
#[derive(Debug, clap::Args)]
pub(crate) struct LockArgs {
    /// A strong bucket.
    bucket: String,
    /// The lock's key.
    key: OsString,
    /// Lease duration: how long the lock stays held if its holder crashes.
    #[arg(long, value_parser = parse_duration, default_value = "10s")]
    lease: Duration,
    /// Exit with code 4 if the lock cannot be acquired within this time.
    #[arg(long, value_parser = parse_duration)]
    wait: Option<Duration>,
    /// The command and its arguments, after `--`.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl LockArgs {
    pub(super) async fn run(&self, client: &Client) -> Result<u8, Failure> {
        let mut signals = SignalListener::install_handlers()?;
        let lock = tokio::select! {
            lock = self.acquire(client) => lock?,
            signal = signals.wait_for_signal() => return Ok(signals::exit_code_for_signal(signal)),
        };
        let ended = self.supervise_command(&lock, &mut signals).await;
        let released = match signals.finish(lock.release()).await {
            Ok(released) => released,
            Err(signal) => return Ok(signals::exit_code_for_signal(signal)),
        };
        let code = ended?;
        released.map_err(|error| {
            Failure::new(
                ErrorCode::Conflict,
                format!("the command has finished, but releasing the lock failed: {error}"),
            )
        })?;
        Ok(code)
    }

    async fn acquire(&self, client: &Client) -> Result<LockGuard, Failure> {
        let holder = format!("process {}: {}", std::process::id(), self.command[0].display());
        let lock =
            client.bucket(&self.bucket).lock(self.key.as_bytes()).holder(holder).lease(self.lease);
        let time_out = async {
            sleep(WAITING_MESSAGE_DELAY).await;
            print_to_stderr("waiting for the lock");
            // Acquiring even a free lock takes time, so a shorter `--wait` is rounded up to the delay above.
            sleep(self.wait.unwrap_or(Duration::MAX).saturating_sub(WAITING_MESSAGE_DELAY)).await;
        };
        let message = "timed out waiting for the lock; the command has not run";
        tokio::select! {
            lock = lock.acquire() => Ok(lock?),
            () = time_out => Err(Failure::new(ErrorCode::UnknownOutcome, message)),
        }
    }

    /// Runs the command until all its processes have ended, and returns its exit code.
    async fn supervise_command(
        &self,
        lock: &LockGuard,
        signals: &mut SignalListener,
    ) -> Result<u8, Failure> {
        let mut child_ended = signal(SignalKind::child())?;
        let mut held_until = raw::lock_deadline(lock);
        let job = CommandUnderLock {
            command: &self.command,
            token: lock.token(),
            held_until: held_until.borrow_and_update().into_std(),
            // A tenth of the lease remains after `held_until`. The command gets half of that to exit.
            grace: (self.lease / 20).min(KILL_GRACE_MAX),
        };
        let mut watchdog = Watchdog::spawn_process(&job)?;
        while !watchdog.has_ended()? {
            tokio::select! {
                _ = child_ended.recv() => {}
                signal = signals.wait_for_signal() => watchdog.forward_signal(signal)?,
                renewed = held_until.changed() => match renewed {
                    Ok(()) => watchdog.extend_deadline(held_until.borrow().into_std())?,
                    Err(_) => break,
                },
            }
        }
        match watchdog.stop_and_wait() {
            CommandExitReport::Ended(code) => Ok(code),
            CommandExitReport::NotStarted(why) => {
                Err(Failure::usage(format!("{}: {why}", self.command[0].display())))
            }
            CommandExitReport::Stopped => Err(Failure::new(
                ErrorCode::Conflict,
                "the lock may be lost, so the command was stopped",
            )),
        }
    }
}

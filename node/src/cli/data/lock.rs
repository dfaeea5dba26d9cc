//! `quorate lock`: runs a command while it holds a lock.

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _, stdin},
    os::unix::{
        ffi::OsStrExt as _,
        process::{CommandExt as _, ExitStatusExt as _},
    },
    process::{Child, Command, ExitStatus},
    time::Duration,
};

use nix::{
    sys::{
        prctl,
        signal::{Signal, kill, killpg},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use quorate_client::{Client, LockGuard};
use quorate_server::text::parse_duration;
use quorate_wire::ErrorCode;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

use crate::cli::{failure::Failure, terminal::output::note};

/// A wait for the lock is mentioned after this time.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// Wait for a lock, run a command, and release the lock. The exit code is that of the command. If the lock
/// may be lost, the command is stopped, and the exit code is 6. The command finds the fencing token, which is
/// higher for each later holder, in `QUORATE_FENCING_TOKEN`.
#[derive(Debug, clap::Args)]
pub(crate) struct LockArgs {
    /// A strong bucket.
    bucket: String,
    /// The lock's key.
    key: OsString,
    /// How long the lock outlasts a holder that has died.
    #[arg(long, value_parser = parse_duration, default_value = "10s")]
    lease: Duration,
    /// Give up with exit code 4 if the lock is not free within this time.
    #[arg(long, value_parser = parse_duration)]
    wait: Option<Duration>,
    /// The command and its arguments, after `--`.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl LockArgs {
    pub(super) async fn run(&self, client: &Client) -> Result<u8, Failure> {
        let lock = self.acquire(client).await?;
        let ended = self.supervise(&lock).await;
        let released = lock.release().await;
        let status = ended?;
        released.map_err(|error| {
            Failure::new(
                ErrorCode::Conflict,
                format!("the command has ended, but: {error}"),
            )
        })?;
        let code = status.code().or_else(|| Some(128 + status.signal()?));
        Ok(code.and_then(|code| code.try_into().ok()).unwrap_or(1))
    }

    async fn acquire(&self, client: &Client) -> Result<LockGuard, Failure> {
        let holder = format!(
            "process {}: {}",
            std::process::id(),
            self.command[0].display()
        );
        let lock = client
            .lock(&self.bucket, self.key.as_bytes())
            .holder(holder)
            .lease(self.lease);
        let tell = async {
            sleep(TELL_AFTER).await;
            note("waiting for the lock");
            // Even a free lock takes a moment, so the shortest wait is longer than zero.
            sleep(
                self.wait
                    .unwrap_or(Duration::MAX)
                    .saturating_sub(TELL_AFTER),
            )
            .await;
        };
        let message = "the lock was not free in time; the command has not run";
        tokio::select! {
            lock = lock.acquire() => Ok(lock?),
            () = tell => Err(Failure::new(ErrorCode::UnknownOutcome, message)),
        }
    }

    /// Runs the command to its end. Passes on the signals that would leave it running without the lock.
    async fn supervise(&self, lock: &LockGuard) -> Result<ExitStatus, Failure> {
        let [mut terminate, mut interrupt, mut hangup, mut quit] = [
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::hangup())?,
            signal(SignalKind::quit())?,
        ];
        let mut ended = signal(SignalKind::child())?;
        let mut command = Command::new(&self.command[0]);
        command
            .args(&self.command[1..])
            .env("QUORATE_FENCING_TOKEN", lock.token().to_string());
        // In a group of its own, the command's children get the signals too. But only the group in the
        // foreground may read from a terminal.
        if !stdin().is_terminal() {
            command.process_group(0);
            // Orphans become children of this process, so that it can wait for them.
            prctl::set_child_subreaper(true).map_err(io::Error::from)?;
        }
        let mut child = command
            .spawn()
            .map_err(|error| Failure::usage(format!("{}: {error}", self.command[0].display())))?;
        loop {
            if let Some(status) = end_of(&mut child)? {
                return Ok(status);
            }
            tokio::select! {
                _ = ended.recv() => {}
                _ = terminate.recv() => send(&child, Signal::SIGTERM),
                _ = interrupt.recv() => send(&child, Signal::SIGINT),
                _ = hangup.recv() => send(&child, Signal::SIGHUP),
                _ = quit.recv() => send(&child, Signal::SIGQUIT),
                () = lock.lost() => break,
            }
        }
        send(&child, Signal::SIGTERM);
        // A tenth of the lease is left, and half of that is the command's.
        let stopped = async {
            while matches!(end_of(&mut child), Ok(None)) {
                ended.recv().await;
            }
        };
        if timeout(self.lease / 20, stopped).await.is_err() {
            send(&child, Signal::SIGKILL);
            child.wait()?;
        }
        Err(Failure::new(
            ErrorCode::Conflict,
            "the lock may be lost, so the command was stopped",
        ))
    }
}

/// Returns a child's status, once it and all of its process group have ended.
fn end_of(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    let Some(status) = child.try_wait()? else {
        return Ok(None);
    };
    let group = Pid::from_raw(-child.id().cast_signed());
    while let Ok(other) = waitpid(group, Some(WaitPidFlag::WNOHANG)) {
        if other == WaitStatus::StillAlive {
            return Ok(None);
        }
    }
    Ok(Some(status))
}

/// Signals a child's process group, or else the child. Its id is its own until the group has ended.
fn send(child: &Child, signal: Signal) {
    let id = Pid::from_raw(child.id().cast_signed());
    let _ = killpg(id, signal).or_else(|_| kill(id, signal));
}

//! `quorate feed`: prints a bucket, and then its changes.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::FileTypeExt as _,
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use quorate_bulk::{files::replace_file, record::BulkRecord};
use quorate_client::{Client, Cursor, Retry, raw};
use quorate_wire::{ErrorCode, FeedPart, FeedReply, Name};
use serde_json::value::RawValue;

use crate::{
    failure::Failure,
    terminal::{
        output::{CommandOutput, print_to_stderr, stdout_as_file},
        watch::WaitReasonPrinter,
    },
};

const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long `--until-current` waits for a stalled feed, unless `--timeout` is given.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Print every key of a bucket, and then each key that changes, as lines of an export. A line without
/// siblings is a deleted key. Exit code 6 means that changes may be missing: delete the cursor file, and
/// begin again.
#[derive(Debug, clap::Args)]
pub(crate) struct FeedArgs {
    /// A bucket whose change feed is enabled, for example with `bucket set BUCKET --feed 24h`.
    bucket: String,
    /// Resume from the cursor in this file, if it exists, and save the cursor there after each
    /// page. Not with a pipe, whose reader could crash with unread changes: give a COMMAND instead.
    #[arg(long)]
    cursor_file: Option<PathBuf>,
    /// If there is no saved cursor, skip the initial snapshot and print only new changes.
    #[arg(long)]
    from_now: bool,
    /// Read only one part of the feed: 1/4 is the first of four equal parts. To split an existing
    /// consumer, give each part a copy of its cursor file.
    #[arg(long)]
    part: Option<FeedPart>,
    /// Exit after printing all writes that a majority of replicas has acknowledged. Fails if a
    /// majority of some key's replicas is unreachable for --timeout (30 seconds by default).
    #[arg(long)]
    until_current: bool,
    /// Instead of printing a page of changes, run this command with the lines on its stdin. The
    /// cursor is saved only after the command has exited with 0; otherwise the feed fails.
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl FeedArgs {
    /// Prints the feed, retrying while nodes are down, and fails after `timeout` without progress. Without a
    /// timeout or `--until-current`, retries indefinitely.
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        if out.is_captured() && !self.until_current {
            return Err(Failure::usage("in the shell, a feed needs --until-current"));
        }
        let output_file = self.output_file_to_sync(out)?;
        let mut feed = client.bucket(&self.bucket).feed().cursor(self.saved_cursor()?.as_ref());
        if self.from_now {
            feed = feed.from_now();
        }
        if let Some(FeedPart { number, of }) = self.part {
            feed = feed.part(number, of);
        }
        if self.until_current {
            feed = feed.wait(Duration::ZERO);
        }
        let timeout = timeout.or_else(|| self.until_current.then_some(STALL_TIMEOUT));
        let mut progressed = Instant::now();
        let mut notes = WaitReasonPrinter::default();
        let mut is_sorted = None;
        out.begin_item_stream();
        loop {
            let next_page = async {
                let sorted = match is_sorted {
                    Some(known) => known,
                    None => *is_sorted.insert(client.admin().bucket(&self.bucket).await?.sorted),
                };
                raw::feed(&mut feed).await.map(|page| (page, sorted))
            };
            let reason = match next_page.await {
                Ok((page, sorted)) => {
                    let current = page.current;
                    let stall = page.stalled.then(|| stall_reason(&page));
                    self.deliver_page_and_save_cursor(page, sorted, output_file.as_ref(), out)?;
                    if current && self.until_current {
                        return Ok(0);
                    }
                    stall
                }
                Err(error) if error.retry() == Retry::AfterPause => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    Some(error.to_string())
                }
                Err(error) => return Err(error.into()),
            };
            match reason {
                None => progressed = Instant::now(),
                Some(reason) if timeout.is_some_and(|timeout| progressed.elapsed() >= timeout) => {
                    return Err(Failure::new(
                        ErrorCode::Unavailable,
                        format!(
                            "the feed is not current, so the output may be missing changes. Check \
                             `quorate cluster status`, and run this command again. Cause: \
                             {reason}"
                        ),
                    ));
                }
                Some(reason) if progressed.elapsed() > 4 * RETRY_PAUSE => {
                    notes.print_wait_reason(&[reason]);
                }
                Some(_) => {}
            }
        }
    }

    fn saved_cursor(&self) -> Result<Option<Cursor>, Failure> {
        let Some(path) = &self.cursor_file else {
            return Ok(None);
        };
        let bad =
            |why: &dyn std::fmt::Display| Failure::usage(format!("{}: {why}", path.display()));
        match fs::read_to_string(path) {
            Ok(text) if text.trim().is_empty() => Ok(None),
            Ok(text) => Cursor::from_text(text.trim()).map(Some).map_err(|error| bad(&error)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(bad(&error)),
        }
    }

    /// Fails if a saved cursor could get ahead of the consumer. Returns the output, if it is a file that must
    /// be on disk before the cursor is.
    fn output_file_to_sync(&self, out: &CommandOutput) -> Result<Option<File>, Failure> {
        if out.is_captured() && (self.cursor_file.is_some() || !self.command.is_empty()) {
            return Err(Failure::usage(
                "in the shell, a feed cannot wait for its consumer; run `quorate feed BUCKET --cursor-file \
                 FILE -- COMMAND` by itself",
            ));
        }
        if self.cursor_file.is_none() || !self.command.is_empty() {
            return Ok(None);
        }
        let stdout = stdout_as_file()?;
        let kind = stdout.metadata()?.file_type();
        if kind.is_fifo() || kind.is_socket() {
            return Err(Failure::usage(
                "with a pipe, --cursor-file would skip changes if the reader crashes; nothing was read. \
                 Write `-- COMMAND` instead of `| COMMAND`: the command then runs for each page, and the \
                 cursor is saved once it has succeeded",
            ));
        }
        Ok(kind.is_file().then_some(stdout))
    }

    /// Delivers a page and then saves its cursor, so that a crash cannot skip changes.
    fn deliver_page_and_save_cursor(
        &self,
        page: FeedReply,
        is_sorted: bool,
        output_file: Option<&File>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let has_changes = !page.changes.is_empty();
        let lines = page.changes.into_iter().map(|change| {
            let record = BulkRecord::new(Name::new(change.key, change.sort), change.siblings);
            record.to_listed_line(is_sorted)
        });
        match &self.command[..] {
            _ if !has_changes => {}
            [] => {
                for line in lines {
                    out.print_raw_item(&line, || serde_json::from_slice::<&RawValue>(&line).ok())?;
                }
                out.flush()?;
                output_file.map_or(Ok(()), File::sync_data)?;
            }
            [program, arguments @ ..] => {
                run_consumer(Command::new(program).args(arguments), lines).map_err(|error| {
                    Failure::usage(format!(
                        "{}: {error}; the cursor was not advanced past this page",
                        program.display()
                    ))
                })?;
            }
        }
        if page.snapshot_ends && !self.until_current {
            print_to_stderr("the snapshot has ended; changes follow");
        }
        let cursor = Cursor::from_bytes(page.cursor).to_text();
        let saved = self.cursor_file.as_ref().map(|path| {
            replace_file(path, format!("{cursor}\n").as_bytes(), 0o600)
                .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
        });
        saved.unwrap_or(Ok(()))
    }
}

/// Runs a command with `lines` on its stdin. Fails unless it exits with 0.
fn run_consumer(command: &mut Command, mut lines: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
    let mut child = command.stdin(Stdio::piped()).spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| {
        lines.try_for_each(|mut line| {
            line.push(b'\n');
            stdin.write_all(&line)
        })
    });
    let status = child.wait()?;
    if status.success() { written } else { Err(io::Error::other(status.to_string())) }
}

fn stall_reason(page: &FeedReply) -> String {
    let reason = "at least one key cannot be read from a majority of its replicas";
    match &page.unresponsive[..] {
        [] => reason.to_owned(),
        nodes => format!("{reason} (no response from {})", nodes.join(", ")),
    }
}

//! Records the progress of an import, so that the same command can resume it. A restore only records here
//! that it has started.
//!
//! Each bucket has one small file in the user's state directory. It has a hash that names the input, and the
//! number of the line up to which all are acknowledged. Loading another input replaces the file.
//! Writing a line again is harmless. So the file is not synced, and a command also works without it.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_client::{Client, tools};
use quorate_wire::{BucketInfo, ErrorCode, Name};
use xxhash_rust::xxh3::xxh3_128;

use super::{retry::Attempts, tally::BulkTally};
use crate::cli::{failure::Failure, files::state_dir, terminal::output::note};

/// The progress of one load. Its lines are numbered from 1, begin in order, and end in any order.
#[derive(Debug, Default)]
pub(super) struct Checkpoint {
    /// The file is locked, so that only one command uses it.
    file: Option<(PathBuf, File)>,
    input_hash: u128,
    lines: Mutex<OpenLines>,
}

#[derive(Debug, Default)]
struct OpenLines {
    /// An earlier run has written the lines up to this one.
    skipped: u64,
    is_confirmed: bool,
    open: BTreeSet<u64>,
    last_begun: u64,
    /// The first line that has ended without being written.
    first_unwritten: Option<u64>,
    /// True if a line has failed for a reason that may pass.
    is_worth_repeating: bool,
    saved: u64,
}

/// The file is written whenever the checkpoint has moved by this many lines.
const LINES_PER_SAVE: u64 = 64;
/// How long the read that confirms a checkpoint is repeated.
const CONFIRM_FOR: Duration = Duration::from_mins(1);

impl Checkpoint {
    /// Opens the checkpoint of a bucket. `input` names all that decides what the
    /// lines are; `None` if they cannot be recognised again.
    pub(super) async fn open(client: &Client, bucket: &BucketInfo, input: Option<&str>) -> Self {
        let path = path_for(client, bucket).await;
        path.and_then(|path| Self::at(path, input))
            .unwrap_or_default()
    }

    /// Voids the checkpoint unless the bucket has the key of the first line: a cluster that has lost all its
    /// disks may look like the earlier one. Only the first call does anything.
    pub(super) async fn confirm(&self, client: &Client, bucket: &str, key: &Name) {
        let is_confirmed = std::mem::replace(&mut self.lines().is_confirmed, true);
        let skipped = self.lines().skipped;
        let Some((path, _)) = self.file.as_ref().filter(|_| !is_confirmed && skipped > 0) else {
            return;
        };
        let get = client.get(bucket, &key.key).sort(&key.sort);
        let tally = BulkTally::default();
        let mut attempts = Attempts::new(&tally, Some(CONFIRM_FOR));
        let is_there = loop {
            match tools::get(get.clone()).await {
                Ok(got) => break !got.siblings.is_empty(),
                Err(error) => {
                    if attempts.again(error.into()).await.is_err() {
                        break false;
                    }
                }
            }
        };
        if is_there {
            note(&format!(
                "resuming after {skipped} lines that an interrupted import wrote to {bucket}; to \
                 start from the beginning, delete {}",
                path.display()
            ));
        } else {
            self.lines().skipped = 0;
            self.save(0);
        }
    }

    fn at(path: PathBuf, input: Option<&str>) -> Option<Self> {
        let Some(input) = input else {
            let _ = fs::remove_file(path);
            return None;
        };
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .ok()?;
        file.try_lock().ok()?;
        let skipped = saved_line(&path, input).unwrap_or(0);
        let checkpoint = Self {
            file: Some((path, file)),
            input_hash: xxh3_128(input.as_bytes()),
            lines: Mutex::new(OpenLines {
                skipped,
                ..OpenLines::default()
            }),
        };
        checkpoint.save(skipped);
        Some(checkpoint)
    }

    /// True if a command has begun to load this input into the bucket, and has stopped before its end.
    pub(super) async fn is_interrupted(client: &Client, bucket: &BucketInfo, input: &str) -> bool {
        path_for(client, bucket).await.is_some_and(|path| {
            saved_line(&path, input).is_some()
                && File::open(path).is_ok_and(|file| file.try_lock().is_ok())
        })
    }

    fn lines(&self) -> MutexGuard<'_, OpenLines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a line is about to be written. Returns false if an earlier run has written it.
    pub(super) fn begin(&self, number: u64) -> bool {
        let mut lines = self.lines();
        if number <= lines.skipped {
            return false;
        }
        lines.open.insert(number);
        lines.last_begun = number;
        true
    }

    /// Notes that a line is acknowledged.
    pub(super) fn written(&self, number: u64) {
        let mut lines = self.lines();
        lines.open.remove(&number);
        let first_open = lines.open.first().copied();
        let first_missing = first_open.into_iter().chain(lines.first_unwritten).min();
        let reached = first_missing.map_or(lines.last_begun, |first| first - 1);
        if reached >= lines.saved + LINES_PER_SAVE {
            lines.saved = reached;
            self.save(reached);
        }
    }

    /// Notes that a line was not written. The checkpoint stays before it, so the next run reports it too.
    pub(super) fn left_out(&self, number: u64, failure: &Failure) {
        self.note_failure(failure);
        let mut lines = self.lines();
        lines.open.remove(&number);
        lines.first_unwritten = Some(
            lines
                .first_unwritten
                .map_or(number, |first| first.min(number)),
        );
    }

    /// Keeps the checkpoint after the command ends, if this failure is temporary.
    pub(super) fn note_failure(&self, failure: &Failure) {
        self.lines().is_worth_repeating |= matches!(
            failure.code,
            ErrorCode::Unavailable | ErrorCode::Overloaded | ErrorCode::UnknownOutcome
        );
    }

    fn save(&self, reached: u64) {
        if let Some((_, file)) = &self.file {
            // The text has a fixed length, and lies within one sector, so it is replaced whole.
            let text = format!("{:032x} {reached:020}\n", self.input_hash);
            let _ = file.write_all_at(text.as_bytes(), 0);
        }
    }

    /// Deletes the files of a command that has been through all its input, unless repeating it may write
    /// more. The next run then begins with the first line.
    pub(super) fn finish<'a>(all: impl Iterator<Item = &'a Self> + Clone) {
        if !all.clone().any(|one| one.lines().is_worth_repeating) {
            for (path, _) in all.filter_map(|one| one.file.as_ref()) {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// The name differs for another cluster, and for a bucket that was created again. A bucket whose id is
/// unknown has no checkpoint.
async fn path_for(client: &Client, bucket: &BucketInfo) -> Option<PathBuf> {
    let seed = tools::ring(client).await.ok()?.ring.seed();
    let name = format!("load-{seed:x}-{:x}", bucket.id?);
    Some(state_dir()?.join(name))
}

fn saved_line(path: &Path, input: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let number = text.strip_prefix(&format!("{:032x} ", xxh3_128(input.as_bytes())))?;
    number.trim_end().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    #[test]
    fn a_checkpoint_passes_only_written_lines_of_the_same_input() {
        let dir = tempfile::tempdir().unwrap();
        let open = |input| Checkpoint::at(dir.path().join("load"), Some(input)).unwrap();
        let run = |unanswered, failed| {
            let checkpoint = open("a");
            let begun: Vec<u64> = (1..=1_000).filter(|line| checkpoint.begin(*line)).collect();
            for line in begun.into_iter().rev().filter(|line| *line != unanswered) {
                if line == failed {
                    checkpoint.left_out(line, &Failure::usage("bad line"));
                } else {
                    checkpoint.written(line);
                }
            }
            checkpoint.lines().skipped
        };
        assert_eq!([run(200, 0), run(0, 500), run(0, 0)], [0, 199, 499]);
        assert_eq!(open("b").lines().skipped, 0);
        assert_eq!(run(0, 0), 0, "the other input may have replaced the values");
        Checkpoint::finish(iter::once(&open("a")));
        assert_eq!(open("a").lines().skipped, 0);
    }
}

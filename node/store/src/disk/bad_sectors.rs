//! Distinguishes a bad sector from an outage of the disk. Both cause `EIO`, but only one has destroyed data.
#![expect(clippy::disallowed_types, reason = "adapters of the real disk may touch files")]

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use rustix::io::Errno;

const SECTOR_BYTES: usize = 4096;
/// How many retries must fail before a sector counts as bad, and the pause before each.
const SECTOR_READ_ATTEMPTS: usize = 20;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The number of retries if all of a file's sectors fail, which more likely indicates a disk outage.
const RETRIES_IF_ALL_SECTORS_FAIL: usize = 120;

pub(crate) fn is_eio(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// The sectors of a file that keep failing while the rest of the disk works.
pub(crate) struct BadSectors {
    pub(crate) file: PathBuf,
    offsets: Vec<u64>,
}

impl BadSectors {
    /// Reads a file of the data directory `dir`, and returns `None` if that succeeds. Otherwise blocks for
    /// at least 20 seconds.
    ///
    /// # Errors
    ///
    /// If the disk fails in other ways too, so that bad sectors cannot be distinguished from an outage.
    pub(crate) fn find(dir: &Path, file: &Path) -> io::Result<Option<Self>> {
        let offsets = unreadable_sector_offsets(file)?;
        if offsets.is_empty() {
            return Ok(None);
        }
        let handle = File::open(file)?;
        let is_whole_file = (offsets.len() * SECTOR_BYTES) as u64 >= handle.metadata()?.len();
        let check_disk = || {
            if is_whole_file && !is_similar_file_readable(file)? {
                return Err(Errno::IO.into());
            }
            thread::sleep(RETRY_PAUSE);
            // The page cache can serve reads during an outage, but not a sync.
            let mut probe = tempfile::tempfile_in(dir)?;
            probe.write_all(&[0])?;
            probe.sync_all()
        };
        let attempts = if is_whole_file && offsets.len() > 1 {
            RETRIES_IF_ALL_SECTORS_FAIL
        } else {
            SECTOR_READ_ATTEMPTS
        };
        if !fails_on_every_retry(attempts, || read_fails_at(&handle, offsets[0]), check_disk)? {
            return Ok(None);
        }
        let found = Self { file: file.to_owned(), offsets };
        found.check_still_unreadable()?;
        Ok(Some(found))
    }

    /// Fails unless exactly these sectors are still unreadable. Call it before discarding their data.
    pub(crate) fn check_still_unreadable(&self) -> io::Result<()> {
        let is_unchanged = unreadable_sector_offsets(&self.file)? == self.offsets;
        is_unchanged.then_some(()).ok_or_else(|| io::Error::other("the disk fails intermittently"))
    }
}

fn read_fails_at(file: &File, offset: u64) -> io::Result<bool> {
    match file.read_at(&mut [0; SECTOR_BYTES], offset) {
        Err(error) if !is_eio(&error) => Err(error),
        read => Ok(read.is_err()),
    }
}

fn unreadable_sector_offsets(path: &Path) -> io::Result<Vec<u64>> {
    let file = File::open(path)?;
    let mut offsets = Vec::new();
    for offset in (0..file.metadata()?.len()).step_by(SECTOR_BYTES) {
        offsets.extend(read_fails_at(&file, offset)?.then_some(offset));
    }
    Ok(offsets)
}

/// Returns whether a file of the same kind, in the same folder, is readable.
fn is_similar_file_readable(file: &Path) -> io::Result<bool> {
    let paths = file.with_file_name("").read_dir()?.flatten().map(|entry| entry.path());
    let mut same_kind = paths.filter(|path| path.extension() == file.extension());
    Ok(same_kind.any(|path| {
        matches!(File::open(path).and_then(|other| read_fails_at(&other, 0)), Ok(false))
    }))
}

fn fails_on_every_retry(
    attempts: usize,
    mut fails: impl FnMut() -> io::Result<bool>,
    check_disk: impl Fn() -> io::Result<()>,
) -> io::Result<bool> {
    for _ in 0..attempts {
        check_disk()?;
        if !fails()? {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sector_is_bad_only_after_repeated_failures_on_working_disk() {
        let failing = |times: usize| {
            let mut left = 0..times;
            move || Ok(left.next().is_some())
        };
        assert!(fails_on_every_retry(5, failing(5), || Ok(())).unwrap());
        assert!(!fails_on_every_retry(5, failing(4), || Ok(())).unwrap());
        assert!(fails_on_every_retry(5, failing(5), || Err(Errno::IO.into())).is_err());
    }
}

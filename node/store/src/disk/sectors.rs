//! Distinguishes a bad sector from an outage of the disk. Both cause `EIO`, but only one has destroyed data.
#![expect(
    clippy::disallowed_types,
    reason = "adapters of the real disk may touch files"
)]

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    thread,
    time::Duration,
};

use rustix::io::Errno;

const SECTOR_BYTES: usize = 4096;
/// How often a sector must fail again to count as bad, and the pause before each attempt.
const ATTEMPTS: usize = 20;
const PAUSE: Duration = Duration::from_secs(1);

pub(crate) fn is_eio(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Returns whether a sector of `file` keeps failing for 20 seconds, while other sectors are readable and
/// the data directory `dir` accepts writes.
///
/// # Errors
///
/// If the disk does not work well enough to tell.
pub(crate) fn has_bad_sector(dir: &Path, file: &Path) -> io::Result<bool> {
    let file = File::open(file)?;
    let read = |offset| file.read_at(&mut [0; SECTOR_BYTES], offset).map(drop);
    // The page cache can serve reads during an outage, but not a sync.
    let check_disk = || {
        thread::sleep(PAUSE);
        let mut probe = tempfile::tempfile_in(dir)?;
        probe.write_all(&[0])?;
        probe.sync_all()
    };
    keeps_failing(file.metadata()?.len(), read, check_disk)
}

fn keeps_failing(
    length: u64,
    read: impl Fn(u64) -> io::Result<()>,
    check_disk: impl Fn() -> io::Result<()>,
) -> io::Result<bool> {
    let sectors = || (0..length).step_by(SECTOR_BYTES);
    for offset in sectors() {
        let mut failures = 0;
        while let Err(error) = read(offset) {
            if !is_eio(&error) || sectors().all(|other| read(other).is_err()) {
                return Err(error);
            }
            if failures == ATTEMPTS {
                return Ok(true);
            }
            check_disk()?;
            failures += 1;
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn sector_is_bad_only_if_it_keeps_failing_on_a_working_disk() {
        let eio = || Err(Errno::IO.into());
        let failing = |times: usize| {
            let left = Cell::new(times);
            move |offset| match offset {
                4096 if left.replace(left.get().saturating_sub(1)) > 0 => eio(),
                _ => Ok(()),
            }
        };
        assert!(keeps_failing(9_000, failing(usize::MAX), || Ok(())).unwrap());
        assert!(!keeps_failing(9_000, failing(ATTEMPTS), || Ok(())).unwrap());
        assert!(keeps_failing(9_000, failing(usize::MAX), eio).is_err());
        assert!(keeps_failing(9_000, |_| eio(), || Ok(())).is_err());
    }
}

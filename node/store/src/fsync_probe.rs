//! Measures how long this disk takes to make four kilobytes durable.
//!
//! Benchmark results for durable writes depend on this latency.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "measures the real disk with the real clock"
)]

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
    time::{Duration, Instant},
};

const FDATASYNC_SAMPLES: usize = 200;

/// The median time of 200 `fdatasync` calls, each after appending 4 KiB to a file in `dir`.
pub fn median_fdatasync_latency(dir: &Path) -> io::Result<Duration> {
    let mut times = time_fdatasync_calls(&tempfile::tempfile_in(dir)?)?;
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

fn time_fdatasync_calls(mut file: &File) -> io::Result<Vec<Duration>> {
    let block = [0x5a; 4096];
    (0..FDATASYNC_SAMPLES)
        .map(|_| {
            file.write_all(&block)?;
            let start = Instant::now();
            file.sync_data()?;
            Ok(start.elapsed())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fdatasync_probe_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Duration::ZERO < median_fdatasync_latency(dir.path()).unwrap());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

//! Runs a test again in a child process, to give it a small disk or to kill it.
//!
//! Such tests are ignored by default, and run separately with `--ignored`: they need a user namespace, and a
//! child process briefly inherits the directory locks of other tests.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

pub(crate) const SMALL_TMPFS_BYTES: usize = 64 << 20;

/// Returns the arguments that make the test program run only the current test.
pub(super) fn current_test_args() -> [String; 3] {
    ["--ignored", "--exact", thread::current().name().unwrap()].map(String::from)
}

/// Runs the current test again with a small tmpfs for its temporary files. Returns the mount point in the
/// child process only.
pub(crate) fn rerun_on_small_disk() -> Option<PathBuf> {
    if env::var_os("SMALL_DISK").is_some() {
        return Some(env::temp_dir());
    }
    let disk = tempfile::tempdir().unwrap();
    let script = format!(
        "mount -t tmpfs -o size={SMALL_TMPFS_BYTES},nr_inodes=500 tmpfs \"$TMPDIR\" && exec \"$0\" \"$@\""
    );
    let output = Command::new("unshare")
        .args(["-rm", "sh", "-c", &script])
        .arg(env::current_exe().unwrap())
        .args(current_test_args())
        .envs([("TMPDIR", disk.path()), ("SMALL_DISK", Path::new("1"))])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
    None
}

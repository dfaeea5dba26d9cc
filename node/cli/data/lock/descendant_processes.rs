//! Finds the descendants of this process in `/proc`. A child can leave its process group and session, but it
//! remains our descendant because this process is a subreaper (`PR_SET_CHILD_SUBREAPER`).

use std::{fs, thread, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use procfs_core::{FromRead as _, process::Stat};

/// The pause before the next search for processes that have survived, or were forked meanwhile.
pub(super) const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the descendants of this process, parents first, excluding the subtrees rooted at `spared`.
pub(super) fn descendants(spared: &[i32]) -> Vec<Stat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<_> = entries
        .filter_map(|entry| Stat::from_file(entry.path().join("stat")).ok())
        .filter(|process| !spared.contains(&process.pid))
        .collect();
    let mut found = Vec::new();
    let mut parents = vec![Pid::this().as_raw()];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.ppid == parent) {
            parents.push(child.pid);
            found.push(child);
        }
    }
    found
}

/// Kills the [`descendants`], and returns when none of them runs.
pub(super) fn kill_descendants(spared: &[i32]) {
    loop {
        let found = descendants(spared);
        for process in &found {
            let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
        }
        if found.iter().all(|process| process.state == 'Z') {
            return;
        }
        thread::sleep(KILL_RETRY_INTERVAL);
    }
}

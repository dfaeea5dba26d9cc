//! Finds the descendants of this process in `/proc`. A child can leave its process group and session, but it
//! remains our descendant because this process is a subreaper (`PR_SET_CHILD_SUBREAPER`).

use std::{fs, thread, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// The pause before the next search for processes that have survived, or were forked meanwhile.
pub(super) const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The relevant fields of `/proc/PID/stat`.
pub(super) struct ProcStat {
    pub(super) id: Pid,
    parent: Pid,
    pub(super) group: Pid,
    /// The foreground process group of the controlling terminal, if there is a terminal.
    pub(super) foreground: Option<Pid>,
    is_zombie: bool,
}

impl ProcStat {
    /// Returns `None` if the process is gone.
    pub(super) fn read_proc_stat(id: Pid) -> Option<Self> {
        let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // Split after the last `)`, because the process name before it may contain any character.
        let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let [state, parent, group, _session, _terminal, foreground, ..] = fields[..] else {
            return None;
        };
        Some(Self {
            id,
            parent: parse_pid(parent)?,
            group: parse_pid(group)?,
            foreground: parse_pid(foreground).filter(|group| group.as_raw() > 0),
            is_zombie: state == "Z",
        })
    }
}

fn parse_pid(text: &str) -> Option<Pid> {
    text.parse().ok().map(Pid::from_raw)
}

/// Returns the descendants of this process, parents first, excluding the subtrees rooted at `spared`.
pub(super) fn descendants(spared: &[Pid]) -> Vec<ProcStat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<_> = entries
        .filter_map(|entry| parse_pid(entry.file_name().to_str()?))
        .filter(|id| !spared.contains(id))
        .filter_map(ProcStat::read_proc_stat)
        .collect();
    let mut found = Vec::new();
    let mut parents = vec![Pid::this()];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == parent) {
            parents.push(child.id);
            found.push(child);
        }
    }
    found
}

/// Kills the [`descendants`], and returns when none of them runs.
pub(super) fn kill_descendants(spared: &[Pid]) {
    loop {
        let found = descendants(spared);
        for process in &found {
            let _ = kill(process.id, Signal::SIGKILL);
        }
        if found.iter().all(|process| process.is_zombie) {
            return;
        }
        thread::sleep(KILL_RETRY_INTERVAL);
    }
}

//! Finds the directory for the user's state.

use std::{env, fs::DirBuilder, os::unix::fs::DirBuilderExt as _, path::PathBuf};

/// Returns the directory for the shell's history, `--context last` and the checkpoints of restores. Creates
/// it if necessary.
pub(crate) fn state_dir() -> Option<PathBuf> {
    let state = env::var_os("XDG_STATE_HOME").filter(|path| !path.is_empty());
    let state = state.map(PathBuf::from);
    let state = state.or_else(|| Some(env::home_dir()?.join(".local/state")))?;
    let dir = state.join("quorate");
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).ok()?;
    Some(dir)
}

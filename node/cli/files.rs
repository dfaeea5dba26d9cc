//! Replaces files atomically, and finds the directory for the user's state.

use std::{
    env,
    fs::{DirBuilder, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

/// The start of the name of a file that [`replace_file`] is writing. A killed process may leave such
/// a file behind.
pub(crate) const TEMP_FILE_PREFIX: &str = ".quorate-draft-";

/// Creates or replaces a file, with the permissions `mode` less the umask. A reader sees either the
/// old content or the new one. On success, the new content survives a power cut.
pub(crate) fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or_else(|| Path::new("."));
    let mut temp = tempfile::Builder::new()
        .prefix(TEMP_FILE_PREFIX)
        .permissions(Permissions::from_mode(mode))
        .tempfile_in(dir)?;
    temp.as_file_mut().write_all(bytes)?;
    // Sync before the rename, or a power cut could leave an empty file under the final name.
    temp.as_file().sync_all()?;
    temp.persist(path)?;
    File::open(dir)?.sync_all()
}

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

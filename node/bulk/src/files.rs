//! Replaces files atomically.

use std::{
    fs::{File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

/// The start of the name of a file that [`replace_file`] is writing. A killed process may leave such
/// a file behind.
pub(crate) const TEMP_FILE_PREFIX: &str = ".quorate-draft-";

/// Creates or replaces a file, with the permissions `mode` less the umask. A reader sees either the
/// old content or the new one. On success, the new content survives a power cut.
pub fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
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

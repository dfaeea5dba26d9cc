//! Moves the default data directory of a packaged node out of `/etc`.
//!
//! The files of `quorate init` serve both in a directory of their own and in `/etc/quorate`, so only the node
//! can decide.

use std::{
    io,
    path::{self, Path, PathBuf},
};

/// Returns the directory that a configuration means by `data_dir`.
pub(super) fn resolve(data_dir: &Path) -> PathBuf {
    replace_if_unused(data_dir, Path::new("/etc/quorate/data"), Path::new("/var/lib/quorate"))
}

/// Replaces `default` only if it does not exist, so that a node that has its data there keeps it. A link to
/// a volume that is not mounted counts as existing.
fn replace_if_unused(data_dir: &Path, default: &Path, replacement: &Path) -> PathBuf {
    let is_unused = path::absolute(data_dir).is_ok_and(|dir| dir == default)
        && default.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    if is_unused { replacement } else { data_dir }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_default_directory_is_replaced() {
        let etc = tempfile::tempdir().unwrap();
        let (default, other) = (etc.path().join("data"), etc.path().join("other"));
        let state = Path::new("/state");
        assert_eq!(replace_if_unused(&default, &default, state), state);
        assert_eq!(replace_if_unused(&other, &default, state), other);
        std::os::unix::fs::symlink("unmounted", &default).unwrap();
        assert_eq!(replace_if_unused(&default, &default, state), default);
    }
}

//! The manifests of backups. Their checksum is optional, and the corpus leaves it out.

use std::path::Path;

/// A manifest that is accepted names only files directly in its own directory.
pub(crate) fn run(input: &[u8]) -> Option<()> {
    for file in quorate_node::cli::files_of_backup(input)? {
        assert!(
            Path::new(&file)
                .file_name()
                .is_some_and(|name| name == file.as_str()),
            "{file:?}"
        );
    }
    Some(())
}

//! Fuzzes the parser of backup manifests. The corpus omits their optional checksum.

use std::path::Path;

/// Checks that an accepted manifest cannot refer to files outside its own directory.
pub(crate) fn run(input: &[u8]) -> Option<()> {
    for file in quorate_node::cli::files_of_backup(input)? {
        assert!(Path::new(&file).file_name().is_some_and(|name| name == file.as_str()), "{file:?}");
    }
    Some(())
}

//! Faults of whole data directories, which a caller may also request by name.

/// Fault classes that affect a whole data directory. Seeds draw all except `lying_disk`, which Quorate is not
/// designed to survive. `--extras` enables each by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each class of fault is there or not")]
pub struct DirFaults {
    /// A node's disk is replaced by an empty one.
    pub wipe: bool,
    /// A node's data directory returns to an earlier state, as from a backup.
    pub restore: bool,
    /// A disk acknowledges a write and keeps the old version, or writes it over another key. The node then
    /// forgets a dot that it has issued, and cannot detect that.
    pub lying_disk: bool,
    /// The end of a journal is lost although it was synced.
    pub corrupt_journal: bool,
    /// A node is given a copy of another node's data directory. It rejects that, and then gets an empty one.
    pub cloned_directory: bool,
}

impl DirFaults {
    /// No fault of a whole data directory.
    pub const NONE: Self = Self {
        wipe: false,
        restore: false,
        lying_disk: false,
        corrupt_journal: false,
        cloned_directory: false,
    };

    /// Returns the names of the enabled classes, as [`parse`](Self::parse) reads them; empty if there
    /// are none.
    #[must_use]
    pub fn names(self) -> String {
        let all = [
            (self.wipe, "wipe"),
            (self.restore, "restore"),
            (self.lying_disk, "lying_disk"),
            (self.corrupt_journal, "damaged_journal"),
            (self.cloned_directory, "clone"),
        ];
        let on = all.into_iter().filter_map(|(on, name)| on.then_some(name));
        on.collect::<Vec<_>>().join(",")
    }

    /// Parses names separated by commas; `None` if a name is unknown.
    #[must_use]
    pub fn parse(names: &str) -> Option<Self> {
        let mut faults = Self::NONE;
        for name in names.split(',').filter(|name| !name.is_empty()) {
            match name {
                "wipe" => faults.wipe = true,
                "restore" => faults.restore = true,
                "lying_disk" => faults.lying_disk = true,
                "damaged_journal" => faults.corrupt_journal = true,
                "clone" => faults.cloned_directory = true,
                _ => return None,
            }
        }
        Some(faults)
    }
}

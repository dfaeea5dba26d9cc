//! Decides whether a process may continue under the uuid of its data directory.
//!
//! Every member keeps a table of all members' directories, with the last known incarnation of each.
//! A process announces its directory before its copies and votes count. A member refuses the
//! directory if it knows a later incarnation than the directory remembers, if the directory is
//! known under another member's name, or if it is known to be cloned. Such a directory was
//! restored, rolled back or copied, and must not continue under its uuid.
//!
//! A member stores an announcement before it answers, and passes it on, so that members that were
//! down learn it too.
//!
//! Not decided here: what a refused directory does, and how many members must have registered one.

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes};
use quorate_ring::{MEMBERS_MAX, NodeId, NodeUuid};
use serde::{Deserialize, Serialize};

use super::{Identity, Incarnations};
use crate::storage::fact::Format;

/// Key of the incarnation table in [`Table::Meta`](crate::storage::Table::Meta).
pub const META_INCARNATIONS_KEY: &[u8] = b"register";
/// How many directories are remembered for one member. Once there were more, a member that was down
/// may refuse a new directory, because it could be an old one that was forgotten.
pub const DIRECTORIES_MAX: usize = 16;
const FORMAT: Format = Format {
    magic: *b"QREG",
    version: 1,
};

/// A process's announcement of its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// Uuid of the data directory.
    pub uuid: NodeUuid,
    /// How many times the directory has been opened.
    pub boot: u64,
    /// The last incarnations of the directory.
    pub incarnations: Incarnations,
}

/// The last known incarnation of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownIncarnation {
    /// The member that the directory belongs to.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// Uuid of the directory.
    #[serde(rename = "d")]
    pub uuid: NodeUuid,
    /// Number of the incarnation.
    #[serde(rename = "l")]
    pub number: u64,
    /// Random mark of the incarnation.
    #[serde(rename = "m")]
    pub mark: u64,
    /// True if two copies of the directory were used: no process may continue under this uuid.
    #[serde(rename = "b")]
    pub cloned: bool,
}

/// The answer to an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Opinion {
    /// The directory continues from the last known incarnation, or the member is new.
    Welcome,
    /// The directory is accepted, but the member has had another directory before.
    Another,
    /// The process must not continue under the directory's uuid.
    Refused,
}

/// The known directories of all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IncarnationTable {
    /// The directories of each member. The one announced last is at the end.
    known_incarnations: BTreeMap<NodeId, Vec<KnownIncarnation>>,
}

impl IncarnationTable {
    /// Handles an announcement. The flag is true if the table has changed.
    pub(crate) fn hear(&mut self, node: NodeId, who: &Announcement) -> (Opinion, bool) {
        if self.is_of_another(node, who.uuid) || !self.has_room(node) {
            return (Opinion::Refused, false);
        }
        let known_incarnations = self.known_incarnations.entry(node).or_default();
        let (number, mark) = who.incarnations.newest();
        let Some(at) = known_incarnations
            .iter()
            .position(|known| known.uuid == who.uuid)
        else {
            if known_incarnations.len() == DIRECTORIES_MAX {
                // An old directory may have been forgotten here. Only a first boot proves that this
                // one is new.
                if who.boot != 1 {
                    return (Opinion::Refused, false);
                }
                known_incarnations.remove(0);
            }
            let uuid = who.uuid;
            let cloned = false;
            known_incarnations.push(KnownIncarnation {
                node,
                uuid,
                number,
                mark,
                cloned,
            });
            return (welcome(known_incarnations), true);
        };
        let known = &mut known_incarnations[at];
        if known.cloned {
            return (Opinion::Refused, false);
        }
        if who.incarnations.include(known.number, known.mark) == Some(false) {
            // Two histories with the same incarnation number: the directory exists twice.
            known.cloned = known.number <= number;
            return (Opinion::Refused, known.cloned);
        }
        let news = (known.number, known.mark) != (number, mark);
        (known.number, known.mark) = (number, mark);
        (welcome(known_incarnations), news)
    }

    /// Merges what another member knows. True if the table has changed.
    pub(crate) fn take(&mut self, told: &KnownIncarnation) -> bool {
        if self.is_of_another(told.node, told.uuid) || !self.has_room(told.node) {
            return false;
        }
        let known_incarnations = self.known_incarnations.entry(told.node).or_default();
        match known_incarnations
            .iter()
            .position(|known| known.uuid == told.uuid)
        {
            Some(at) => {
                let known = &mut known_incarnations[at];
                let before = *known;
                if known.number < told.number {
                    (known.number, known.mark) = (told.number, told.mark);
                }
                known.cloned |= told.cloned;
                *known != before
            }
            None if known_incarnations.len() < DIRECTORIES_MAX => {
                // A report may be old, so only announcements put a directory at the end.
                known_incarnations.insert(0, *told);
                true
            }
            None => false,
        }
    }

    /// Notes that two copies of a directory were used. True if the table has changed.
    pub(crate) fn mark_cloned(&mut self, node: NodeId, uuid: NodeUuid) -> bool {
        let known_incarnations = self.known_incarnations.get_mut(&node).into_iter().flatten();
        let mut found = known_incarnations.filter(|known| known.uuid == uuid && !known.cloned);
        found.next().is_some_and(|known| {
            known.cloned = true;
            true
        })
    }

    /// The member's last known directory.
    pub(crate) fn last(&self, node: NodeId) -> Option<NodeUuid> {
        let known_incarnations = self.known_incarnations.get(&node)?;
        known_incarnations.last().map(|known| known.uuid)
    }

    /// The member's directory, if only one is known and that was never cloned.
    pub(crate) fn only(&self, node: NodeId) -> Option<NodeUuid> {
        match self.known_incarnations.get(&node).map(Vec::as_slice) {
            Some([one]) if !one.cloned => Some(one.uuid),
            Some(_) | None => None,
        }
    }

    /// The last known incarnation of every directory.
    pub(crate) fn known_incarnations(&self) -> impl Iterator<Item = &KnownIncarnation> {
        self.known_incarnations.values().flatten()
    }

    /// Drops nodes that are no longer in the cluster.
    pub(crate) fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.known_incarnations.retain(|node, _| keep(*node));
    }

    fn has_room(&self, node: NodeId) -> bool {
        self.known_incarnations.len() < 2 * MEMBERS_MAX
            || self.known_incarnations.contains_key(&node)
    }

    fn is_of_another(&self, node: NodeId, uuid: NodeUuid) -> bool {
        let mut known_incarnations = self.known_incarnations();
        known_incarnations.any(|known| known.node != node && known.uuid == uuid)
    }

    /// Encodes the table for the disk.
    pub(crate) fn to_bytes(&self) -> Bytes {
        FORMAT.encode(|out| {
            for known in self.known_incarnations() {
                out.put_u64_le(known.node.get());
                out.put_u128_le(known.uuid.get());
                out.put_u64_le(known.number);
                out.put_u64_le(known.mark);
                out.put_u8(u8::from(known.cloned));
            }
        })
    }

    /// The reverse of [`to_bytes`](Self::to_bytes). Damaged bytes give an empty table, because the
    /// other members know the same.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let mut incarnation_table = Self::default();
        let body = FORMAT.decode(bytes).unwrap_or_default();
        for incarnation in body.as_chunks::<KNOWN_BYTES>().0 {
            let word = |at: usize| {
                let bytes: [u8; 8] = std::array::from_fn(|byte| incarnation[at + byte]);
                u64::from_le_bytes(bytes)
            };
            let node = NodeId::new(word(0));
            let incarnation = KnownIncarnation {
                node,
                uuid: NodeUuid::new(u128::from(word(16)) << 64 | u128::from(word(8))),
                number: word(24),
                mark: word(32),
                cloned: incarnation[40] != 0,
            };
            incarnation_table
                .known_incarnations
                .entry(node)
                .or_default()
                .push(incarnation);
        }
        incarnation_table
    }
}

/// True if a stored incarnation table knows a later incarnation of a directory than the directory's
/// stored identity. Then the directory is a copy, or was rolled back.
#[must_use]
pub fn knows_better(incarnation_table: &[u8], identity: &[u8]) -> bool {
    let incarnation_table = IncarnationTable::from_bytes(incarnation_table);
    let Ok(identity) = Identity::stored(identity) else {
        return false;
    };
    let later = |incarnation: &KnownIncarnation| {
        incarnation.uuid == identity.uuid
            && identity
                .incarnations
                .include(incarnation.number, incarnation.mark)
                == Some(false)
    };
    incarnation_table.known_incarnations().any(later)
}

const KNOWN_BYTES: usize = 8 + 16 + 8 + 8 + 1;

fn welcome(known_incarnations: &[KnownIncarnation]) -> Opinion {
    if known_incarnations.len() == 1 {
        Opinion::Welcome
    } else {
        Opinion::Another
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    const NODE: NodeId = NodeId::new(2);
    const UUID: NodeUuid = NodeUuid::new(7);

    fn who(uuid: NodeUuid, boot: u64, marks: &[u64]) -> Announcement {
        let incarnations = marks
            .iter()
            .copied()
            .fold(Incarnations::default(), Incarnations::and);
        Announcement {
            uuid,
            boot,
            incarnations,
        }
    }

    #[test]
    fn a_directory_that_goes_on_is_welcome() {
        let mut incarnation_table = IncarnationTable::default();
        assert_eq!(
            incarnation_table.hear(NODE, &who(UUID, 1, &[1])),
            (Opinion::Welcome, true)
        );
        assert_eq!(
            incarnation_table.hear(NODE, &who(UUID, 1, &[1])),
            (Opinion::Welcome, false)
        );
        assert_eq!(
            incarnation_table.hear(NODE, &who(UUID, 2, &[1, 2])),
            (Opinion::Welcome, true)
        );
        let later: Vec<u64> = (1..40).collect();
        assert_eq!(
            incarnation_table.hear(NODE, &who(UUID, 9, &later)),
            (Opinion::Welcome, true)
        );
        assert_eq!(incarnation_table.only(NODE), Some(UUID));
    }

    #[test]
    fn a_directory_that_forgot_a_life_is_refused() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.hear(NODE, &who(UUID, 2, &[1, 2, 3]));
        // Rolled back to the second incarnation, then started twice.
        assert_eq!(
            incarnation_table.hear(NODE, &who(UUID, 2, &[1, 2])).0,
            Opinion::Refused
        );
        assert_eq!(
            incarnation_table.hear(NODE, &who(UUID, 3, &[1, 2, 9])),
            (Opinion::Refused, true)
        );
        assert_eq!(
            incarnation_table
                .hear(NODE, &who(UUID, 4, &[1, 2, 9, 10]))
                .0,
            Opinion::Refused
        );
        // Now the original may not continue either.
        assert_eq!(
            incarnation_table.hear(NODE, &who(UUID, 3, &[1, 2, 3, 4])).0,
            Opinion::Refused
        );
        assert_eq!(incarnation_table.only(NODE), None);
    }

    #[test]
    fn a_new_directory_is_another_and_the_old_one_does_not_return() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.hear(NODE, &who(UUID, 1, &[1]));
        let other = NodeUuid::new(8);
        assert_eq!(
            incarnation_table.hear(NODE, &who(other, 1, &[5])),
            (Opinion::Another, true)
        );
        assert_eq!(
            (incarnation_table.last(NODE), incarnation_table.only(NODE)),
            (Some(other), None)
        );
        assert_eq!(
            incarnation_table
                .hear(NodeId::new(3), &who(UUID, 1, &[1]))
                .0,
            Opinion::Refused
        );
    }

    #[test]
    fn a_directory_that_was_opened_twice_before_it_was_heard_of_is_another() {
        let mut incarnation_table = IncarnationTable::default();
        let hear = |incarnation_table: &mut IncarnationTable, uuid, boot| {
            let marks: Vec<u64> = (1..=boot).collect();
            incarnation_table
                .hear(NODE, &who(NodeUuid::new(uuid), boot, &marks))
                .0
        };
        assert_eq!(hear(&mut incarnation_table, 1, 1), Opinion::Welcome);
        let many = DIRECTORIES_MAX as u128;
        for uuid in 2..=many {
            assert_eq!(hear(&mut incarnation_table, uuid, 2), Opinion::Another);
        }
        // From now on, a directory that was opened before may be a forgotten one.
        assert_eq!(hear(&mut incarnation_table, many + 1, 1), Opinion::Another);
        assert_eq!(hear(&mut incarnation_table, 1, 2), Opinion::Refused);
        assert_eq!(hear(&mut incarnation_table, many + 1, 2), Opinion::Another);
    }

    #[test]
    fn what_others_tell_counts_too() {
        let (mut one, mut two) = (IncarnationTable::default(), IncarnationTable::default());
        one.hear(NODE, &who(UUID, 1, &[1, 2, 3]));
        two.hear(NODE, &who(UUID, 1, &[1, 2]));
        for incarnation in one.known_incarnations() {
            assert!(two.take(incarnation));
            assert!(!two.take(incarnation));
        }
        assert_eq!(two, one);
        assert_eq!(
            two.hear(NODE, &who(UUID, 2, &[1, 2, 9])).0,
            Opinion::Refused
        );
    }

    #[test]
    fn a_register_survives_its_bytes_and_damage_is_nothing() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.hear(NODE, &who(UUID, 1, &[1, 2, 3]));
        incarnation_table.hear(NODE, &who(NodeUuid::new(u128::MAX - 5), 1, &[4]));
        incarnation_table.hear(NodeId::new(1), &who(NodeUuid::new(1), 1, &[4]));
        incarnation_table.mark_cloned(NODE, UUID);
        let bytes = incarnation_table.to_bytes();
        assert_eq!(IncarnationTable::from_bytes(&bytes), incarnation_table);
        for at in 0..bytes.len() {
            let mut bad = bytes.to_vec();
            bad[at] ^= 4;
            assert_eq!(
                IncarnationTable::from_bytes(&bad),
                IncarnationTable::default()
            );
            assert_eq!(
                IncarnationTable::from_bytes(&bytes[..at]),
                IncarnationTable::default()
            );
        }
    }

    #[test]
    fn a_register_has_these_bytes() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.hear(NODE, &who(UUID, 1, &[1, 2]));
        let bytes = incarnation_table.to_bytes();
        let hex = bytes.iter().fold(String::new(), |mut out, byte| {
            write!(out, "{byte:02x}").unwrap();
            out
        });
        let golden = concat!(
            "515245470100",
            "0200000000000000",
            "07000000000000000000000000000000",
            "0200000000000000",
            "0200000000000000",
            "00",
        );
        assert_eq!(hex[..golden.len()], *golden);
    }
}

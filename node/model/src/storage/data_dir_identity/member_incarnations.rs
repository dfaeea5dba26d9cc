//! Decides whether a process may continue under the uuid of its data directory.
//!
//! Every member keeps a table of all members' directories, with the last known incarnation of each.
//! A process announces its directory before its copies and votes count. A member rejects the
//! directory if it knows a later incarnation than the directory remembers, if the directory is
//! known under another member's name, or if it is known to be cloned. Such a directory was
//! restored, rolled back or copied, and must not continue under its uuid.
//!
//! A member stores an announcement before it responds, and passes it on, so that members that were
//! down learn it too.
//!
//! `peer_registration` decides how many members must accept a directory, and what happens after a rejection.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::{BufMut as _, Bytes};
use quorate_ring::{MEMBERS_MAX, MemberId, NodeUuid};
use serde::{Deserialize, Serialize};

use super::{Identity, IncarnationHistory};
use crate::storage::metadata_framing::MetadataFormat;

/// The key in [`Table::Meta`](crate::storage::Table::Meta) that stores the table of all members' known
/// data directories.
pub const META_INCARNATIONS_KEY: &[u8] = b"register";
/// How many data directories the table remembers for one member. Once there were more, a member that was
/// down may reject a new directory, because it could be an old one that was forgotten.
pub const DATA_DIRS_PER_MEMBER_MAX: usize = 16;
const FORMAT: MetadataFormat = MetadataFormat { magic: *b"QREG", version: 1 };

/// What a process tells other members about its data directory, so that they can detect a rollback or a
/// copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataDirAnnouncement {
    /// Uuid of the data directory.
    pub uuid: NodeUuid,
    /// How many times a process has started on the data directory.
    pub boot: u64,
    /// The latest checkpoints of the data directory's history, each with a random nonce.
    pub incarnations: IncarnationHistory,
}

/// The latest checkpoint (incarnation) that this node knows of a member's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownIncarnation {
    /// The member that the data directory belongs to.
    #[serde(rename = "n")]
    pub node: MemberId,
    /// UUID of the data directory.
    #[serde(rename = "d")]
    pub uuid: NodeUuid,
    /// The sequence number of this checkpoint (incarnation) in the data directory's history, from one.
    #[serde(rename = "l")]
    pub number: u64,
    /// The checkpoint's random id. Copies of a data directory get different ones after they diverge.
    #[serde(rename = "m")]
    pub nonce: u64,
    /// True if two copies of the data directory were used: no process may continue under this UUID.
    #[serde(rename = "b")]
    pub cloned: bool,
}

/// A member's response to a process that announces its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataDirCheckResult {
    /// The data directory is accepted: it was not rolled back or copied, or it belongs to a new member.
    #[serde(rename = "Welcome")]
    Accepted,
    /// The data directory is accepted, but the announcing member has had another one before.
    #[serde(rename = "Another")]
    AcceptedReplacement,
    /// The data directory was rolled back or copied, so the process must stop using its UUID.
    #[serde(rename = "Refused")]
    Rejected,
}

/// The known data directories of all members, each with the last known checkpoint (incarnation) of
/// its history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IncarnationTable {
    /// The data directories of each member. The one announced last is at the end.
    known_incarnations: BTreeMap<MemberId, Vec<KnownIncarnation>>,
    /// The uuids of all these directories.
    uuids: BTreeSet<NodeUuid>,
}

impl IncarnationTable {
    /// Checks whether the data directory that `node` announces was rolled back or copied, and
    /// records it. Returns the verdict, and whether the table has changed.
    pub fn check_rollback_or_clone(
        &mut self,
        node: MemberId,
        announcement: &DataDirAnnouncement,
    ) -> (DataDirCheckResult, bool) {
        if self.is_uuid_of_other_node(node, announcement.uuid)
            || !self.has_capacity_for_member(node)
        {
            return (DataDirCheckResult::Rejected, false);
        }
        let known_incarnations = self.known_incarnations.entry(node).or_default();
        let (number, nonce) = announcement.incarnations.newest();
        let Some(at) = known_incarnations.iter().position(|known| known.uuid == announcement.uuid)
        else {
            if known_incarnations.len() == DATA_DIRS_PER_MEMBER_MAX {
                // The member's list of data directories is full, so this unknown one could be an old one that
                // was dropped from the list. Only a boot counter of 1 proves that it is new.
                if announcement.boot != 1 {
                    return (DataDirCheckResult::Rejected, false);
                }
                self.uuids.remove(&known_incarnations.remove(0).uuid);
            }
            let uuid = announcement.uuid;
            self.uuids.insert(uuid);
            let cloned = false;
            known_incarnations.push(KnownIncarnation { node, uuid, number, nonce, cloned });
            return (accepted_data_dir_result(known_incarnations), true);
        };
        let known = &mut known_incarnations[at];
        if known.cloned {
            return (DataDirCheckResult::Rejected, false);
        }
        if announcement.incarnations.contains(known.number, known.nonce) == Some(false) {
            // The data directory lacks the checkpoint that we know. If it has another checkpoint
            // with that number, two copies of it were in use. Otherwise it was only rolled back.
            known.cloned = known.number <= number;
            return (DataDirCheckResult::Rejected, known.cloned);
        }
        let has_changed = (known.number, known.nonce) != (number, nonce);
        known.number = number;
        known.nonce = nonce;
        (accepted_data_dir_result(known_incarnations), has_changed)
    }

    /// Merges an entry from another member's table into this table. True if this table has changed.
    pub fn merge_entry(&mut self, reported: &KnownIncarnation) -> bool {
        if self.is_uuid_of_other_node(reported.node, reported.uuid)
            || !self.has_capacity_for_member(reported.node)
        {
            return false;
        }
        let known_incarnations = self.known_incarnations.entry(reported.node).or_default();
        match known_incarnations.iter().position(|known| known.uuid == reported.uuid) {
            Some(at) => {
                let known = &mut known_incarnations[at];
                let before = *known;
                if known.number < reported.number {
                    known.number = reported.number;
                    known.nonce = reported.nonce;
                }
                known.cloned |= reported.cloned;
                *known != before
            }
            None if known_incarnations.len() < DATA_DIRS_PER_MEMBER_MAX => {
                // Another member's report may be old, so insert it at the front: the last entry
                // counts as the node's current data directory.
                known_incarnations.insert(0, *reported);
                self.uuids.insert(reported.uuid);
                true
            }
            None => false,
        }
    }

    /// Records that two copies of a data directory were used. True if the table has changed.
    pub fn mark_cloned(&mut self, node: MemberId, uuid: NodeUuid) -> bool {
        let known_incarnations = self.known_incarnations.get_mut(&node).into_iter().flatten();
        let mut found = known_incarnations.filter(|known| known.uuid == uuid && !known.cloned);
        found.next().is_some_and(|known| {
            known.cloned = true;
            true
        })
    }

    /// Returns the UUID of the member's latest known data directory.
    pub fn latest_data_dir_uuid(&self, node: MemberId) -> Option<NodeUuid> {
        let known_incarnations = self.known_incarnations.get(&node)?;
        known_incarnations.last().map(|known| known.uuid)
    }

    /// Returns the UUID of the member's data directory, if only one is known and it was never cloned.
    pub fn sole_data_dir_uuid(&self, node: MemberId) -> Option<NodeUuid> {
        match self.known_incarnations.get(&node).map(Vec::as_slice) {
            Some([one]) if !one.cloned => Some(one.uuid),
            Some(_) | None => None,
        }
    }

    /// Returns the last known checkpoint (incarnation) of every member's data directories.
    pub(crate) fn known_incarnations(&self) -> impl Iterator<Item = &KnownIncarnation> {
        self.known_incarnations.values().flatten()
    }

    /// Returns all known incarnations, starting after the member `last` and wrapping around.
    pub fn iter_wrapping_after_member(
        &self,
        last: MemberId,
    ) -> impl Iterator<Item = &KnownIncarnation> {
        let later = self.known_incarnations.range((Excluded(last), Unbounded));
        let all = later.chain(self.known_incarnations.range(..=last));
        all.flat_map(|(_, known)| known)
    }

    /// Drops nodes that are no longer in the cluster.
    pub fn retain(&mut self, keep: impl Fn(MemberId) -> bool) {
        for (_, dropped) in self.known_incarnations.extract_if(.., |node, _| !keep(*node)) {
            for known in dropped {
                self.uuids.remove(&known.uuid);
            }
        }
    }

    fn has_capacity_for_member(&self, node: MemberId) -> bool {
        self.known_incarnations.len() < 2 * MEMBERS_MAX
            || self.known_incarnations.contains_key(&node)
    }

    fn is_uuid_of_other_node(&self, node: MemberId, uuid: NodeUuid) -> bool {
        let mut own = self.known_incarnations.get(&node).into_iter().flatten();
        !own.any(|known| known.uuid == uuid) && self.uuids.contains(&uuid)
    }

    /// Encodes the table for the disk.
    pub fn to_bytes(&self) -> Bytes {
        FORMAT.encode(|out| {
            for known in self.known_incarnations() {
                out.put_u64_le(known.node.get());
                out.put_u128_le(known.uuid.get());
                out.put_u64_le(known.number);
                out.put_u64_le(known.nonce);
                out.put_u8(u8::from(known.cloned));
            }
        })
    }

    /// Decodes a table from [`to_bytes`](Self::to_bytes). Corrupt bytes give an empty table, which the
    /// other members fill again.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let mut incarnation_table = Self::default();
        let body = FORMAT.decode(bytes).unwrap_or_default();
        for incarnation in body.as_chunks::<ENCODED_ENTRY_BYTES>().0 {
            let word = |at: usize| {
                let bytes: [u8; 8] = std::array::from_fn(|byte| incarnation[at + byte]);
                u64::from_le_bytes(bytes)
            };
            let node = MemberId::new(word(0));
            let incarnation = KnownIncarnation {
                node,
                uuid: NodeUuid::new(u128::from(word(16)) << 64 | u128::from(word(8))),
                number: word(24),
                nonce: word(32),
                cloned: incarnation[40] != 0,
            };
            incarnation_table.uuids.insert(incarnation.uuid);
            incarnation_table.known_incarnations.entry(node).or_default().push(incarnation);
        }
        incarnation_table
    }
}

/// True if the encoded table knows a later checkpoint (incarnation) of a data directory than the
/// directory's own encoded `identity` does. Then the directory is a copy, or was rolled back.
#[must_use]
pub fn knows_later_incarnation(incarnation_table: &[u8], identity: &[u8]) -> bool {
    let incarnation_table = IncarnationTable::from_bytes(incarnation_table);
    let Ok(identity) = Identity::from_bytes(identity) else {
        return false;
    };
    let later = |incarnation: &KnownIncarnation| {
        incarnation.uuid == identity.uuid
            && identity.incarnations.contains(incarnation.number, incarnation.nonce) == Some(false)
    };
    incarnation_table.known_incarnations().any(later)
}

const ENCODED_ENTRY_BYTES: usize = 8 + 16 + 8 + 8 + 1;

fn accepted_data_dir_result(known_incarnations: &[KnownIncarnation]) -> DataDirCheckResult {
    if known_incarnations.len() == 1 {
        DataDirCheckResult::Accepted
    } else {
        DataDirCheckResult::AcceptedReplacement
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    const NODE: MemberId = MemberId::new(2);
    const UUID: NodeUuid = NodeUuid::new(7);

    fn announcement(uuid: NodeUuid, boot: u64, nonces: &[u64]) -> DataDirAnnouncement {
        let incarnations = nonces
            .iter()
            .copied()
            .fold(IncarnationHistory::default(), IncarnationHistory::with_next_incarnation);
        DataDirAnnouncement { uuid, boot, incarnations }
    }

    #[test]
    fn directory_with_continuous_history_is_accepted() {
        let mut incarnation_table = IncarnationTable::default();
        assert_eq!(
            incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 1, &[1])),
            (DataDirCheckResult::Accepted, true)
        );
        assert_eq!(
            incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 1, &[1])),
            (DataDirCheckResult::Accepted, false)
        );
        assert_eq!(
            incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 2, &[1, 2])),
            (DataDirCheckResult::Accepted, true)
        );
        let later: Vec<u64> = (1..40).collect();
        assert_eq!(
            incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 9, &later)),
            (DataDirCheckResult::Accepted, true)
        );
        assert_eq!(incarnation_table.sole_data_dir_uuid(NODE), Some(UUID));
    }

    #[test]
    fn rolled_back_or_cloned_directory_is_rejected() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 2, &[1, 2, 3]));
        // The data directory was rolled back to its second checkpoint, and then started twice.
        assert_eq!(
            incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 2, &[1, 2])).0,
            DataDirCheckResult::Rejected
        );
        assert_eq!(
            incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 3, &[1, 2, 9])),
            (DataDirCheckResult::Rejected, true)
        );
        assert_eq!(
            incarnation_table
                .check_rollback_or_clone(NODE, &announcement(UUID, 4, &[1, 2, 9, 10]))
                .0,
            DataDirCheckResult::Rejected
        );
        // The copy was detected, so now the original data directory is rejected too.
        assert_eq!(
            incarnation_table
                .check_rollback_or_clone(NODE, &announcement(UUID, 3, &[1, 2, 3, 4]))
                .0,
            DataDirCheckResult::Rejected
        );
        assert_eq!(incarnation_table.sole_data_dir_uuid(NODE), None);
    }

    #[test]
    fn directory_can_be_replaced_but_not_used_by_other_node() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 1, &[1]));
        let other = NodeUuid::new(8);
        assert_eq!(
            incarnation_table.check_rollback_or_clone(NODE, &announcement(other, 1, &[5])),
            (DataDirCheckResult::AcceptedReplacement, true)
        );
        assert_eq!(
            (
                incarnation_table.latest_data_dir_uuid(NODE),
                incarnation_table.sole_data_dir_uuid(NODE)
            ),
            (Some(other), None)
        );
        assert_eq!(
            incarnation_table
                .check_rollback_or_clone(MemberId::new(3), &announcement(UUID, 1, &[1]))
                .0,
            DataDirCheckResult::Rejected
        );
    }

    #[test]
    fn unknown_used_data_dir_is_accepted_only_while_none_can_have_been_forgotten() {
        let mut incarnation_table = IncarnationTable::default();
        let announce = |incarnation_table: &mut IncarnationTable, uuid, boot| {
            let nonces: Vec<u64> = (1..=boot).collect();
            incarnation_table
                .check_rollback_or_clone(NODE, &announcement(NodeUuid::new(uuid), boot, &nonces))
                .0
        };
        assert_eq!(announce(&mut incarnation_table, 1, 1), DataDirCheckResult::Accepted);
        let many = DATA_DIRS_PER_MEMBER_MAX as u128;
        for uuid in 2..=many {
            assert_eq!(
                announce(&mut incarnation_table, uuid, 2),
                DataDirCheckResult::AcceptedReplacement
            );
        }
        // The table is full, so it rejects an unknown directory that has booted before: it may have
        // dropped it.
        assert_eq!(
            announce(&mut incarnation_table, many + 1, 1),
            DataDirCheckResult::AcceptedReplacement
        );
        assert_eq!(announce(&mut incarnation_table, 1, 2), DataDirCheckResult::Rejected);
        assert_eq!(
            announce(&mut incarnation_table, many + 1, 2),
            DataDirCheckResult::AcceptedReplacement
        );
    }

    #[test]
    fn data_dir_rollback_is_detected_from_history_learned_from_peer() {
        let mut one = IncarnationTable::default();
        let mut two = IncarnationTable::default();
        one.check_rollback_or_clone(NODE, &announcement(UUID, 1, &[1, 2, 3]));
        two.check_rollback_or_clone(NODE, &announcement(UUID, 1, &[1, 2]));
        for incarnation in one.known_incarnations() {
            assert!(two.merge_entry(incarnation));
            assert!(!two.merge_entry(incarnation));
        }
        assert_eq!(two, one);
        assert_eq!(
            two.check_rollback_or_clone(NODE, &announcement(UUID, 2, &[1, 2, 9])).0,
            DataDirCheckResult::Rejected
        );
    }

    #[test]
    fn incarnation_table_round_trips_and_resets_if_corrupt() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 1, &[1, 2, 3]));
        incarnation_table
            .check_rollback_or_clone(NODE, &announcement(NodeUuid::new(u128::MAX - 5), 1, &[4]));
        incarnation_table
            .check_rollback_or_clone(MemberId::new(1), &announcement(NodeUuid::new(1), 1, &[4]));
        incarnation_table.mark_cloned(NODE, UUID);
        let bytes = incarnation_table.to_bytes();
        assert_eq!(IncarnationTable::from_bytes(&bytes), incarnation_table);
        for at in 0..bytes.len() {
            let mut bad = bytes.to_vec();
            bad[at] ^= 4;
            assert_eq!(IncarnationTable::from_bytes(&bad), IncarnationTable::default());
            assert_eq!(IncarnationTable::from_bytes(&bytes[..at]), IncarnationTable::default());
        }
    }

    #[test]
    fn incarnation_table_matches_golden_bytes() {
        let mut incarnation_table = IncarnationTable::default();
        incarnation_table.check_rollback_or_clone(NODE, &announcement(UUID, 1, &[1, 2]));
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

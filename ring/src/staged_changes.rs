//! Ring changes that operators have staged but not yet committed. Every node keeps a copy.
//!
//! There is one entry for each node to change, a second entry for its zone, one for each placement and
//! bucket, and one each for the numbers of partitions and of shards.
//! Each entry has a Lamport timestamp. A merge keeps the entry with the higher timestamp, so
//! copies converge in any order. Staged changes belong to one epoch; newer epochs discard them.
//!
//! The module `apply_changes` computes the ring that results from these changes.

use std::collections::BTreeMap;

use crate::{
    codec::{
        RingDecodeError, decode_member, decode_replica_counts, decode_string, encode_member,
        encode_replica_counts, encode_string, take_array,
    },
    ids::{MemberId, RingEpoch},
    member::{DEFAULT_SITE_NAME, MEMBERS_MAX, Member},
    placement::SiteCounts,
    ring::Ring,
    shard::{Shard, ShardCount},
};

const MAGIC: &[u8; 4] = b"QSTG";
const ENCODING_VERSION: u16 = 2;
/// The entry key under which a change of the number of partitions is staged; no node can have this name.
const PARTITION_COUNT_ENTRY_KEY: &str = "*";
/// The same for a change of the number of shards.
const SHARD_COUNT_ENTRY_KEY: &str = "/";

/// One change that an operator has staged. A change of a node applies to all its shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A node joins and gets its share of the replicas.
    Join(Member),
    /// A node leaves the ring, after it has transferred its replicas.
    Leave(String),
    /// A dead node is removed from the ring, without waiting for it to transfer its replicas.
    Remove(String),
    /// A new node takes over a member's positions in the preference lists.
    Replace(String, Member),
    /// Sets a node's weight.
    Weight(String, u32),
    /// A node moves to another zone.
    Zone(String, String),
    /// Sets the number of partitions.
    Resize(u32),
    /// Sets the number of shards of every node.
    Shards(ShardCount),
    /// Creates the named placement, or changes its replica counts.
    Placement(String, SiteCounts),
    /// Changes the replication factor or placement of the named bucket.
    Bucket(String, Target),
}

/// The new replication setting of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// A replication factor. Valid only in a single-site cluster.
    Replicas(u8),
    /// The name of a placement, which gives the number of replicas per site.
    Placement(String),
}

impl Change {
    /// Returns the map key under which this change is staged; a later change with the same key replaces it.
    /// Zone changes have a separate key, so that a node's zone and weight can change together.
    fn deduplication_key(&self) -> String {
        let name = match self {
            Self::Zone(name, _) => return format!("{name} zone"),
            Self::Placement(name, _) => return format!("{name} placement"),
            Self::Bucket(name, _) => return format!("{name} bucket"),
            Self::Join(member) => &member.name,
            Self::Leave(name)
            | Self::Remove(name)
            | Self::Replace(name, _)
            | Self::Weight(name, _) => name,
            Self::Resize(_) => PARTITION_COUNT_ENTRY_KEY,
            Self::Shards(_) => SHARD_COUNT_ENTRY_KEY,
        };
        name.to_owned()
    }

    /// Formats the change as the arguments of `quorate ring stage`.
    #[must_use]
    pub fn to_cli_arguments(&self) -> String {
        match self {
            Self::Join(m) if m.site == DEFAULT_SITE_NAME => {
                format!("join {} zone {} weight {}", m.name, m.zone, m.weight)
            }
            Self::Join(m) => {
                format!("join {} site {} zone {} weight {}", m.name, m.site, m.zone, m.weight)
            }
            Self::Placement(name, counts) => format!("placement {name} {counts}"),
            Self::Bucket(name, Target::Replicas(n)) => format!("bucket {name} --n {n}"),
            Self::Bucket(name, Target::Placement(to)) => format!("bucket {name} --placement {to}"),
            Self::Leave(name) => format!("leave {name}"),
            Self::Remove(name) => format!("remove {name} --dead"),
            Self::Replace(old, new) => format!("replace {old} {}", new.name),
            Self::Weight(name, weight) => format!("weight {name} {weight}"),
            Self::Zone(name, zone) => format!("zone {name} {zone}"),
            Self::Resize(count) => format!("resize {count}"),
            Self::Shards(count) => format!("shards {count}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct TimestampedChange {
    timestamp: (u64, MemberId),
    /// The staged change; `None` is a tombstone for a change that was withdrawn.
    change: Option<Change>,
}

/// All staged changes of one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedChanges {
    base_epoch: RingEpoch,
    entries: BTreeMap<String, TimestampedChange>,
}

impl StagedChanges {
    /// Returns an empty set of staged changes for the ring of this epoch.
    #[must_use]
    pub const fn new(base_epoch: RingEpoch) -> Self {
        Self { base_epoch, entries: BTreeMap::new() }
    }

    /// Returns the epoch of the ring that these changes apply to.
    #[must_use]
    pub const fn base_epoch(&self) -> RingEpoch {
        self.base_epoch
    }

    /// Carries these staged changes over to a later epoch that has the same ring.
    #[must_use]
    pub fn rebased_to_epoch(self, base_epoch: RingEpoch) -> Self {
        Self { base_epoch, ..self }
    }

    /// All changes that are not withdrawn, in a fixed order.
    pub fn changes(&self) -> impl Iterator<Item = &Change> {
        self.entries.values().filter_map(|e| e.change.as_ref())
    }

    /// Returns the number of shards that these changes ask for, if any.
    #[must_use]
    pub fn shards(&self) -> Option<ShardCount> {
        let Some(Change::Shards(count)) = self.entries.get(SHARD_COUNT_ENTRY_KEY)?.change else {
            return None;
        };
        Some(count)
    }

    /// Returns the members that these changes add to `ring`, each as a node and a shard: all shards of new
    /// nodes, and the new shards of the nodes that stay.
    pub fn joining_shards<'a>(
        &'a self,
        ring: &'a Ring,
    ) -> impl Iterator<Item = (&'a Member, Shard)> {
        let shards = self.shards().unwrap_or_else(|| ring.shards());
        let new = self.changes().filter_map(|change| {
            let (Change::Join(node) | Change::Replace(_, node)) = change else {
                return None;
            };
            Some((node, 0))
        });
        let staying = ring.nodes().filter(|node| {
            let change = self.entries.get(&node.name).and_then(|entry| entry.change.as_ref());
            !matches!(change, Some(Change::Leave(_) | Change::Remove(_) | Change::Replace(..)))
        });
        new.chain(staying.map(|node| (node, ring.shards().get()))).flat_map(
            move |(node, present)| {
                shards.iter().skip(present.into()).map(move |shard| (node, shard))
            },
        )
    }

    /// Stages a change, replacing an earlier change of the same node. Returns false if too many
    /// changes are staged.
    pub fn stage(&mut self, by: MemberId, change: Change) -> bool {
        let entry_key = change.deduplication_key();
        if self.entries.len() >= MEMBERS_MAX && !self.entries.contains_key(&entry_key) {
            return false;
        }
        let timestamp = (self.latest_timestamp() + 1, by);
        let change = Some(change);
        self.entries.insert(entry_key, TimestampedChange { timestamp, change });
        true
    }

    /// Withdraws all changes.
    pub fn clear(&mut self, by: MemberId) {
        let timestamp = (self.latest_timestamp() + 1, by);
        for entry in self.entries.values_mut() {
            *entry = TimestampedChange { timestamp, change: None };
        }
    }

    fn latest_timestamp(&self) -> u64 {
        let timestamps = self.entries.values().map(|entry| entry.timestamp.0);
        timestamps.max().unwrap_or(0)
    }

    /// Merges another node's copy of the staged changes. Returns true if this copy changed.
    pub fn merge(&mut self, other: &Self) -> bool {
        if other.base_epoch < self.base_epoch {
            return false;
        }
        if self.base_epoch < other.base_epoch {
            *self = other.clone();
            return true;
        }
        let mut changed = false;
        for (entry_key, theirs) in &other.entries {
            let newer = |ours: &TimestampedChange| ours.timestamp < theirs.timestamp;
            if self.entries.get(entry_key).is_none_or(newer) {
                self.entries.insert(entry_key.clone(), theirs.clone());
                changed = true;
            }
        }
        changed
    }

    /// Encodes the staged changes. Equal changes always give equal bytes.
    ///
    /// # Panics
    ///
    /// Never: all parts were checked when they were staged.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend(ENCODING_VERSION.to_le_bytes());
        out.extend(self.base_epoch.get().to_le_bytes());
        let count = u16::try_from(self.entries.len()).expect("at most a thousand entries");
        out.extend(count.to_le_bytes());
        for (entry_key, entry) in &self.entries {
            encode_string(&mut out, entry_key);
            out.extend(entry.timestamp.0.to_le_bytes());
            out.extend(entry.timestamp.1.get().to_le_bytes());
            encode_change(&mut out, entry.change.as_ref());
        }
        out
    }

    /// Decodes staged changes that [`to_bytes`](Self::to_bytes) has encoded.
    ///
    /// # Errors
    ///
    /// If the bytes are corrupt or of a newer format.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, RingDecodeError> {
        let mut rest = bytes;
        if &take_array::<4>(&mut rest)? != MAGIC {
            return Err(RingDecodeError::Corrupt);
        }
        let format = u16::from_le_bytes(take_array(&mut rest)?);
        if format != ENCODING_VERSION {
            return Err(RingDecodeError::UnsupportedFormat(format));
        }
        let mut staged = Self::new(RingEpoch::new(u64::from_le_bytes(take_array(&mut rest)?)));
        let count = usize::from(u16::from_le_bytes(take_array(&mut rest)?));
        if count > MEMBERS_MAX {
            return Err(RingDecodeError::Corrupt);
        }
        for _ in 0..count {
            let entry_key = decode_string(&mut rest)?.to_owned();
            let counter = u64::from_le_bytes(take_array(&mut rest)?);
            let node = MemberId::new(u64::from_le_bytes(take_array(&mut rest)?));
            let change = decode_change(&mut rest)?;
            let timestamp = (counter, node);
            staged.entries.insert(entry_key, TimestampedChange { timestamp, change });
        }
        if rest.is_empty() { Ok(staged) } else { Err(RingDecodeError::Corrupt) }
    }
}

fn encode_change(out: &mut Vec<u8>, change: Option<&Change>) {
    match change {
        None => out.push(0),
        Some(Change::Join(member)) => {
            out.push(1);
            encode_member(out, member);
        }
        Some(Change::Leave(name)) => {
            out.push(2);
            encode_string(out, name);
        }
        Some(Change::Remove(name)) => {
            out.push(3);
            encode_string(out, name);
        }
        Some(Change::Replace(name, member)) => {
            out.push(4);
            encode_string(out, name);
            encode_member(out, member);
        }
        Some(Change::Weight(name, weight)) => {
            out.push(5);
            encode_string(out, name);
            out.extend(weight.to_le_bytes());
        }
        Some(Change::Resize(count)) => {
            out.push(6);
            out.extend(count.to_le_bytes());
        }
        Some(Change::Zone(name, zone)) => {
            out.push(7);
            encode_string(out, name);
            encode_string(out, zone);
        }
        Some(Change::Placement(name, counts)) => {
            out.push(8);
            encode_string(out, name);
            encode_replica_counts(out, counts);
        }
        Some(Change::Bucket(name, Target::Replicas(n))) => {
            out.push(9);
            encode_string(out, name);
            out.push(*n);
        }
        Some(Change::Bucket(name, Target::Placement(to))) => {
            out.push(10);
            encode_string(out, name);
            encode_string(out, to);
        }
        Some(Change::Shards(count)) => out.extend([11, count.get()]),
    }
}

fn decode_change(rest: &mut &[u8]) -> Result<Option<Change>, RingDecodeError> {
    let [code] = take_array::<1>(rest)?;
    Ok(match code {
        0 => None,
        1 => Some(Change::Join(decode_member(rest)?)),
        2 => Some(Change::Leave(decode_string(rest)?.to_owned())),
        3 => Some(Change::Remove(decode_string(rest)?.to_owned())),
        4 => {
            let name = decode_string(rest)?.to_owned();
            Some(Change::Replace(name, decode_member(rest)?))
        }
        5 => {
            let name = decode_string(rest)?.to_owned();
            Some(Change::Weight(name, u32::from_le_bytes(take_array(rest)?)))
        }
        6 => Some(Change::Resize(u32::from_le_bytes(take_array(rest)?))),
        7 => {
            let name = decode_string(rest)?.to_owned();
            Some(Change::Zone(name, decode_string(rest)?.to_owned()))
        }
        8 => Some(Change::Placement(decode_string(rest)?.to_owned(), decode_replica_counts(rest)?)),
        9 => {
            let name = decode_string(rest)?.to_owned();
            Some(Change::Bucket(name, Target::Replicas(u8::from_le_bytes(take_array(rest)?))))
        }
        10 => {
            let name = decode_string(rest)?.to_owned();
            Some(Change::Bucket(name, Target::Placement(decode_string(rest)?.to_owned())))
        }
        11 => {
            let [count] = take_array(rest)?;
            Some(Change::Shards(ShardCount::new(count).ok_or(RingDecodeError::Corrupt)?))
        }
        _ => return Err(RingDecodeError::Corrupt),
    })
}

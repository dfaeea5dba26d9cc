//! The canonical encoding of a ring, which is stored, sent and hashed.
//!
//! A magic number and a format version precede fixed-width little-endian numbers and length-prefixed text.
//! The decoder checks every count against its limit and the remaining bytes, and never panics.

use std::collections::BTreeMap;

use crate::{
    cluster_version::ClusterVersion,
    ids::RingEpoch,
    member::{MEMBERS_MAX, Member, MemberError},
    partition::PartitionCount,
    placement::{Placement, PlacementRule, SiteCounts},
    ring::Ring,
    shard::ShardCount,
    site_preference_lists::{self, SitePreferenceLists, members_by_site},
};

const MAGIC: &[u8; 4] = b"QRNG";
const FORMAT_VERSION: u16 = 2;

/// Why bytes cannot be decoded as a ring by this release.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingDecodeError {
    /// The bytes are corrupt or truncated.
    #[error("the data is not a valid ring")]
    Corrupt,
    /// The bytes have a format version that this release does not read.
    #[error("ring format {0} is not supported by this release")]
    UnsupportedFormat(u16),
    /// The configuration belongs to a cluster that was upgraded to a later release.
    #[error("cluster version {0} needs a later release of Quorate")]
    NewerVersion(ClusterVersion),
    /// The description of a member is invalid.
    #[error(transparent)]
    Member(#[from] MemberError),
}

impl Ring {
    /// Encodes this ring.
    ///
    /// # Panics
    ///
    /// Never: all parts were checked when the ring was made.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend(FORMAT_VERSION.to_le_bytes());
        out.extend(self.epoch.get().to_le_bytes());
        out.extend(self.seed.to_le_bytes());
        out.extend(self.partitions.count().to_le_bytes());
        out.push(self.replicas_max);
        out.extend(self.previous_hash.to_le_bytes());
        let count = u16::try_from(self.members.len()).expect("at most a thousand members");
        out.extend(count.to_le_bytes());
        for member in &self.members {
            encode_member(&mut out, member);
        }
        encode_string(&mut out, &self.home_site);
        out.push(u8::try_from(self.rules.len()).expect("each has an id of one byte"));
        for (placement, rule) in &self.rules {
            out.push(placement.id());
            encode_string(&mut out, &rule.name);
            encode_replica_counts(&mut out, &rule.counts);
        }
        for node in self.tables.iter().flat_map(|table| &table.lists) {
            let at = self.members.binary_search_by_key(node, |member| member.id);
            let at = at.expect("preference lists contain only members");
            out.extend(u16::try_from(at).expect("at most a thousand members").to_le_bytes());
        }
        out
    }

    /// Returns a hash that identifies this ring and all its predecessors.
    #[must_use]
    pub fn hash(&self) -> u128 {
        murmur3::murmur3_x64_128_of_slice(&self.to_bytes(), 0)
    }

    /// Decodes a ring that [`to_bytes`](Self::to_bytes) has encoded.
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
        if format != FORMAT_VERSION {
            return Err(RingDecodeError::UnsupportedFormat(format));
        }
        let epoch = RingEpoch::new(u64::from_le_bytes(take_array(&mut rest)?));
        let seed = u32::from_le_bytes(take_array(&mut rest)?);
        let partitions = PartitionCount::new(u32::from_le_bytes(take_array(&mut rest)?));
        let partitions = partitions.ok_or(RingDecodeError::Corrupt)?;
        let [replicas_max] = take_array(&mut rest)?;
        let previous_hash = u128::from_le_bytes(take_array(&mut rest)?);
        let members = decode_members(&mut rest)?;
        let shards = count_shards(&members)
            .filter(|shards| shards.partitions_per_shard(partitions).is_some())
            .ok_or(RingDecodeError::Corrupt)?;
        let home_site = decode_string(&mut rest)?.to_owned();
        let mut rules = BTreeMap::new();
        for _ in 0..u8::from_le_bytes(take_array(&mut rest)?) {
            let placement = Placement::from_id(u8::from_le_bytes(take_array(&mut rest)?));
            let name = decode_string(&mut rest)?.to_owned();
            let counts = decode_replica_counts(&mut rest)?;
            if !Placement::ids_reserved_for_rules().any(|known| known == placement) {
                return Err(RingDecodeError::Corrupt);
            }
            rules.insert(placement, PlacementRule { name, counts });
        }
        let mut tables = Vec::new();
        for (site, site_members) in members_by_site(&members) {
            let length = site_preference_lists::list_length(
                shards.whole_nodes(site_members.len()),
                replicas_max,
            );
            let per_shard = partitions.count() as usize * length / usize::from(shards.get());
            let mut lists = Vec::new();
            for shard in shards.iter().flat_map(|shard| std::iter::repeat_n(shard, per_shard)) {
                let member = members.get(usize::from(u16::from_le_bytes(take_array(&mut rest)?)));
                let member = member.filter(|member| member.site == site && member.shard == shard);
                lists.push(member.ok_or(RingDecodeError::Corrupt)?.id);
            }
            tables.push(SitePreferenceLists { site: site.to_owned(), lists, length });
        }
        if replicas_max == 0
            || !rest.is_empty()
            || !tables.iter().any(|table| table.site == home_site)
        {
            return Err(RingDecodeError::Corrupt);
        }
        Ok(Self {
            epoch,
            seed,
            partitions,
            shards,
            replicas_max,
            previous_hash,
            members,
            tables,
            home_site,
            rules,
        })
    }
}

pub(crate) fn encode_string(out: &mut Vec<u8>, text: &str) {
    out.push(u8::try_from(text.len()).expect("names and addresses are checked"));
    out.extend(text.as_bytes());
}

pub(crate) fn encode_member(out: &mut Vec<u8>, member: &Member) {
    for text in [&member.name, &member.address, &member.site, &member.zone] {
        encode_string(out, text);
    }
    out.extend(member.weight.to_le_bytes());
}

pub(crate) fn decode_member(rest: &mut &[u8]) -> Result<Member, RingDecodeError> {
    let name = decode_string(rest)?;
    let address = decode_string(rest)?;
    let site = decode_string(rest)?;
    let zone = decode_string(rest)?;
    let weight = u32::from_le_bytes(take_array(rest)?);
    Ok(Member::of_any_shard(name, address, zone, weight)?.with_site(site)?)
}

pub(crate) fn encode_replica_counts(out: &mut Vec<u8>, counts: &SiteCounts) {
    let text = counts.to_string();
    out.extend(u16::try_from(text.len()).expect("a placement has few sites").to_le_bytes());
    out.extend(text.as_bytes());
}

pub(crate) fn decode_replica_counts(rest: &mut &[u8]) -> Result<SiteCounts, RingDecodeError> {
    let length = u16::from_le_bytes(take_array(rest)?);
    let text = rest.split_off(..usize::from(length)).ok_or(RingDecodeError::Corrupt)?;
    let counts = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    counts.ok_or(RingDecodeError::Corrupt)
}

pub(crate) fn take_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], RingDecodeError> {
    let (head, tail) = bytes.split_first_chunk().ok_or(RingDecodeError::Corrupt)?;
    *bytes = tail;
    Ok(*head)
}

pub(crate) fn decode_string<'a>(bytes: &mut &'a [u8]) -> Result<&'a str, RingDecodeError> {
    let [length] = take_array(bytes)?;
    let (head, tail) =
        bytes.split_at_checked(usize::from(length)).ok_or(RingDecodeError::Corrupt)?;
    *bytes = tail;
    std::str::from_utf8(head).map_err(|_| RingDecodeError::Corrupt)
}

/// Returns the number of shards of each node; `None` unless the sorted members form whole nodes of one size.
fn count_shards(members: &[Member]) -> Option<ShardCount> {
    let mut nodes = members.chunk_by(|a, b| a.id.shares_node_with(b.id));
    let count = nodes.clone().next()?.len();
    let shards = ShardCount::new(count.try_into().ok()?)?;
    let is_whole = |node: &[Member]| {
        let first = &node[0];
        let belongs = |it: &Member| {
            it.shard.get() < shards.get()
                && (it.node_name(), &it.site, &it.zone, it.weight)
                    == (first.node_name(), &first.site, &first.zone, first.weight)
        };
        node.len() == count && node.iter().all(belongs)
    };
    (nodes.all(is_whole) && (count == 1 || count < members.len())).then_some(shards)
}

fn decode_members(rest: &mut &[u8]) -> Result<Vec<Member>, RingDecodeError> {
    let count = usize::from(u16::from_le_bytes(take_array(rest)?));
    if count > MEMBERS_MAX {
        return Err(RingDecodeError::Corrupt);
    }
    let mut members: Vec<Member> = Vec::with_capacity(count);
    for _ in 0..count {
        let member = decode_member(rest)?;
        if members.last().is_some_and(|last| member.id <= last.id) {
            return Err(RingDecodeError::Corrupt);
        }
        members.push(member);
    }
    Ok(members)
}

//! The cluster configuration: the ring, buckets and access rules that the members agree on in each epoch.
//!
//! A configuration holds the current ring, or the two rings between which data is moving, and the
//! members that vote on the next epoch. It carries the hash of its predecessor, so that two
//! different histories cannot be confused. Everything else about an epoch, such as which nodes
//! serve reads and which tokens change owners, is a function of its configuration.
//!
//! The consensus protocol that chooses each configuration is in `quorate-core`.

use std::collections::BTreeMap;

use crate::{
    cluster_version::{ClusterVersion, UpgradeNotFinalized},
    codec::{RingDecodeError, decode_string, encode_string, take_array},
    ids::{MemberId, NodeUuid, RingEpoch},
    member::{MEMBERS_MAX, Member},
    ring::Ring,
    token::Token,
};

const MAGIC: &[u8; 4] = b"QDCR";
const ENCODING_VERSION: u16 = 4;
/// The encoding used at cluster version 1, which has no cluster version field.
const ENCODING_AT_CLUSTER_V1: u16 = 3;
/// Maximum length of a configuration's `note` in bytes.
pub const CONFIG_NOTE_BYTES_MAX: usize = 1_000;
/// Maximum length of a configuration's encoded bucket catalogue in bytes.
pub const BUCKET_CATALOGUE_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a configuration's encoded access rules in bytes.
const ACCESS_RULES_BYTES_MAX: usize = 1 << 20;
/// The highest valid epoch. Epochs form the upper half of other 64-bit numbers, which must not overflow.
const EPOCH_MAX: u64 = 1 << 31;

/// The phase of a ring change.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// No ring change is running: one ring serves all reads and writes.
    #[default]
    Stable = 1,
    /// The new owners are receiving data. Reads use the old ring; writes need a quorum in both rings.
    Moving = 2,
    /// All data has moved. Reads use the new ring; writes still need a quorum in both rings.
    Switched = 3,
}

impl Phase {
    /// The name of the phase in output and logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stable => "stable",
            Self::Moving => "moving",
            Self::Switched => "switched",
        }
    }
}

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A member that votes on the next cluster configuration, and the id of the data directory with which
/// it may vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigVoter {
    /// The member.
    pub node: MemberId,
    /// The id of the member's data directory: [`NodeUuid::ANY`] until a directory is registered, and
    /// [`NodeUuid::NONE`] while the member is being rebuilt.
    pub uuid: NodeUuid,
}

/// A record of the data directories and placements that have been removed from one site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SiteRemovalHistory {
    /// How many data directories no longer serve reads, because they were lost or their node was removed.
    /// Shards of a node that retire together count once, because no key has a replica on two of them.
    pub retired_directories: u64,
    /// The last epoch in which the site was removed from a placement; zero if it never was.
    pub vacated_epoch: RingEpoch,
}

/// The configuration of a cluster during one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The sequence number of this configuration.
    pub epoch: RingEpoch,
    /// Hash of the previous configuration; zero for the first.
    pub previous_hash: u128,
    /// The phase of the current ring change.
    pub phase: Phase,
    /// Nodes reject requests that were routed with an older epoch than this. It is the stable epoch
    /// from which the last ring change began, or the last epoch that declared a member's data lost.
    pub base_epoch: RingEpoch,
    /// The current ring; during a ring change, the new ring.
    pub ring: Ring,
    /// The old ring during a change; in a stable configuration the previous ring, if any.
    pub old_ring: Option<Ring>,
    /// The members that vote on the next configuration, ordered by node id.
    pub voters: Vec<ConfigVoter>,
    /// During a ring change, the members that are in only one of the two rings, ordered by node.
    /// Paxos on the keys of strong buckets needs them in both `Moving` and `Switched`, but `voters`
    /// has each in only one of these phases. The dead are listed too, so that an abort names the same
    /// directories again, and not ones that have replaced them.
    pub joining_or_leaving: Vec<ConfigVoter>,
    /// Members that the operator has declared permanently dead. A ring change does not wait for them.
    pub dead: Vec<MemberId>,
    /// The nodes that were declared dead and have not rejoined, oldest first. Members reject these nodes.
    /// Only the last [`MEMBERS_MAX`] are kept.
    pub removed: Vec<MemberId>,
    /// The removals in each site so far. Change feeds use them to detect removals that happened while a
    /// consumer was disconnected.
    pub history: BTreeMap<String, SiteRemovalHistory>,
    /// The epoch in which each voter that is being rebuilt was suspended. Only suspensions from cluster
    /// version 5 on are recorded.
    pub suspended_in: BTreeMap<MemberId, RingEpoch>,
    /// A human-readable description of the change, including who forced it, if it was forced.
    pub note: String,
    /// The cluster's buckets, encoded by the node; empty until the first change of a bucket.
    pub buckets: Vec<u8>,
    /// The grants and revocations, encoded by the node; empty until their first change.
    pub access: Vec<u8>,
    /// The cluster version, which determines the wire and disk formats in use. It never decreases.
    pub version: ClusterVersion,
}

impl ClusterConfig {
    /// Returns the first configuration of a cluster. No data directory is registered for its members yet.
    ///
    /// An initial member with an empty directory cannot tell whether its cluster is new or being upgraded.
    /// Every release therefore uses cluster version 1 here, so that the hash in the second configuration
    /// always matches. A new cluster switches to the newest version in its second configuration.
    #[must_use]
    pub fn initial(ring: Ring) -> Self {
        Self {
            epoch: ring.epoch(),
            previous_hash: 0,
            phase: Phase::Stable,
            base_epoch: ring.epoch(),
            voters: voters_for_ring(&ring, &[], |_| NodeUuid::ANY),
            joining_or_leaving: Vec::new(),
            ring,
            old_ring: None,
            dead: Vec::new(),
            removed: Vec::new(),
            history: BTreeMap::new(),
            suspended_in: BTreeMap::new(),
            note: "founded".to_owned(),
            buckets: Vec::new(),
            access: Vec::new(),
            version: ClusterVersion::V1,
        }
    }

    /// Checks that the cluster version is recent enough for this release to run beside the previous one.
    ///
    /// # Errors
    ///
    /// If it is too old, unless this is the [initial](Self::initial) configuration.
    pub fn check_upgrade_finalized(&self) -> Result<(), UpgradeNotFinalized> {
        if self.previous_hash != 0 && self.version < ClusterVersion::OLDEST {
            return Err(UpgradeNotFinalized);
        }
        Ok(())
    }

    /// Returns the next configuration, which begins a ring change to `ring` in phase `Moving`. The ring gets
    /// that configuration's epoch, so that it differs from the ring of an aborted attempt at the same change.
    #[must_use]
    pub fn begin_ring_change(
        &self,
        ring: Ring,
        dead: Vec<MemberId>,
        note: String,
        uuid: impl Fn(MemberId) -> NodeUuid,
    ) -> Self {
        let old = self.ring.clone();
        let voters_of = |ring, dead| {
            voters_for_ring(ring, dead, |node| self.data_dir_id_in_next_config(node, &uuid))
        };
        let mut joining_or_leaving = [voters_of(&old, &[]), voters_of(&ring, &[])].concat();
        joining_or_leaving
            .retain(|voter| old.member(voter.node).is_none() || ring.member(voter.node).is_none());
        joining_or_leaving.sort_unstable();
        let next = self.next_epoch_config(Phase::Moving, note);
        self.update_removal_history(Self {
            base_epoch: self.epoch,
            voters: voters_of(&old, &dead),
            joining_or_leaving,
            ring: Ring { epoch: next.epoch, ..ring },
            old_ring: Some(old),
            dead,
            ..next
        })
    }

    /// True if both configurations certainly belong to one attempt at a ring change. False for a stored
    /// change that release 0.5.0 began, because it gave every attempt the epoch after that of the old ring.
    #[must_use]
    pub fn is_same_ring_change(&self, other: &Self) -> bool {
        let has_own_epoch = |old: &Ring| old.epoch.get() + 1 < self.ring.epoch.get();
        self.phase != Phase::Stable
            && other.phase != Phase::Stable
            && self.ring == other.ring
            && self.old_ring.as_ref().is_some_and(has_own_epoch)
    }

    /// Returns the next configuration of a ring change after all data has moved: phase `Switched`.
    #[must_use]
    pub fn switch_reads_to_new_ring(&self, uuid: impl Fn(MemberId) -> NodeUuid) -> Self {
        let next = self.next_epoch_config(Phase::Switched, self.note.clone());
        let voters = voters_for_ring(&next.ring, &next.dead, |node| {
            self.data_dir_id_in_next_config(node, &uuid)
        });
        self.update_removal_history(Self { voters, ..next })
    }

    /// Returns the configuration that completes a ring change, after which only the new ring is used.
    #[must_use]
    pub fn complete_ring_change(&self, uuid: impl Fn(MemberId) -> NodeUuid) -> Self {
        let next = self.next_epoch_config(Phase::Stable, self.note.clone());
        let voters =
            voters_for_ring(&next.ring, &[], |node| self.data_dir_id_in_next_config(node, &uuid));
        self.update_removal_history(Self { voters, ..next })
    }

    /// Returns the configuration that aborts a ring change and reverts to the old ring. Returns `None` unless
    /// the phase is `Moving`.
    #[must_use]
    pub fn abort_ring_change(&self, uuid: impl Fn(MemberId) -> NodeUuid) -> Option<Self> {
        let old = self.old_ring.clone().filter(|_| self.phase == Phase::Moving)?;
        let next = self.next_epoch_config(Phase::Stable, format!("{}; aborted", self.note));
        Some(self.update_removal_history(Self {
            voters: voters_for_ring(&old, &[], |node| self.data_dir_id_in_next_config(node, &uuid)),
            old_ring: Some(next.ring.clone()),
            ring: old,
            dead: Vec::new(),
            ..next
        }))
    }

    /// Returns the stable configuration with the ring that serves reads now. That aborts a ring
    /// change in phase `Moving`, and completes it in phase `Switched`.
    #[must_use]
    pub fn abort_or_complete_change(&self, uuid: impl Fn(MemberId) -> NodeUuid) -> Self {
        match self.phase {
            Phase::Switched => self.complete_ring_change(uuid),
            Phase::Stable | Phase::Moving => {
                self.abort_ring_change(uuid).unwrap_or_else(|| self.clone())
            }
        }
    }

    /// Returns the next configuration, which marks these members as having lost their data, so that
    /// they are rebuilt. Requests from older epochs must then be repeated, because their quorums may
    /// include these members.
    #[must_use]
    pub fn with_suspended_members(&self, nodes: &[MemberId], note: String) -> Self {
        let mut next = self.next_epoch_config(self.phase, note);
        next.base_epoch = next.epoch;
        for voter in &mut next.voters {
            if nodes.contains(&voter.node) {
                voter.uuid = NodeUuid::NONE;
            }
        }
        self.update_removal_history(next)
    }

    /// Returns the next configuration, which records the id of each given member's data directory.
    #[must_use]
    pub fn with_data_dir_ids(&self, directories: &[ConfigVoter], note: String) -> Self {
        let mut next = self.next_epoch_config(self.phase, note);
        for voter in next.voters.iter_mut().chain(&mut next.joining_or_leaving) {
            if let Some(registered) =
                directories.iter().find(|registered| registered.node == voter.node)
            {
                voter.uuid = registered.uuid;
            }
        }
        self.update_removal_history(next)
    }

    /// Returns the next configuration, which has this encoded bucket catalogue.
    #[must_use]
    pub fn with_buckets(&self, buckets: Vec<u8>, note: String) -> Self {
        Self { buckets, ..self.next_epoch_config(self.phase, note) }
    }

    /// Returns the next configuration, with new encoded access rules. A running ring change continues.
    #[must_use]
    pub fn with_access_rules(&self, access: Vec<u8>) -> Self {
        Self { access, ..self.next_epoch_config(self.phase, self.note.clone()) }
    }

    /// Returns the next configuration, which raises the cluster version. A running ring change continues.
    #[must_use]
    pub fn with_cluster_version(&self, version: ClusterVersion) -> Self {
        Self {
            version: version.max(self.version),
            ..self.next_epoch_config(self.phase, self.note.clone())
        }
    }

    /// Returns the id of the data directory registered for a member; `None` if the member does not vote.
    #[must_use]
    pub fn voter_data_dir_id(&self, node: MemberId) -> Option<NodeUuid> {
        let voter = self.voters.iter().find(|voter| voter.node == node);
        voter.map(|voter| voter.uuid)
    }

    /// Returns the id of the data directory with which a member takes part in Paxos on keys of strong
    /// buckets. Covers joining and leaving members too, but not the dead.
    #[must_use]
    pub fn paxos_acceptor_data_dir_id(&self, node: MemberId) -> Option<NodeUuid> {
        let is_dead = self.phase != Phase::Stable && self.dead.contains(&node);
        self.listed_data_dir_id(node).filter(|_| !is_dead)
    }

    fn listed_data_dir_id(&self, node: MemberId) -> Option<NodeUuid> {
        let mut all = self.voters.iter().chain(&self.joining_or_leaving);
        all.find(|voter| voter.node == node).map(|voter| voter.uuid)
    }

    /// True if the member has lost its data and is being rebuilt, so that its earlier
    /// acknowledgements do not count.
    #[must_use]
    pub fn is_suspended_for_rebuild(&self, node: MemberId) -> bool {
        self.voter_data_dir_id(node) == Some(NodeUuid::NONE)
    }

    /// Returns the id of a member's data directory for the next configuration. A registered id
    /// stays, since only a rebuild may change it. A member without an id gets `uuid(node)`.
    fn data_dir_id_in_next_config(
        &self,
        node: MemberId,
        uuid: &impl Fn(MemberId) -> NodeUuid,
    ) -> NodeUuid {
        self.listed_data_dir_id(node).unwrap_or_else(|| uuid(node))
    }

    /// Records in `next` the differences from this configuration: newly dead nodes, suspensions, data
    /// directories that no longer vote, and sites that were removed from a placement.
    fn update_removal_history(&self, mut next: Self) -> Self {
        let suspended = next.voters.iter().filter(|voter| voter.uuid == NodeUuid::NONE);
        next.suspended_in = suspended
            .filter_map(|&ConfigVoter { node, .. }| {
                let is_new =
                    !self.is_suspended_for_rebuild(node) && ClusterVersion::V5 <= self.version;
                Some((node, if is_new { next.epoch } else { *self.suspended_in.get(&node)? }))
            })
            .collect();
        let newly_dead = next.dead.iter().filter(|node| !self.removed.contains(node));
        next.removed.extend(newly_dead);
        next.removed.retain(|node| next.ring.member(*node).is_none());
        let excess = next.removed.len().saturating_sub(MEMBERS_MAX);
        next.removed.drain(..excess);
        let is_retired =
            |voter: &&ConfigVoter| match (voter.uuid, next.voter_data_dir_id(voter.node)) {
                (NodeUuid::NONE, _) => false,
                (_, None | Some(NodeUuid::NONE)) => true,
                (before, Some(after)) => before != after && before != NodeUuid::ANY,
            };
        let mut retired: Vec<_> = self
            .voters
            .iter()
            .filter(is_retired)
            .filter_map(|voter| self.member(voter.node))
            .collect();
        retired.dedup_by_key(|member| member.id.node());
        for member in retired {
            next.history.entry(member.site.clone()).or_default().retired_directories += 1;
        }
        if let (Phase::Moving, Phase::Switched, Some(old)) =
            (self.phase, next.phase, &self.old_ring)
        {
            for (id, after) in self.ring.placement_rules() {
                for (site, _) in
                    old.replicas_per_site(*id).filter(|(site, _)| after.counts.in_site(site) == 0)
                {
                    next.history.entry(site.to_owned()).or_default().vacated_epoch = next.epoch;
                }
            }
        }
        next
    }

    fn next_epoch_config(&self, phase: Phase, mut note: String) -> Self {
        while note.len() > CONFIG_NOTE_BYTES_MAX {
            note.pop();
        }
        let mut next = Self {
            epoch: RingEpoch::new(self.epoch.get() + 1),
            previous_hash: self.hash(),
            phase,
            note,
            ..self.clone()
        };
        if self.previous_hash == 0 {
            next.version = ClusterVersion::NEWEST;
        }
        if phase == Phase::Stable {
            next.joining_or_leaving.clear();
        }
        next
    }

    /// Returns how many data directories of a site, or of all sites, have ever stopped serving reads.
    #[must_use]
    pub fn retired_data_dir_count(&self, site: Option<&str>) -> u64 {
        let sites = self.history.iter().filter(|(name, _)| site.is_none_or(|site| site == *name));
        sites.map(|(_, history)| history.retired_directories).sum()
    }

    /// Returns the ring that serves reads, with the epoch of this configuration.
    #[must_use]
    pub fn ring_for_reads(&self) -> Ring {
        match (self.phase, &self.old_ring) {
            (Phase::Moving, Some(old)) => old.with_epoch(self.epoch),
            _ => self.ring.with_epoch(self.epoch),
        }
    }

    /// During a ring change, returns the ring that does not serve reads. Writes need a quorum in it too.
    #[must_use]
    pub fn write_only_ring(&self) -> Option<Ring> {
        let old = self.old_ring.as_ref()?;
        match self.phase {
            Phase::Stable => None,
            Phase::Moving => Some(self.ring.with_epoch(self.epoch)),
            Phase::Switched => Some(old.with_epoch(self.epoch)),
        }
    }

    /// True during a ring change that modifies placements or sites.
    #[must_use]
    pub fn is_changing_placements(&self) -> bool {
        let differs = |old: &Ring| !old.has_same_placements(&self.ring);
        self.phase != Phase::Stable && self.old_ring.as_ref().is_some_and(differs)
    }

    /// True if the last ring change may give the token different owners.
    #[must_use]
    pub fn may_change_token_owners(&self, token: Token) -> bool {
        self.old_ring.as_ref().is_some_and(|old| !old.has_same_owners(&self.ring, token))
    }

    /// True if a request that was routed with the ring of `epoch` may still be executed for this
    /// token. Within one ring change, older epochs stay valid for tokens whose owners do not change.
    #[must_use]
    pub fn accepts_request_epoch(&self, epoch: RingEpoch, token: Token) -> bool {
        self.oldest_valid_epoch(token) <= epoch
    }

    /// Returns the oldest ring epoch that is still accepted in a request for this token.
    #[must_use]
    pub fn oldest_valid_epoch(&self, token: Token) -> RingEpoch {
        if self.may_change_token_owners(token) {
            self.epoch
        } else {
            self.base_epoch.min(self.epoch)
        }
    }

    /// True if this configuration invalidates requests from all older epochs for this token. A node
    /// that adopts it must not acknowledge such writes if they are still in progress.
    #[must_use]
    pub fn fences_older_epochs(&self, token: Token) -> bool {
        self.base_epoch == self.epoch || self.may_change_token_owners(token)
    }

    /// Looks a member up in the current and the old ring.
    #[must_use]
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        let old = self.old_ring.as_ref().and_then(|old| old.member(id));
        self.ring.member(id).or(old)
    }

    /// Returns the members of the old or the new ring that were not declared dead.
    #[must_use]
    pub fn members_of_either_ring(&self) -> Vec<MemberId> {
        let old = self.old_ring.iter().flat_map(Ring::members);
        let all = self.ring.members().iter().chain(old);
        let mut all: Vec<MemberId> = all.map(|member| member.id).collect();
        all.retain(|id| !self.dead.contains(id));
        all.sort_unstable();
        all.dedup();
        all
    }

    /// True if `node`, running on the data directory `uuid`, may vote on the next epoch.
    #[must_use]
    pub fn may_vote_on_next_config(&self, node: MemberId, uuid: NodeUuid) -> bool {
        let registered = self.voter_data_dir_id(node);
        registered.is_some_and(|registered| registered == uuid || registered == NodeUuid::ANY)
    }

    /// A hash that identifies this configuration and its whole history.
    #[must_use]
    pub fn hash(&self) -> u128 {
        murmur3::murmur3_x64_128_of_slice(&self.to_bytes(), 0)
    }

    /// Encodes this configuration in the canonical form that is stored, sent and hashed.
    ///
    /// # Panics
    ///
    /// Never: rings and member lists are bounded.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        if self.version == ClusterVersion::V1 {
            out.extend(ENCODING_AT_CLUSTER_V1.to_le_bytes());
        } else {
            out.extend(ENCODING_VERSION.to_le_bytes());
            out.extend(self.version.get().to_le_bytes());
        }
        out.extend(self.epoch.get().to_le_bytes());
        out.extend(self.previous_hash.to_le_bytes());
        out.push(self.phase as u8);
        out.extend(self.base_epoch.get().to_le_bytes());
        let old = self.old_ring.as_ref().map_or_default(Ring::to_bytes);
        let ring = self.ring.to_bytes();
        for bytes in [&ring, &old, self.note.as_bytes(), &self.buckets, &self.access] {
            out.extend(length_prefix(bytes.len()).to_le_bytes());
            out.extend(bytes);
        }
        encode_voters(&mut out, &self.voters);
        encode_member_ids(&mut out, &self.dead);
        encode_member_ids(&mut out, &self.removed);
        encode_voters(&mut out, &self.joining_or_leaving);
        out.extend(length_prefix(self.history.len()).to_le_bytes());
        for (site, history) in &self.history {
            encode_string(&mut out, site);
            out.extend(history.retired_directories.to_le_bytes());
            out.extend(history.vacated_epoch.get().to_le_bytes());
        }
        for (node, epoch) in &self.suspended_in {
            out.extend(node.get().to_le_bytes());
            out.extend(epoch.get().to_le_bytes());
        }
        out
    }

    /// Decodes a configuration that [`to_bytes`](Self::to_bytes) has encoded.
    ///
    /// # Errors
    ///
    /// If the bytes are corrupt or of another format.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, RingDecodeError> {
        let mut rest = bytes;
        if &take_array::<4>(&mut rest)? != MAGIC {
            return Err(RingDecodeError::Corrupt);
        }
        let version = decode_format_and_version(&mut rest)?;
        let epoch = RingEpoch::new(u64::from_le_bytes(take_array(&mut rest)?));
        let previous_hash = u128::from_le_bytes(take_array(&mut rest)?);
        let [phase] = take_array::<1>(&mut rest)?;
        let phase = [Phase::Stable, Phase::Moving, Phase::Switched]
            .into_iter()
            .find(|known| *known as u8 == phase)
            .ok_or(RingDecodeError::Corrupt)?;
        let base_epoch = RingEpoch::new(u64::from_le_bytes(take_array(&mut rest)?));
        let ring = Ring::from_bytes(take_length_prefixed(&mut rest)?)?;
        let old_ring = take_length_prefixed(&mut rest)?;
        let old_ring = (!old_ring.is_empty()).then(|| Ring::from_bytes(old_ring)).transpose()?;
        let text = std::str::from_utf8(take_length_prefixed(&mut rest)?)
            .map_err(|_| RingDecodeError::Corrupt)?;
        let buckets = take_length_prefixed(&mut rest)?;
        let access = take_length_prefixed(&mut rest)?;
        let voters = decode_voters(&mut rest, MEMBERS_MAX)?;
        let dead = decode_member_ids(&mut rest)?;
        let removed = decode_member_ids(&mut rest)?;
        let joining_or_leaving = decode_voters(&mut rest, 2 * MEMBERS_MAX)?;
        let mut history = BTreeMap::new();
        for _ in 0..decode_list_length(&mut rest, usize::MAX)? {
            let site = decode_string(&mut rest)?;
            let retired_directories = u64::from_le_bytes(take_array(&mut rest)?);
            let vacated_epoch = RingEpoch::new(u64::from_le_bytes(take_array(&mut rest)?));
            history
                .insert(site.to_owned(), SiteRemovalHistory { retired_directories, vacated_epoch });
        }
        let mut suspended_in = BTreeMap::new();
        while !rest.is_empty() && ClusterVersion::V5 <= version {
            let node = MemberId::new(u64::from_le_bytes(take_array(&mut rest)?));
            let epoch = RingEpoch::new(u64::from_le_bytes(take_array(&mut rest)?));
            let is_suspended = voters.contains(&ConfigVoter { node, uuid: NodeUuid::NONE });
            if !is_suspended || suspended_in.insert(node, epoch).is_some() {
                return Err(RingDecodeError::Corrupt);
            }
        }
        let lacks_old_ring = phase != Phase::Stable && old_ring.is_none();
        let has_other_seed =
            old_ring.as_ref().is_some_and(|old_ring| old_ring.seed() != ring.seed());
        let is_too_long = text.len() > CONFIG_NOTE_BYTES_MAX
            || buckets.len() > BUCKET_CATALOGUE_BYTES_MAX
            || access.len() > ACCESS_RULES_BYTES_MAX;
        if !rest.is_empty()
            || lacks_old_ring
            || has_other_seed
            || is_too_long
            || epoch.get() > EPOCH_MAX
        {
            return Err(RingDecodeError::Corrupt);
        }
        Ok(Self {
            epoch,
            previous_hash,
            phase,
            base_epoch,
            ring,
            old_ring,
            voters,
            joining_or_leaving,
            dead,
            removed,
            history,
            suspended_in,
            note: text.to_owned(),
            buckets: buckets.to_vec(),
            access: access.to_vec(),
            version,
        })
    }
}

/// Reads the format of a configuration and its cluster version.
fn decode_format_and_version(rest: &mut &[u8]) -> Result<ClusterVersion, RingDecodeError> {
    match u16::from_le_bytes(take_array(rest)?) {
        ENCODING_AT_CLUSTER_V1 => Ok(ClusterVersion::V1),
        ENCODING_VERSION => match ClusterVersion::new(u16::from_le_bytes(take_array(rest)?)) {
            version if version <= ClusterVersion::V1 => Err(RingDecodeError::Corrupt),
            version if version > ClusterVersion::NEWEST => {
                Err(RingDecodeError::NewerVersion(version))
            }
            version => Ok(version),
        },
        other => Err(RingDecodeError::UnsupportedFormat(other)),
    }
}

fn voters_for_ring(
    ring: &Ring,
    dead: &[MemberId],
    uuid: impl Fn(MemberId) -> NodeUuid,
) -> Vec<ConfigVoter> {
    let alive = ring.members().iter().map(|member| member.id);
    let alive = alive.filter(|node| !dead.contains(node));
    alive.map(|node| ConfigVoter { node, uuid: uuid(node) }).collect()
}

fn length_prefix(length: usize) -> u32 {
    u32::try_from(length).expect("rings and lists are bounded")
}

fn encode_member_ids(out: &mut Vec<u8>, nodes: &[MemberId]) {
    out.extend(length_prefix(nodes.len()).to_le_bytes());
    for node in nodes {
        out.extend(node.get().to_le_bytes());
    }
}

fn decode_member_ids(rest: &mut &[u8]) -> Result<Vec<MemberId>, RingDecodeError> {
    let mut nodes = Vec::new();
    for _ in 0..decode_list_length(rest, MEMBERS_MAX)? {
        nodes.push(MemberId::new(u64::from_le_bytes(take_array(rest)?)));
    }
    Ok(nodes)
}

fn encode_voters(out: &mut Vec<u8>, voters: &[ConfigVoter]) {
    out.extend(length_prefix(voters.len()).to_le_bytes());
    for voter in voters {
        out.extend(voter.node.get().to_le_bytes());
        out.extend(voter.uuid.get().to_le_bytes());
    }
}

fn decode_voters(rest: &mut &[u8], max: usize) -> Result<Vec<ConfigVoter>, RingDecodeError> {
    let mut voters = Vec::new();
    for _ in 0..decode_list_length(rest, max)? {
        let node = MemberId::new(u64::from_le_bytes(take_array(rest)?));
        let uuid = NodeUuid::new(u128::from_le_bytes(take_array(rest)?));
        voters.push(ConfigVoter { node, uuid });
    }
    Ok(voters)
}

fn decode_list_length(rest: &mut &[u8], max: usize) -> Result<usize, RingDecodeError> {
    let count = u32::from_le_bytes(take_array(rest)?) as usize;
    if count > max {
        return Err(RingDecodeError::Corrupt);
    }
    Ok(count)
}

fn take_length_prefixed<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], RingDecodeError> {
    let length = u32::from_le_bytes(take_array(rest)?) as usize;
    let (head, tail) = rest.split_at_checked(length).ok_or(RingDecodeError::Corrupt)?;
    *rest = tail;
    Ok(head)
}

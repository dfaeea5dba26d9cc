//! Defines buckets: named sets of keys with their own quorums and settings.
//!
//! The catalogue maps names to definitions. It is part of the cluster configuration, so the members
//! agree on each change, and a node learns of it by adopting that configuration.
//!
//! A dropped bucket leaves no entry in the catalogue. Instead, a bucket id consists of the creating node's
//! number and an increasing counter, and the catalogue stores each node's last counter. A missing id up to
//! that counter belongs to a dropped bucket, and a higher id to a bucket that this node does not know yet. So
//! a member can determine which data to delete, however long it was offline.
//!
//! The counters start at a random number, the cluster's *incarnation*. So no other cluster has the same ids,
//! even one bootstrapped with the same certificates. Contexts, tags and cursors rely on that.
//!
//! `bucket_changes` proposes changes, and `agreement::config_change` determines which nodes must adopt a
//! change before the client gets its reply.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_model::{
    quorum::QuorumSettings,
    versions::{
        mode::{self, BucketRules},
        strong::apply::BucketVersionFloor,
    },
};
use quorate_ring::{
    BucketPlacements, ClusterConfig, DEFAULT_PLACEMENT_NAME, MemberId, Phase, Placement, Ring,
    RingEpoch,
};
use quorate_wire::{
    BucketInfo, BucketOptions, BucketPlacement, ErrorBody, ErrorCode, IndexInfo, Limit, Mode,
    UnderReplicated, decode_body,
};
use serde::{Deserialize, Deserializer, Serialize};

pub use quorate_model::bucket_rules::{
    BUCKET_NAME_BYTES_MAX, BUCKETS_MAX, DEFAULT_BUCKET, DEFAULT_REPLICAS, check_bucket_name,
};

pub use self::validation::{INDEXES_MAX, SIBLINGS_MAX, VALUE_BYTES_MAX, check_quorum_in_range};
use self::validation::{
    JSON_POINTER_BYTES_MAX, apply_options, check_index, check_requested_options,
    check_resulting_settings, invalid_argument_error, truncate_name,
};
use super::strong_version_floors::IssuedVersionBounds;
use crate::message::BucketId;

const CATALOGUE_FORMAT_VERSION: u16 = 1;
/// The id of the default bucket. It is above the ids of all created buckets.
const DEFAULT_BUCKET_ID: u64 = BUCKET_CREATOR_IDS_MAX << ID_COUNTER_BITS | 1;
/// Number of low bits of a bucket id that hold a counter. The bits above hold a number that stands
/// for the node that created the bucket.
const ID_COUNTER_BITS: u32 = 40;
/// The number of distinct creator (node) numbers in bucket ids, limited to keep the catalogue small. Nodes
/// may share a number, because buckets are created one at a time.
const BUCKET_CREATOR_IDS_MAX: u64 = 256;

/// The definition of a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// The bucket's unique id, which is part of the `RecordKey` of each of its records.
    pub id: BucketId,
    /// The bucket's name and settings.
    pub info: Arc<BucketInfo>,
}

impl Bucket {
    /// Returns the rules of the bucket's mode.
    pub fn mode_rules(&self) -> &'static BucketRules {
        mode::bucket_rules(&self.info)
    }

    /// Returns the index of that name.
    ///
    /// # Errors
    ///
    /// `unknown_index`, with the command that lists the indexes.
    pub fn find_index(&self, name: &str) -> Result<&IndexInfo, ErrorBody> {
        let found = self.info.indexes.iter().find(|index| index.name == name);
        found.ok_or_else(|| {
            let bucket = &self.info.name;
            let name = truncate_name(name);
            let message = format!(
                "bucket {bucket:?} has no index {name:?}; see `quorate index list {bucket}`"
            );
            ErrorBody::new(ErrorCode::UnknownIndex, message)
        })
    }
}

/// The internal bulk load state of a bucket, which is not exposed to clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct BulkLoadState {
    /// Maps the id of each hidden generation to the ids of its indexes, by index name.
    #[serde(rename = "contents")]
    generations: BTreeMap<u64, BTreeMap<String, u64>>,
    /// The epoch in which client writes were disabled. Cleared once that can no longer be confirmed.
    #[serde(rename = "stopped_in")]
    writes_stopped_in: Option<RingEpoch>,
    /// The ticket of the bulk load that swapped in the served generation. Makes a repeated swap a no-op.
    swapped_by: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CatalogueEntry {
    #[serde(rename = "b")]
    id: u64,
    /// See [`BucketVersionFloor::gc_epoch`].
    #[serde(rename = "g")]
    floor_gc_epoch: u64,
    /// The bucket's name and settings, shared with the requests in progress.
    #[serde(
        rename = "i",
        serialize_with = "BucketInfo::serialize",
        deserialize_with = "deserialize_into_arc"
    )]
    info: Arc<BucketInfo>,
    #[serde(rename = "h", default, skip_serializing_if = "BulkLoadState::is_unused")]
    bulk_state: BulkLoadState,
}

impl CatalogueEntry {
    fn new(id: u64, info: BucketInfo) -> Self {
        Self { id, floor_gc_epoch: 0, bulk_state: BulkLoadState::default(), info: Arc::new(info) }
    }

    fn strong_version_floor(&self) -> BucketVersionFloor {
        BucketVersionFloor {
            version: self.info.version_floor.unwrap_or(0),
            gc_epoch: self.floor_gc_epoch,
        }
    }

    /// Raises the version floor to at least `minimum`.
    fn raise_version_floor(&mut self, history: &mut IssuedVersionBounds, minimum: Option<u64>) {
        if let Some(minimum) =
            minimum.filter(|minimum| self.strong_version_floor().version < *minimum)
        {
            let floor = history.raise_floor(self.strong_version_floor(), minimum);
            Arc::make_mut(&mut self.info).version_floor = Some(floor.version);
            self.floor_gc_epoch = floor.gc_epoch;
        }
    }
}

fn deserialize_into_arc<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Arc<BucketInfo>, D::Error> {
    BucketInfo::deserialize(deserializer).map(Arc::new)
}

#[derive(Serialize, Deserialize)]
struct EncodedCatalogue {
    format: u16,
    incarnation: Option<u64>,
    history: IssuedVersionBounds,
    #[serde(rename = "made")]
    id_counters: BTreeMap<u64, u64>,
    entries: Vec<CatalogueEntry>,
}

/// All buckets of the cluster, as known to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Catalogue {
    entries: BTreeMap<String, CatalogueEntry>,
    /// Maps the number of each node that has created buckets to the counter in the last id that it assigned.
    id_counters: BTreeMap<u64, u64>,
    /// A random number that identifies this cluster, chosen at the first bucket change.
    incarnation: Option<u64>,
    history: IssuedVersionBounds,
    /// The buckets and their hidden generations by id. Derived from `entries`.
    by_id: BTreeMap<BucketId, Arc<BucketInfo>>,
    /// This field and the next are derived from `entries`, so that timers need not iterate over all buckets.
    placements: BTreeSet<Placement>,
    needs_timestamps: bool,
    /// The buckets' settings in the old ring. Populated only in the `Switched` phase of a ring change.
    in_old_ring: BTreeMap<BucketId, Arc<BucketInfo>>,
}

/// The error for an encoded catalogue that is corrupt, or has a format unknown to this release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the bucket catalogue or the access table is corrupt, or has an unsupported format")]
pub struct CatalogueDecodeError;

fn default_bucket_info(name: &str) -> BucketInfo {
    BucketInfo {
        id: None,
        name: name.to_owned(),
        n: DEFAULT_REPLICAS,
        placed: None,
        r: 2,
        w: 2,
        pr: 0,
        pw: 0,
        sloppy: true,
        mode: Mode::Siblings,
        sorted: false,
        feed_ms: 0,
        feed_starts: 0,
        indexes: Vec::new(),
        ttl_ms: 0,
        value_bytes_max: 1 << 20,
        siblings_warn: 25,
        siblings_max: 100,
        version_floor: None,
        version_bound: None,
        loads: None,
    }
}

/// Sets a bucket's number of replicas to `n`, and its read and write quorums to a majority of `n`.
fn set_replica_count(info: &mut BucketInfo, n: u8) {
    info.n = n;
    info.r = info.n / 2 + 1;
    info.w = info.n / 2 + 1;
}

/// Applies the ring's rule for `placement` to a bucket, and scales its N and quorums to match.
fn apply_placement_rule(info: &mut BucketInfo, ring: &Ring, placement: Placement) {
    let Some(rule) = ring.placement_rules().get(&placement) else {
        return;
    };
    let n = if mode::bucket_rules(info).has_tunable_quorums() {
        rule.counts.largest()
    } else {
        rule.counts.total()
    };
    QuorumSettings::from_bucket(info).scaled_to_replicas(n).apply_to_bucket(info);
    info.placed = Some(BucketPlacement { id: placement, rule: rule.clone() });
}

impl Catalogue {
    /// Returns the catalogue of a new cluster, with only the default bucket. Its keys have at most
    /// `replicas_limit` replicas.
    #[must_use]
    pub fn with_default_bucket(replicas_limit: u8) -> Self {
        let mut info = default_bucket_info(DEFAULT_BUCKET);
        let n = info.n.min(replicas_limit.max(1));
        set_replica_count(&mut info, n);
        let entry = CatalogueEntry::new(DEFAULT_BUCKET_ID, info);
        Self::from_entries(vec![entry], BTreeMap::new())
    }

    /// Decodes the catalogue of a cluster configuration, taking replica counts from the ring that serves
    /// reads. If no bucket was ever changed, returns the initial catalogue for `replicas_limit`.
    pub fn from_config(
        config: &ClusterConfig,
        replicas_limit: u8,
    ) -> Result<Self, CatalogueDecodeError> {
        let ring = config.ring_for_reads();
        if !config.buckets.is_empty() {
            let mut catalogue = Self::from_bytes(&config.buckets)?;
            // Only a placement can change a bucket's n.
            if config.phase == Phase::Switched && !ring.placement_rules().is_empty() {
                catalogue.in_old_ring = catalogue.by_id.clone();
            }
            catalogue.set_placements(&ring, &catalogue.placements_by_bucket());
            return Ok(catalogue);
        }
        // Committing the first placement rule stores a catalogue, so any rule here is the initial ring's.
        let mut catalogue = Self::with_default_bucket(replicas_limit);
        let everywhere = ring
            .placement_by_name(DEFAULT_PLACEMENT_NAME)
            .map(|id| (DEFAULT_BUCKET.to_owned(), id));
        catalogue.set_placements(&ring, &BucketPlacements(everywhere.into_iter().collect()));
        Ok(catalogue)
    }

    /// Returns the placement of each bucket.
    #[must_use]
    pub fn placements_by_bucket(&self) -> BucketPlacements {
        let placements =
            self.entries.iter().map(|(name, entry)| (name.clone(), entry.info.placement()));
        BucketPlacements(placements.collect())
    }

    /// Assigns these placements to their buckets, using the rules in `ring`.
    pub fn set_placements(&mut self, ring: &Ring, placements: &BucketPlacements) {
        for (name, placement) in
            placements.0.iter().filter(|(_, placement)| placement.as_replication_factor().is_none())
        {
            if let Some(entry) = self.entries.get_mut(name) {
                apply_placement_rule(Arc::make_mut(&mut entry.info), ring, *placement);
            }
        }
        self.rebuild_lookup_maps();
    }

    /// Returns a bucket's settings. None if it is unknown or was dropped.
    pub fn info(&self, id: BucketId) -> Option<&BucketInfo> {
        self.by_id.get(&id).map(|info| &**info)
    }

    /// Returns a bucket's quorums in the old ring, during the `Switched` phase of a ring change.
    pub(crate) fn old_ring_quorums(&self, id: BucketId) -> Option<QuorumSettings> {
        self.in_old_ring.get(&id).map(|info| QuorumSettings::from_bucket(info))
    }

    fn from_entries(entries: Vec<CatalogueEntry>, id_counters: BTreeMap<u64, u64>) -> Self {
        let named = entries.into_iter();
        let entries = named.map(|entry| (entry.info.name.clone(), entry));
        let mut catalogue = Self {
            entries: entries.collect(),
            id_counters,
            incarnation: None,
            history: IssuedVersionBounds::default(),
            by_id: BTreeMap::new(),
            placements: BTreeSet::new(),
            needs_timestamps: false,
            in_old_ring: BTreeMap::new(),
        };
        catalogue.rebuild_lookup_maps();
        catalogue
    }

    fn rebuild_lookup_maps(&mut self) {
        self.by_id.clear();
        for entry in self.entries.values() {
            self.by_id.insert(BucketId(entry.id), entry.info.clone());
            self.by_id.extend(entry.hidden_generations());
        }
        self.placements = self.by_id.values().map(|info| info.placement()).collect();
        self.needs_timestamps =
            self.by_id.values().any(|info| mode::bucket_rules(info).uses_timestamps);
    }

    /// Returns the bucket of that name, or one of its generations if the name has the form `NAME@ID`.
    ///
    /// # Errors
    ///
    /// `unknown_bucket`, with the command that creates one.
    pub fn find(&self, name: &str) -> Result<Bucket, ErrorBody> {
        self.find_generation(name).unwrap_or_else(|| self.find_active_generation(name))
    }

    /// Returns the served generation of a bucket. Does not accept names of the form `NAME@ID`.
    pub fn find_active_generation(&self, name: &str) -> Result<Bucket, ErrorBody> {
        let entry = self.entry(name)?;
        Ok(Bucket { id: BucketId(entry.id), info: entry.info.clone() })
    }

    fn entry(&self, name: &str) -> Result<&CatalogueEntry, ErrorBody> {
        self.entries.get(name).ok_or_else(|| {
            ErrorBody::new(
                ErrorCode::UnknownBucket,
                format!(
                    "there is no bucket {:?}; create it with `quorate bucket create`",
                    truncate_name(name)
                ),
            )
        })
    }

    /// True if the bucket was dropped. Every node must then delete its records of the bucket. The
    /// bucket's id is never used again.
    #[must_use]
    pub fn is_dropped(&self, id: BucketId) -> bool {
        self.was_ever_created(id.0) && !self.by_id.contains_key(&id)
    }

    /// Returns the name of each bucket, with the id of the generation that it serves.
    pub fn names_and_ids(&self) -> impl Iterator<Item = (&str, BucketId)> {
        self.entries.iter().map(|(name, entry)| (name.as_str(), BucketId(entry.id)))
    }

    /// Returns the ids of all buckets.
    pub fn ids(&self) -> impl Iterator<Item = BucketId> {
        self.by_id.keys().copied()
    }

    /// Returns the ids of the buckets in counter mode.
    pub fn counter_buckets(&self) -> impl Iterator<Item = BucketId> {
        let is_counter =
            |id: &BucketId| self.info(*id).is_some_and(|info| info.mode == Mode::Counter);
        self.by_id.keys().copied().filter(is_counter)
    }

    /// True if this catalogue includes the creation of the bucket with this id, even if it was
    /// dropped since.
    fn was_ever_created(&self, id: u64) -> bool {
        let creator = (id & !BucketId::SORTED_BUCKET_FLAG) >> ID_COUNTER_BITS;
        let last = self.id_counters.get(&creator).copied().unwrap_or(0);
        id == DEFAULT_BUCKET_ID || id & ((1 << ID_COUNTER_BITS) - 1) <= last
    }

    /// Returns a bucket's placement (its replication factor). None if the bucket is unknown or was dropped.
    #[must_use]
    pub fn placement(&self, id: BucketId) -> Option<Placement> {
        self.by_id.get(&id).map(|info| info.placement())
    }

    /// The name of a bucket. None if it is unknown or was dropped.
    #[must_use]
    pub fn name(&self, id: BucketId) -> Option<&str> {
        self.by_id.get(&id).map(|info| info.name.as_str())
    }

    /// Returns the bucket with this id, if it is strongly consistent (uses Paxos).
    #[must_use]
    pub fn find_strong_bucket(&self, id: BucketId) -> Option<Bucket> {
        let info = self.by_id.get(&id)?.clone();
        let bucket = Bucket { id, info };
        bucket.mode_rules().uses_consensus().then_some(bucket)
    }

    /// Returns a strongly consistent bucket's version floor: every write to a key gets a higher version.
    pub fn version_floor(&self, id: BucketId) -> BucketVersionFloor {
        let entry = self.name(id).and_then(|name| self.entries.get(name));
        entry.map_or_default(CatalogueEntry::strong_version_floor)
    }

    /// True if the writes of some bucket get timestamps from the hybrid clock.
    #[must_use]
    pub const fn needs_hybrid_clock(&self) -> bool {
        self.needs_timestamps
    }

    /// Returns the distinct placements (replication factors) of all buckets, in ascending order.
    #[must_use]
    pub fn distinct_placements(&self) -> Vec<Placement> {
        self.placements.iter().copied().collect()
    }

    /// Returns the buckets that have more replicas in a site than it has nodes, if there are any.
    #[must_use]
    pub fn under_replicated_buckets(&self, ring: &Ring) -> Option<UnderReplicated> {
        let nodes_in = |info: &BucketInfo| {
            let sites = ring.partition_owners_by_site(quorate_ring::Partition(0), info.placement());
            let short = sites.filter(|site| site.nodes.len() < site.replicas.into());
            short.filter_map(|site| u8::try_from(site.nodes.len()).ok()).min()
        };
        let short = self
            .entries
            .iter()
            .filter_map(|(name, entry)| Some((nodes_in(&entry.info)?, name.clone())));
        let (nodes, buckets): (Vec<_>, _) = short.unzip();
        Some(UnderReplicated { nodes: nodes.into_iter().min()?, buckets })
    }

    /// All buckets, in order of name.
    #[must_use]
    pub fn list(&self) -> Vec<BucketInfo> {
        let entries = self.entries.values();
        entries.map(|entry| (*entry.info).clone()).collect()
    }

    /// Creates a bucket. If `options` has neither `n` nor a placement, the bucket inherits the default
    /// bucket's named placement, if any.
    ///
    /// # Errors
    ///
    /// If the name or a setting is invalid, the bucket exists, or there are too many buckets.
    pub fn create(
        &mut self,
        author: MemberId,
        name: &str,
        options: &BucketOptions,
        ring: &Ring,
    ) -> Result<BucketInfo, ErrorBody> {
        let replicas_limit = ring.configured_replicas_max();
        check_bucket_name(name)?;
        if self.entries.contains_key(name) {
            return Err(ErrorBody::new(
                ErrorCode::Conflict,
                format!(
                    "bucket {name:?} already exists; change its settings with `quorate bucket set`, \
                     or choose another name if you need a different mode"
                ),
            ));
        }
        self.check_bucket_limit()?;
        let mut info = default_bucket_info(name);
        let n = options.n.unwrap_or_else(|| info.n.min(replicas_limit));
        set_replica_count(&mut info, n);
        info.mode = options.mode.unwrap_or(info.mode);
        if let Some(placement) = self.initial_placement(options, ring)? {
            apply_placement_rule(&mut info, ring, placement);
        }
        info.sorted = options.sorted.unwrap_or(false);
        check_requested_options(&info, options)?;
        info.sloppy = mode::bucket_rules(&info).has_tunable_quorums();
        apply_options(&mut info, options);
        check_resulting_settings(&info, replicas_limit)?;
        let sorted = if info.sorted { BucketId::SORTED_BUCKET_FLAG } else { 0 };
        let mut entry = CatalogueEntry::new(self.new_bucket_or_index_id(author) | sorted, info);
        let is_successor = mode::bucket_rules(&entry.info).has_version_numbers
            && self.history.bucket_may_have_existed(name);
        let ceiling = is_successor.then(|| self.history.version_upper_bound());
        entry.raise_version_floor(&mut self.history, options.version_floor.max(ceiling));
        let info = BucketInfo::clone(&entry.info);
        self.entries.insert(name.to_owned(), entry);
        self.rebuild_lookup_maps();
        Ok(info)
    }

    /// Fails if the cluster already has `BUCKETS_MAX` buckets, counting hidden generations.
    fn check_bucket_limit(&self) -> Result<(), ErrorBody> {
        if self.by_id.len() >= BUCKETS_MAX {
            let message = format!("a cluster can have at most {BUCKETS_MAX} buckets");
            return Err(ErrorBody::overloaded(Limit::Buckets, message));
        }
        Ok(())
    }

    /// Returns the named placement of a new bucket, or `None` if it has a plain replication factor.
    fn initial_placement(
        &self,
        options: &BucketOptions,
        ring: &Ring,
    ) -> Result<Option<Placement>, ErrorBody> {
        let default = self.find(DEFAULT_BUCKET)?.info;
        let name = match (&options.placement, options.n) {
            (Some(_), Some(_)) => {
                return Err(invalid_argument_error(
                    "specify either n or a placement for a bucket, not both",
                ));
            }
            (None, Some(_)) if ring.has_several_sites() => {
                return Err(invalid_argument_error(
                    "the ring has several sites, so a bucket needs a placement, not an n",
                ));
            }
            (Some(name), None) => Some(name),
            (None, None) => default.named_placement().map(|rule| &rule.name),
            (None, Some(_)) => None,
        };
        let find = |name: &String| {
            ring.placement_by_name(name).ok_or_else(|| {
                invalid_argument_error(format!(
                    "there is no placement {:?}; define it with `quorate ring stage placement`",
                    truncate_name(name)
                ))
            })
        };
        name.map(find).transpose()
    }

    /// Allocates a unique id for a bucket or an index.
    fn new_bucket_or_index_id(&mut self, author: MemberId) -> u64 {
        let creator = author.get() % BUCKET_CREATOR_IDS_MAX;
        let first = self.cluster_incarnation();
        let counter = self.id_counters.entry(creator).or_insert(first);
        *counter += 1;
        creator << ID_COUNTER_BITS | *counter
    }

    /// Adds an index to a bucket, under a new id.
    ///
    /// # Errors
    ///
    /// If the bucket does not exist or has counters, the index is invalid, or its name is taken.
    pub fn create_index(
        &mut self,
        author: MemberId,
        name: &str,
        index: &IndexInfo,
    ) -> Result<BucketInfo, ErrorBody> {
        let bucket = self.find_active_generation(name)?;
        check_index(&bucket.info, index)?;
        if let Ok(IndexInfo { name: taken, .. }) = bucket.find_index(&index.name) {
            let message = format!("bucket {name:?} already has an index {taken:?}");
            return Err(ErrorBody::new(ErrorCode::Conflict, message));
        }
        let mut info = Arc::unwrap_or_clone(bucket.info);
        let id = self.new_bucket_or_index_id(author);
        info.indexes.push(IndexInfo { id, ..index.clone() });
        self.sync_hidden_generation_settings(author, &info);
        Ok(self.replace_bucket_settings(info))
    }

    /// Drops an index.
    ///
    /// # Errors
    ///
    /// If the bucket or the index does not exist.
    pub fn drop_index(&mut self, name: &str, index: &str) -> Result<BucketInfo, ErrorBody> {
        let bucket = self.find_active_generation(name)?;
        let id = bucket.find_index(index)?.id;
        let mut info = Arc::unwrap_or_clone(bucket.info);
        info.indexes.retain(|index| index.id != id);
        self.drop_hidden_generation_index(name, index);
        Ok(self.replace_bucket_settings(info))
    }

    /// Returns the buckets that have indexes.
    pub(crate) fn indexed_buckets(&self) -> BTreeMap<BucketId, Arc<BucketInfo>> {
        let buckets = self.by_id.iter().filter(|(_, info)| !info.indexes.is_empty());
        buckets.map(|(id, info)| (*id, Arc::clone(info))).collect()
    }

    /// Returns the buckets that have a feed, each with its log retention in milliseconds.
    pub fn feed_retentions(&self) -> BTreeMap<BucketId, u64> {
        let feeds = self.by_id.iter().map(|(id, info)| (*id, info.feed_ms));
        feeds.filter(|(_, retention_ms)| *retention_ms > 0).collect()
    }

    fn replace_bucket_settings(&mut self, info: BucketInfo) -> BucketInfo {
        if let Some(entry) = self.entries.get_mut(&info.name) {
            entry.info = Arc::new(info.clone());
        }
        self.rebuild_lookup_maps();
        info
    }

    /// Changes a bucket's settings.
    ///
    /// # Errors
    ///
    /// If the bucket does not exist, a setting is out of range, or it is fixed at creation.
    pub fn update_settings(
        &mut self,
        name: &str,
        options: &BucketOptions,
        replicas_limit: u8,
    ) -> Result<BucketInfo, ErrorBody> {
        let mut info = Arc::unwrap_or_clone(self.find_active_generation(name)?.info);
        let is_elsewhere =
            |placement: &String| info.named_placement().is_none_or(|rule| rule.name != *placement);
        if options.n.is_some_and(|n| n != info.n)
            || options.placement.as_ref().is_some_and(is_elsewhere)
        {
            return Err(invalid_argument_error(format!(
                "changing a bucket's replication requires a staged ring change (`quorate ring \
                 stage bucket`); {name:?} has n={}",
                info.n
            )));
        }
        if options.mode.is_some_and(|mode| mode != info.mode) {
            return Err(invalid_argument_error(format!(
                "the mode of a bucket is fixed at creation; {name:?} has mode={}",
                info.mode
            )));
        }
        if options.sorted.is_some_and(|sorted| sorted != info.sorted) {
            return Err(invalid_argument_error("whether a bucket is sorted is fixed at creation"));
        }
        check_requested_options(&info, options)?;
        info.feed_starts += u32::from(info.feed_ms == 0 && options.feed_ms > Some(0));
        apply_options(&mut info, options);
        check_resulting_settings(&info, replicas_limit)?;
        if let Some(entry) = self.entries.get_mut(name) {
            entry.raise_version_floor(&mut self.history, options.version_floor);
            info.version_floor = entry.info.version_floor;
        }
        Ok(self.replace_bucket_settings(info))
    }

    /// Drops a bucket. Its name may be used again, for a new bucket with other keys.
    ///
    /// # Errors
    ///
    /// If the bucket does not exist, or is the default bucket.
    pub fn drop_bucket(&mut self, name: &str) -> Result<BucketInfo, ErrorBody> {
        let info = Arc::unwrap_or_clone(self.find_active_generation(name)?.info);
        if name == DEFAULT_BUCKET {
            return Err(invalid_argument_error("the bucket \"default\" cannot be dropped"));
        }
        if mode::bucket_rules(&info).has_version_numbers {
            self.history.record_bucket_drop(name);
        }
        self.entries.remove(name);
        self.rebuild_lookup_maps();
        Ok(info)
    }

    /// Returns a hash of the whole catalogue.
    #[must_use]
    pub fn catalogue_hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.to_bytes())
    }

    /// Encodes the catalogue as MessagePack with named fields.
    ///
    /// # Panics
    ///
    /// Never: writing to memory cannot fail.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let encoded = EncodedCatalogue {
            format: CATALOGUE_FORMAT_VERSION,
            incarnation: self.incarnation,
            history: self.history.clone(),
            id_counters: self.id_counters.clone(),
            entries: self.entries.values().cloned().collect(),
        };
        rmp_serde::to_vec_named(&encoded).expect("writing to memory cannot fail").into()
    }

    /// Decodes a catalogue that [`to_bytes`](Self::to_bytes) has encoded.
    ///
    /// # Errors
    ///
    /// If the bytes are corrupt, have too many entries, or use an unknown format.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CatalogueDecodeError> {
        let encoded = decode_body::<EncodedCatalogue>(bytes).map_err(|_| CatalogueDecodeError)?;
        let many = encoded.entries.len() > BUCKETS_MAX
            || BUCKET_CREATOR_IDS_MAX < encoded.id_counters.len() as u64;
        if encoded.format != CATALOGUE_FORMAT_VERSION || many {
            return Err(CatalogueDecodeError);
        }
        for entry in &encoded.entries {
            check_bucket_name(&entry.info.name).map_err(|_| CatalogueDecodeError)?;
            check_resulting_settings(&entry.info, u8::MAX).map_err(|_| CatalogueDecodeError)?;
            let mut indexes = entry.info.indexes.iter();
            if indexes.any(|index| index.pointer.len() > JSON_POINTER_BYTES_MAX) {
                return Err(CatalogueDecodeError);
            }
        }
        Ok(Self {
            incarnation: encoded.incarnation,
            history: encoded.history,
            ..Self::from_entries(encoded.entries, encoded.id_counters)
        })
    }
}

mod bulk_loads;
mod id_and_version_history;
#[cfg(test)]
pub(crate) mod tests;
mod validation;

//! Which nodes own the keys of a run, computed with the product's own ring.

use std::sync::Arc;

use crate::{
    clients::expiring_keys,
    options::{
        LWW_BUCKET, Options, PROBE_BUCKETS, SORTED_BUCKET, STRONG_BUCKET, SiteOptions,
        sites::{OVERLAP_BUCKET, PLACEMENT, SITES, STRONG_PLACEMENT},
    },
    oracle::fencing_tokens,
};
use bytes::Bytes;
use quorate_model::storage::RecordKey;
use quorate_ring::{
    BucketPlacements, Change, ChangePlan, ClusterConfig, ClusterVersion, Member, MemberId,
    PartitionCount, Placement, Ring, Shard, StagedChanges, Token,
};
use quorate_runtime::{
    cluster::buckets::{Catalogue, DEFAULT_BUCKET},
    message::BucketId,
};
use quorate_wire::{BucketOptions, IndexInfo, Mode, TermKind, record_name};

/// The name of the bucket of counters.
pub const COUNTER_BUCKET: &str = "counters";
/// The name of the bucket of sets.
pub const SET_BUCKET: &str = "sets";
/// The name of the bucket of documents.
pub const DOCUMENT_BUCKET: &str = "documents";
/// The top-level document field that has a number index. The index has the same name.
pub const DOCUMENT_INDEX: &str = "a";

/// A ring has this many partitions, or more if it has more nodes.
const PARTITIONS_MIN: u32 = 64;
/// The seed of the hash that maps keys to ring tokens.
pub const TOKEN_SEED: u32 = 0x5175;
const REPLICAS_MAX: u8 = 5;

/// The ring, and the owners and record key of every key of the run.
#[derive(Debug)]
pub struct KeyLayout {
    ring: Arc<Ring>,
    /// The bucket of the main workload.
    pub bucket: BucketId,
    /// The main bucket's placement in the newest configuration.
    pub placement: Placement,
    /// The placement of the strong bucket.
    pub strong_placement: Placement,
    /// Names of all nodes.
    pub names: Vec<String>,
    /// The strong bucket, if there is one.
    pub strong_bucket: Option<BucketId>,
    /// The bucket of documents, if there is one.
    pub document_bucket: Option<BucketId>,
    /// Per key: its owners in order of preference, as indexes of nodes.
    pub owners: Vec<Vec<usize>>,
    /// For each key, the names of its current and former owners.
    pub owner_names: Vec<Vec<String>>,
    /// Indexed by the key's number in the run: the identifier (`RecordKey`) by which nodes name the key's
    /// record.
    pub record_keys: Vec<RecordKey>,
    /// Indexed by the key's number in the run: the bytes under which the storage engine keeps the key's
    /// record.
    pub store_keys: Vec<Bytes>,
}

impl KeyLayout {
    /// Returns the layout of these keys on the initial members.
    ///
    /// # Panics
    ///
    /// If the product cannot make a ring of the nodes.
    #[must_use]
    pub fn new(names: &[String], options: &Options, keys: &[Bytes]) -> Self {
        let ring = initial_ring(&names[..options.nodes], options);
        let buckets = catalogue(&ring, options);
        let bucket = buckets.find(options.bucket());
        let bucket = bucket.expect("both buckets exist from the start");
        let mut layout = Self {
            bucket: bucket.id,
            placement: bucket.info.placement(),
            strong_placement: ring
                .placement_by_name(STRONG_PLACEMENT)
                .unwrap_or_else(|| Placement::new(options.replicas)),
            strong_bucket: buckets.find(STRONG_BUCKET).map(|bucket| bucket.id).ok(),
            document_bucket: buckets.find(DOCUMENT_BUCKET).map(|bucket| bucket.id).ok(),
            names: names.to_vec(),
            owners: Vec::new(),
            owner_names: Vec::new(),
            record_keys: Vec::new(),
            store_keys: Vec::new(),
            ring: Arc::new(ring),
        };
        for key in keys {
            layout.add_key(key, options);
        }
        layout
    }

    fn add_key(&mut self, key: &Bytes, options: &Options) {
        let (hashed, _) = RecordKey::new(0, self.bucket, key.clone()).key_and_sort_key();
        let token = Token::for_key(self.ring.seed(), options.bucket(), &hashed);
        let owners: Vec<usize> =
            self.ring.owners(token, self.placement).iter().map(|id| self.index(*id)).collect();
        let names = owners.iter().map(|&node| self.names[node].clone());
        self.owner_names.push(names.collect());
        self.owners.push(owners);
        let key = RecordKey::new(token.get(), self.bucket, key.clone());
        self.store_keys.push(key.store_key());
        self.record_keys.push(key);
    }

    /// Returns the owners of a strong key in the initial ring, and the key of its record.
    ///
    /// # Panics
    ///
    /// If there is no strong bucket.
    #[must_use]
    pub fn strong_record_key(&self, key: &[u8]) -> (Vec<usize>, RecordKey) {
        let token = Token::for_key(self.ring.seed(), STRONG_BUCKET, key);
        let owners = self.ring.owners(token, self.strong_placement);
        let bucket = self.strong_bucket.expect("the run has strong keys");
        let item = bucket.is_sorted_bucket().then(|| record_name::encode_key_and_sort(key, &[]));
        (
            owners.iter().map(|id| self.index(*id)).collect(),
            RecordKey::new(
                token.get(),
                bucket,
                item.unwrap_or_else(|| Bytes::copy_from_slice(key)),
            ),
        )
    }

    fn index(&self, id: MemberId) -> usize {
        let names = &mut self.names.iter();
        names
            .position(|name| MemberId::from_name(name) == id)
            .expect("the ring has no other members")
    }

    /// Updates the owners of all keys for a new ring. Former owners stay in `owner_names`, because
    /// responses in flight may still name them.
    pub fn update_owners(&mut self, config: &ClusterConfig) {
        let ring = &config.ring;
        let buckets = Catalogue::from_bytes(&config.buckets).ok();
        self.placement =
            buckets.and_then(|buckets| buckets.placement(self.bucket)).unwrap_or(self.placement);
        for (at, key) in self.record_keys.iter().enumerate() {
            let owners = ring.owners(Token::new(key.token), self.placement);
            self.owners[at] = owners.iter().map(|id| self.index(*id)).collect();
            for node in self.owners[at].clone() {
                if !self.owner_names[at].contains(&self.names[node]) {
                    self.owner_names[at].push(self.names[node].clone());
                }
            }
        }
    }

    /// Returns the member with this name.
    #[must_use]
    pub fn member(name: &str) -> Member {
        let (node, shard) = Shard::split_member_name(name);
        let node = Member::new(node, "127.0.0.1:7400", "default", 1);
        node.and_then(|node| node.to_shard(shard)).expect("the simulator's names are good")
    }

    /// Returns the member with this name, in its site.
    ///
    /// # Panics
    ///
    /// If the name is not that of a node.
    #[must_use]
    pub fn member_in(name: &str, sites: &SiteOptions) -> Member {
        let mut member = Self::member(name);
        let number: usize =
            member.node_name()[1..].parse().expect("nodes are named n1, n2 and so on");
        if let Some(zone) = (number - 1).checked_rem(sites.zones) {
            member.zone = format!("z{zone}");
        }
        if !sites.is_on() {
            return member;
        }
        member.with_site(SITES[sites.site(number - 1)]).expect("the names of sites are good")
    }

    /// Returns the initial ring.
    #[must_use]
    pub fn ring(&self) -> Arc<Ring> {
        Arc::clone(&self.ring)
    }
}

/// The cluster version at which an upgrade starts. If no version was added since the last release, this one
/// stands in for that release's, so that there is still an upgrade to finalize.
pub const PREVIOUS_VERSION: ClusterVersion = ClusterVersion::new(ClusterVersion::NEWEST.get() - 1);

/// The first configuration of a run: its ring and its buckets.
#[must_use]
pub fn initial_config(ring: &Ring, run: &Options) -> ClusterConfig {
    ClusterConfig {
        buckets: catalogue(ring, run).to_bytes().into(),
        // A nonzero predecessor hash marks the cluster as bootstrapped by the previous release.
        previous_hash: run.upgrades.into(),
        version: if run.upgrades { run.upgrades_from } else { ClusterVersion::NEWEST },
        ..ClusterConfig::initial(ring.clone())
    }
}

/// Returns the buckets of every run: the default one, and one with last-write-wins. In some runs there
/// are more.
///
/// # Panics
///
/// If one of the buckets cannot be created.
#[must_use]
pub fn catalogue(ring: &Ring, run: &Options) -> Catalogue {
    let sloppy = run.sloppy;
    let mut catalogue = Catalogue::with_default_bucket(ring.configured_replicas_max());
    catalogue.ensure_cluster_incarnation(0);
    let placed = ring.placement_by_name(PLACEMENT).map(|id| (DEFAULT_BUCKET.to_owned(), id));
    catalogue.set_placements(ring, &BucketPlacements(placed.into_iter().collect()));
    let options = BucketOptions {
        mode: Some(Mode::Lww),
        sloppy: Some(sloppy),
        feed_ms: Some(run.data.feed_ms),
        ..BucketOptions::default()
    };
    let most = ring.configured_replicas_max();
    let author = MemberId::from_name("n1");
    catalogue
        .create(author, LWW_BUCKET, &options, ring)
        .expect("a bucket of that name and mode can be made");
    let options = BucketOptions {
        sloppy: Some(sloppy),
        feed_ms: Some(run.data.feed_ms),
        ..BucketOptions::default()
    };
    catalogue
        .update_settings(DEFAULT_BUCKET, &options, most)
        .expect("the first bucket may be changed");
    let is_sorted = run.data.collections > 0;
    for (is_used, name, mode, sorted) in [
        (run.strong.clients > 0, STRONG_BUCKET, Mode::Strong, is_sorted),
        (is_sorted, SORTED_BUCKET, if run.lww { Mode::Lww } else { Mode::Siblings }, true),
        (run.data.counters, COUNTER_BUCKET, Mode::Counter, false),
        (run.data.counters, SET_BUCKET, Mode::Siblings, true),
        (run.data.documents, DOCUMENT_BUCKET, Mode::Document, run.data.documents_sorted),
    ] {
        let options = BucketOptions {
            mode: Some(mode),
            sorted: Some(sorted),
            ttl_ms: (mode == Mode::Counter).then_some(run.data.counter_ttl_ms),
            placement: (mode == Mode::Strong && run.sites.is_on())
                .then(|| STRONG_PLACEMENT.to_owned()),
            sloppy: (mode != Mode::Strong).then_some(sloppy),
            feed_ms: Some(run.data.feed_ms),
            ..BucketOptions::default()
        };
        if is_used {
            catalogue
                .create(author, name, &options, ring)
                .expect("a bucket of that name and mode can be made");
        }
    }
    if run.data.documents {
        index_documents(&mut catalogue, author);
    }
    expiring_keys::create_buckets(&mut catalogue, author, ring, run);
    if let Some((r, w)) = run.sites.overlap_quorums {
        let options = BucketOptions {
            placement: Some(OVERLAP_BUCKET.to_owned()),
            r: Some(r),
            w: Some(w),
            sloppy: Some(false),
            ..BucketOptions::default()
        };
        catalogue
            .create(author, OVERLAP_BUCKET, &options, ring)
            .expect("the quorums fit the placement");
    }
    for name in fencing_tokens::BUCKETS.into_iter().take(run.sites.home_site_counts.len()) {
        let options = BucketOptions {
            mode: Some(Mode::Strong),
            placement: Some(name.to_owned()),
            ..BucketOptions::default()
        };
        catalogue.create(author, name, &options, ring).expect("the ring has that placement");
    }
    for (name, mode) in PROBE_BUCKETS.into_iter().filter(|_| run.loses_shards()) {
        let sloppy = (mode != Mode::Strong).then_some(false);
        let options = BucketOptions { mode: Some(mode), sloppy, ..BucketOptions::default() };
        catalogue.create(author, name, &options, ring).expect("the name is free");
    }
    catalogue
}

fn index_documents(catalogue: &mut Catalogue, author: MemberId) {
    let index = IndexInfo {
        name: DOCUMENT_INDEX.to_owned(),
        pointer: format!("/{DOCUMENT_INDEX}"),
        kind: TermKind::Number,
        id: 0,
    };
    catalogue.create_index(author, DOCUMENT_BUCKET, &index).expect("documents may have an index");
}

fn initial_ring(names: &[String], options: &Options) -> Ring {
    let (sites, shards) = (&options.sites, options.shards.initial);
    let members = names.iter().map(|name| KeyLayout::member_in(name, sites));
    let nodes = u32::try_from(names.len()).expect("a ring has few members");
    let partitions = PartitionCount::new(PARTITIONS_MIN.max(nodes.next_power_of_two()))
        .expect("a power of two in range");
    let ring =
        Ring::initial_with_shards(members.collect(), shards, partitions, TOKEN_SEED, REPLICAS_MAX);
    let ring = ring.expect("a few distinct members make a ring");
    if !sites.is_on() {
        return ring;
    }
    let mut staged = StagedChanges::new(ring.epoch());
    let overlap = sites.overlap_quorums.map(|(r, w)| format!("{}={}", SITES[0], r + w - 1));
    let placements = [(PLACEMENT, &sites.counts), (STRONG_PLACEMENT, &sites.strong_counts)];
    let overlap = overlap.iter().map(|counts| (OVERLAP_BUCKET, counts));
    let homes = fencing_tokens::BUCKETS.into_iter().zip(&sites.home_site_counts);
    for (name, counts) in placements.into_iter().chain(overlap).chain(homes) {
        let counts = counts.parse().expect("the counts of a run are good");
        staged.stage(MemberId::new(0), Change::Placement(name.to_owned(), counts));
    }
    let plan = ChangePlan::new(
        &ClusterConfig::initial(ring.clone()),
        &staged,
        BucketPlacements::default(),
    );
    plan.expect("the sites have enough nodes").ring.with_epoch(ring.epoch())
}

//! The configuration of one node: `node.toml`.
//!
//! Unknown keys are errors, paths are relative to the file, and [`NodeConfig::validate`] reports
//! all problems together. Settings on which all nodes must agree (cluster, members) are repeated in
//! every node's file. At every start they are compared with the ring in the data directory.
//!
//! Parsing does no IO: `files` reads the file.

pub mod build_info;
mod engine;
pub(crate) mod error;
pub(crate) mod files;
mod redis;
pub mod shards;
mod units;

use std::{
    collections::BTreeSet,
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_model::versions::OP_ID_RETENTION_MS;
use quorate_ring::{
    DEFAULT_SITE_NAME, Member, MemberError, MemberId, PARTITIONS_MAX, PARTITIONS_MIN,
    PartitionCount, Placement,
};
use quorate_runtime::cluster::buckets;
use quorate_store::Durability;
use serde::{Deserialize, Serialize};

pub use self::{
    engine::EngineSetting,
    redis::{MultiKeyTransactionPolicy, PipelineOrdering},
    units::{DurationSetting, SizeSetting},
};

/// The number of databases that Redis clients can select.
pub const REDIS_DATABASES: u32 = 16;

/// The highest allowed value of the setting `threads`.
const THREADS_MAX: usize = 256;

/// One node's configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct NodeConfig {
    /// The node's name: the one in its certificate and in `members`.
    pub name: String,
    /// The address for QUIC, `IP:PORT`. The default is on loopback.
    #[serde(default = "default_listen")]
    pub listen: String,
    /// The address that other nodes and clients use, if it is not `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// The address for HTTP and HTTPS, `IP:PORT`. The default is on loopback.
    #[serde(default = "default_http")]
    pub http: String,
    /// The address for Redis clients, `IP:PORT`. Without it there is no Redis interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redis: Option<String>,
    /// The bucket names for Redis databases 0, 1, and so on. A database N beyond this list uses
    /// bucket `redis-N`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redis_buckets: Vec<String>,
    /// How to handle a Redis `MULTI` transaction that spans several keys.
    #[serde(default)]
    pub redis_multi: MultiKeyTransactionPolicy,
    /// Whether the writes of one Redis connection to different keys may overtake each other.
    #[serde(default)]
    pub redis_pipeline: PipelineOrdering,
    /// Whether Redis clients may load and run Lua scripts.
    #[serde(default = "redis::default_scripts")]
    pub redis_scripts: bool,
    /// The certificate shown to Redis clients, instead of the node's own. Reloaded at SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redis_tls: Option<FrontendTlsFiles>,
    /// The certificate shown to HTTPS clients, instead of the node's own. Reloaded at SIGHUP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_tls: Option<FrontendTlsFiles>,
    /// Whether the HTTP and Redis ports take tokens without TLS from other hosts, such as a proxy.
    #[serde(default)]
    pub plaintext: bool,
    /// Host names that requests without TLS may use for this node, in addition to IP addresses and
    /// `localhost`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub http_allowed_hosts: Vec<String>,
    /// The origins of the web pages that may use this node from a browser (CORS). `*` allows all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub http_origins: Vec<String>,
    /// How long a stopped or drained node continues to serve requests, while
    /// `/health/ready` already returns 503.
    #[serde(default = "default_drain_grace")]
    pub drain_grace: DurationSetting,
    /// The memory that the node may use. The default is half of what the machine or its cgroup allows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<SizeSetting>,
    /// The data directory.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// The storage engine of a new data directory. An existing directory must already have this engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineSetting>,
    /// The node's site, `main` by default. Must match the node's entry in `members`, if that list is not
    /// empty. It never changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The node's zone. Must match the node's entry in `members`, if that list is not empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The node's weight. Must match the node's entry in `members`, if that list is not empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Whether the node acknowledges a write before or after syncing it to disk.
    #[serde(default)]
    pub durability: DurabilityMode,
    /// The time between disk syncs, if `durability` is `interval`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_interval: Option<DurationSetting>,
    /// The free disk space below which the node accepts no new data. Deletes and
    /// messages between replicas continue, down to the store's own reserve of 16 times `table_size`.
    #[serde(default = "default_disk_free_min")]
    pub disk_free_min: SizeSetting,
    /// The size of the store's files (SSTables). Larger files mean fewer open files, but a larger disk
    /// reserve. A fjall data directory keeps the size with which it was created.
    #[serde(default = "default_table_size")]
    pub table_size: SizeSetting,
    /// The read rate limit, in bytes per second, of the scrub that checks all stored records.
    #[serde(default = "default_scrub_per_second")]
    pub scrub_per_second: SizeSetting,
    /// The minimum age of a tombstone before garbage collection may delete it. The age does not affect
    /// correctness, since all owners have to agree to the deletion. At least 15 minutes, because nodes
    /// remember operation ids for that long.
    #[serde(default = "default_tombstone_age")]
    pub tombstone_age: DurationSetting,
    /// The maximum size of the hints for other nodes, on disk. Each hint counts as 256 bytes more
    /// than its content. Beyond the maximum, other nodes have to serve as fallbacks.
    #[serde(default = "default_hint_space")]
    pub hint_space: SizeSetting,
    /// The maximum size of the logs of all feeds, on disk. Beyond it, the largest log loses its oldest
    /// entries.
    #[serde(default = "default_feed_space")]
    pub feed_space: SizeSetting,
    /// The number of threads that serve requests, 1 to 256. The default is one less than the number of
    /// cores, which leaves one to the store, and at most 8 per shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub threads: Option<usize>,
    /// The number of shards that the process runs: 1, 2, 4, 8 or 16. They divide `memory`, `threads`,
    /// `hint_space`, `feed_space` and `scrub_per_second` among themselves.
    #[serde(default = "default_shards", skip_serializing_if = "is_default_shards")]
    pub shards: u8,
    /// Certificates and keys.
    pub tls: NodeTlsFiles,
    /// The settings with which the cluster was bootstrapped. A joining node gets them from a member.
    #[serde(default)]
    pub cluster: ClusterSection,
    /// The cluster's initial members, including this node. Empty for a node that joins a cluster or
    /// bootstraps one alone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberConfig>,
    /// Members through which this node joins the cluster, `HOST:PORT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<String>,
    /// The ids of the tokens and certificates that this node rejects. Reloaded at SIGHUP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked_tokens: Vec<String>,
    /// The file in which `quorate dev cut` names the nodes that cannot reach each other. Only for
    /// nodes that listen on loopback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dev_cut_file: Option<PathBuf>,
    /// The delay that `quorate dev` puts between sites. Only for nodes that listen on loopback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dev_delay: Option<SimulatedSiteDelay>,
    /// The file that contains this configuration. The server reads it again at SIGHUP.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// Whether to bootstrap a cluster if the data directory belongs to none. Only a command-line flag: as a
    /// setting, it would make a node that lost its data directory bootstrap a second cluster.
    #[serde(skip)]
    pub bootstrap: bool,
    /// The lost initial members without which a new cluster may form. Only a command-line flag, like
    /// `bootstrap`.
    #[serde(skip)]
    pub bootstrap_without: Vec<String>,
    /// Whether the data directories of all members were just restored from snapshots. Can be set only on the
    /// command line, because it suspends the detection of outdated directories.
    #[serde(skip)]
    pub from_snapshot: bool,
    /// Whether to keep the current cluster, ignoring all claims that this node belongs to an earlier one.
    #[serde(skip)]
    pub keep_cluster: bool,
}

/// The default is twice the store's own reserve, which leaves space for deletes and repairs.
const fn default_disk_free_min() -> SizeSetting {
    SizeSetting(1 << 30)
}

const fn default_shards() -> u8 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_default_shards(shards: &u8) -> bool {
    *shards == default_shards()
}

const fn default_table_size() -> SizeSetting {
    SizeSetting(32 << 20)
}

/// The default reads a terabyte in a day and a half, and puts almost no load on a disk.
const fn default_scrub_per_second() -> SizeSetting {
    SizeSetting(8 << 20)
}

/// The default allows two health checks of a load balancer, and leaves time to finish requests within the ten
/// seconds after which container runtimes kill a process.
const fn default_drain_grace() -> DurationSetting {
    DurationSetting(Duration::from_secs(5))
}

/// The default frees disk space soon, and still leaves time to investigate what was deleted.
const fn default_tombstone_age() -> DurationSetting {
    DurationSetting(Duration::from_hours(1))
}

/// The default holds about 15 million changes.
const fn default_feed_space() -> SizeSetting {
    SizeSetting(1 << 30)
}

/// The default holds the writes that a node may miss in a night, and does not fill a disk.
const fn default_hint_space() -> SizeSetting {
    SizeSetting(1 << 30)
}

/// Whether a node acknowledges a write before or after syncing it to disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DurabilityMode {
    /// Acknowledges after the disk sync. The default: the other mode can lose acknowledged writes.
    #[default]
    Sync,
    /// Acknowledges immediately, and syncs to disk every `sync_interval`.
    Interval,
}

/// The files that `quorate tls node` creates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeTlsFiles {
    /// The certificate of the cluster's CA.
    pub ca: PathBuf,
    /// This node's certificate.
    pub cert: PathBuf,
    /// The private key of this node's certificate.
    pub key: PathBuf,
    /// The secret that all nodes of the cluster share.
    pub cluster_key: PathBuf,
}

/// The files of a TLS certificate and its key. Any certificate authority may have issued it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontendTlsFiles {
    /// The certificate, followed by its intermediates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// The settings that are fixed at bootstrap, and are the same on all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSection {
    /// The cluster's name, for display only.
    #[serde(default = "default_cluster_name")]
    pub name: String,
    /// The number of partitions of the token space, a power of two. The default of 256 suffices for
    /// tens of nodes.
    #[serde(default = "default_partitions")]
    pub partitions: u32,
    /// The length of preference lists, and so the maximum n of a bucket.
    #[serde(default = "default_replicas_max")]
    pub replicas_max: u8,
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self {
            name: default_cluster_name(),
            partitions: default_partitions(),
            replicas_max: default_replicas_max(),
        }
    }
}

/// The delay of the packets between the sites of `quorate dev`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SimulatedSiteDelay {
    /// The one-way delay between two sites.
    pub each_way: DurationSetting,
    /// The file that lists the addresses of each site on one line.
    pub sites_file: PathBuf,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    /// The node's name.
    pub name: String,
    /// The node's address for QUIC, `HOST:PORT`.
    pub address: String,
    /// The node's site. Quorums count within a site.
    #[serde(default = "default_site")]
    pub site: String,
    /// The node's zone. Replicas are placed in different zones as far as possible.
    #[serde(default = "default_zone")]
    pub zone: String,
    /// The node's share of the data, relative to the other nodes.
    #[serde(default = "default_weight")]
    pub weight: u32,
}

fn default_listen() -> String {
    "127.0.0.1:7400".to_owned()
}

fn default_http() -> String {
    "127.0.0.1:8400".to_owned()
}

fn default_data_dir() -> PathBuf {
    PathBuf::from("data")
}

fn default_cluster_name() -> String {
    "quorate".to_owned()
}

const fn default_partitions() -> u32 {
    256
}

const fn default_replicas_max() -> u8 {
    5
}

fn default_site() -> String {
    DEFAULT_SITE_NAME.to_owned()
}

fn default_zone() -> String {
    "default".to_owned()
}

const fn default_weight() -> u32 {
    1
}

/// The text is not a valid configuration. The message shows the line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

/// All problems of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidationErrors(pub Vec<String>);

impl fmt::Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("; "))
    }
}

impl std::error::Error for ValidationErrors {}

impl NodeConfig {
    /// Parses the text of a configuration file in the directory `dir`. Does not validate the
    /// configuration, because command-line flags may still change it.
    pub fn parse(text: &str, dir: &Path) -> Result<Self, ParseError> {
        let mut config: Self =
            toml::from_str(text).map_err(|error| ParseError(error.to_string()))?;
        let tls = &mut config.tls;
        for path in
            [&mut config.data_dir, &mut tls.ca, &mut tls.cert, &mut tls.key, &mut tls.cluster_key]
        {
            *path = dir.join(&*path);
        }
        for FrontendTlsFiles { cert, key } in
            config.redis_tls.iter_mut().chain(&mut config.http_tls)
        {
            *cert = dir.join(&*cert);
            *key = dir.join(&*key);
        }
        config.dev_cut_file = config.dev_cut_file.map(|file| dir.join(file));
        if let Some(delay) = &mut config.dev_delay {
            delay.sites_file = dir.join(&delay.sites_file);
        }
        Ok(config)
    }

    fn check_sstable_size(&self, problems: &mut Vec<String>) {
        let size = self.table_size.0;
        if !(default_table_size().0..=1 << 30).contains(&size) {
            problems.push("table_size is 32MiB to 1GiB".to_owned());
        } else if size > default_table_size().0 && self.disk_free_min.0 < 32 * size {
            problems.push(
                "compactions need free disk space: set disk_free_min to 32 times table_size"
                    .to_owned(),
            );
        }
    }

    fn check_threads(&self, problems: &mut Vec<String>) {
        if let Some(threads) = self.threads.filter(|count| !(1..=THREADS_MAX).contains(count)) {
            problems.push(format!(
                "threads must be 1 to {THREADS_MAX}, not {threads}; omit it for a default based \
                 on the number of cores"
            ));
        }
    }

    /// Returns the name of the bucket behind each Redis database, in the order of their numbers.
    pub(crate) fn redis_database_buckets(&self) -> Vec<String> {
        let name = |number| match (self.redis_buckets.get(number as usize), number) {
            (Some(name), _) => name.clone(),
            (None, 0) => "redis".to_owned(),
            (None, _) => format!("redis-{number}"),
        };
        (0..REDIS_DATABASES).map(name).collect()
    }

    fn check_redis(&self, problems: &mut Vec<String>) {
        let names = self.redis_database_buckets();
        if names.len() < self.redis_buckets.len() {
            problems.push(format!("redis_buckets has more than {REDIS_DATABASES} names"));
        }
        for (at, name) in names.iter().enumerate() {
            if let Err(error) = buckets::check_bucket_name(name) {
                problems.push(format!("redis_buckets: {name:?}: {}", error.message));
            } else if names[..at].contains(name) {
                problems.push(format!("redis_buckets: {name:?} is assigned to two databases"));
            }
        }
    }

    /// Reports a problem if a setting that simulates a network is set on a node that other machines can
    /// reach.
    fn check_simulated_network_is_local(&self, problems: &mut Vec<String>) {
        let listen = self.listen.parse::<SocketAddr>();
        let is_public = listen.is_ok_and(|at| !at.ip().is_loopback());
        for (key, is_set) in
            [("dev_cut_file", self.dev_cut_file.is_some()), ("dev_delay", self.dev_delay.is_some())]
        {
            if is_set && is_public {
                problems.push(format!(
                    "{key} is for `quorate dev`, and listen = {:?} is not on loopback: remove {key}",
                    self.listen
                ));
            }
        }
    }

    /// Checks the configuration. The error lists every problem, not only the first.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let mut problems = Vec::new();
        let redis = self.redis.iter().map(|address| ("redis", address));
        for (field, address) in
            [("listen", &self.listen), ("http", &self.http)].into_iter().chain(redis)
        {
            if address.parse::<SocketAddr>().is_err() {
                problems.push(format!("{field} = {address:?} is not IP:PORT"));
            }
        }
        match (self.durability, self.sync_interval) {
            (DurabilityMode::Interval, None | Some(DurationSetting(Duration::ZERO))) => {
                problems.push("durability = \"interval\" needs sync_interval above 0".to_owned());
            }
            (DurabilityMode::Sync, Some(_)) => {
                problems
                    .push("sync_interval has no effect without durability = \"interval\"".into());
            }
            (DurabilityMode::Interval, Some(_)) | (DurabilityMode::Sync, None) => {}
        }
        if PartitionCount::new(self.cluster.partitions).is_none() {
            problems.push(format!(
                "cluster.partitions = {} is not a power of two from {PARTITIONS_MIN} to \
                 {PARTITIONS_MAX}",
                self.cluster.partitions
            ));
        }
        let age = self.tombstone_age;
        let least = Duration::from_millis(OP_ID_RETENTION_MS);
        if age.0 < least {
            problems.push(format!(
                "tombstone_age = \"{age}\" is less than {}, the window in which retries are \
                 deduplicated",
                DurationSetting(least)
            ));
        }
        if !(1..=Placement::REPLICAS_MAX).contains(&self.cluster.replicas_max) {
            problems.push(format!(
                "cluster.replicas_max must be at least 1, and at most {}",
                Placement::REPLICAS_MAX
            ));
        }
        for id in &self.revoked_tokens {
            if ![16, 32].contains(&id.len()) || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                problems.push(format!("revoked_tokens: {id:?} is not 16 or 32 hex digits"));
            }
        }
        for host in &self.http_allowed_hosts {
            let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            if host.is_empty() || !host.bytes().all(is_name) {
                problems.push(format!(
                    "http_allowed_hosts: {host:?} is not a host name without scheme and port"
                ));
            }
        }
        for origin in &self.http_origins {
            if let Err(problem) = quorate_view::text_formats::parse_cors_origin(origin) {
                problems.push(format!("http_origins: {problem}"));
            }
        }
        self.check_redis(&mut problems);
        self.check_simulated_network_is_local(&mut problems);
        self.check_threads(&mut problems);
        self.check_shards(&mut problems);
        self.check_sstable_size(&mut problems);
        self.check_members(&mut problems);
        if problems.is_empty() { Ok(()) } else { Err(ValidationErrors(problems)) }
    }

    /// Returns this node as a ring member, with its advertised address. Fails if an attribute is invalid.
    pub fn own_ring_member(&self) -> Result<Member, MemberError> {
        if let Some(me) = self.members.iter().find(|member| member.name == self.name) {
            let mut me = me.clone();
            me.address = self.advertised_address(&me);
            return me.to_ring_member();
        }
        let address = self.advertise.as_ref().unwrap_or(&self.listen);
        let default = default_zone();
        let zone = self.zone.as_ref().unwrap_or(&default);
        Member::new(&self.name, address, zone, self.weight.unwrap_or(1))?
            .with_site(self.site.as_deref().unwrap_or(DEFAULT_SITE_NAME))
    }

    /// Returns the address that others use for this node, given its entry in `members`: `advertise` if
    /// set, else `listen` if it has the same IP address as the entry, else the entry's address.
    fn advertised_address(&self, listed: &MemberConfig) -> String {
        let parse = |address: &str| address.parse::<SocketAddr>().ok();
        let own = parse(&self.listen);
        let list = parse(&listed.address);
        let moved = own.zip(list).is_some_and(|(own, list)| own.ip() == list.ip());
        let other = if moved { &self.listen } else { &listed.address };
        self.advertise.as_ref().unwrap_or(other).clone()
    }

    /// Checks a configuration without `members`: it needs an address that other nodes can use.
    fn check_config_without_members(&self, problems: &mut Vec<String>) {
        let listen = self.listen.parse::<SocketAddr>();
        let everywhere = listen.is_ok_and(|address| address.ip().is_unspecified());
        if everywhere && self.advertise.is_none() {
            problems.push(format!(
                "listen = {:?} is a wildcard address: set advertise to the HOST:PORT that other \
                 nodes use",
                self.listen
            ));
        } else if let Err(error) = self.own_ring_member() {
            problems.push(format!("this node, {:?}: {error}", self.name));
        }
        if self.bootstrap && !self.join.is_empty() {
            let text =
                "a node can either create a cluster (--bootstrap) or join one (join), not both";
            problems.push(text.to_owned());
        }
    }

    fn check_bootstrap_without(&self, problems: &mut Vec<String>) {
        let names: Vec<_> = self.members.iter().map(|member| member.name.as_str()).collect();
        for unknown in self.bootstrap_without.iter().filter(|name| !names.contains(&name.as_str()))
        {
            problems.push(format!(
                "--bootstrap-without names {unknown:?}, but the initial members are {}",
                names.join(", ")
            ));
        }
        let lost = self.members.iter().filter(|it| self.bootstrap_without.contains(&it.name));
        if 2 * lost.count() >= names.len() {
            let text = "--bootstrap-without must leave a majority of the initial members. To \
                 create a smaller cluster, delete the lost ones from [[members]] on every node, and \
                 start the nodes with empty data directories and without node.joined";
            problems.push(text.to_owned());
        }
    }

    fn check_members(&self, problems: &mut Vec<String>) {
        if self.members.is_empty() {
            return self.check_config_without_members(problems);
        }
        if self.bootstrap {
            let text = "[[members]] lists the initial members of a new cluster and cannot be \
                 combined with --bootstrap";
            problems.push(text.to_owned());
        }
        self.check_bootstrap_without(problems);
        let mut ids = BTreeSet::new();
        for member in &self.members {
            if let Err(error) = member.to_ring_member() {
                problems.push(format!("member {:?}: {error}", member.name));
            }
            if !ids.insert(MemberId::from_name(&member.name)) {
                problems.push(format!("member {:?} is listed twice", member.name));
            }
        }
        let Some(me) = self.members.iter().find(|member| member.name == self.name) else {
            let advice = error::join_advice(&self.members[0].address);
            problems
                .push(format!("this node, {:?}, is not among [[members]]. {advice}", self.name));
            return;
        };
        if let Some(site) = &self.site
            && *site != me.site
        {
            let listed = &me.site;
            problems.push(format!("site = {site:?}, but [[members]] says {listed:?}"));
        }
        if let Some(zone) = &self.zone
            && *zone != me.zone
        {
            let listed = &me.zone;
            problems.push(format!("zone = {zone:?}, but [[members]] says {listed:?}"));
        }
        if let Some(weight) = self.weight
            && weight != me.weight
        {
            let listed = me.weight;
            problems.push(format!("weight = {weight}, but [[members]] says {listed}"));
        }
        if let Err(error) = self.own_ring_member() {
            problems.push(format!("this node, {:?}: {error}", self.name));
        }
    }

    /// Converts the durability setting to the store's type.
    #[must_use]
    pub fn store_durability(&self) -> Durability {
        match (self.durability, self.sync_interval) {
            (DurabilityMode::Interval, Some(DurationSetting(time))) => {
                Durability::Interval { ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX) }
            }
            (DurabilityMode::Sync | DurabilityMode::Interval, _) => Durability::Sync,
        }
    }
}

impl MemberConfig {
    /// Converts the entry to a member of the ring.
    pub fn to_ring_member(&self) -> Result<Member, MemberError> {
        Member::new(&self.name, &self.address, &self.zone, self.weight)?.with_site(&self.site)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_CONFIG: &str = r#"
        name = "n1"
        listen = "127.0.0.1:7400"
        [tls]
        ca = "tls/ca.pem"
        cert = "tls/node.pem"
        key = "tls/node.key"
        cluster_key = "tls/cluster.key"
        [cluster]
        name = "dev"
        [[members]]
        name = "n1"
        address = "127.0.0.1:7400"
        [[members]]
        name = "n2"
        address = "localhost:7401"
        zone = "b"
        weight = 3
    "#;

    fn config() -> NodeConfig {
        NodeConfig::parse(SAMPLE_CONFIG, Path::new("/etc/quorate")).unwrap()
    }

    #[test]
    fn config_resolves_relative_paths_and_applies_defaults() {
        let config = config();
        config.validate().unwrap();
        assert_eq!(config.data_dir, Path::new("/etc/quorate/data"));
        assert_eq!(config.tls.ca, Path::new("/etc/quorate/tls/ca.pem"));
        assert_eq!(config.cluster.partitions, 256);
        assert_eq!(config.disk_free_min.0, 1 << 30);
        assert_eq!(config.scrub_per_second.0, 8 << 20);
        assert_eq!(config.store_durability(), Durability::Sync);
    }

    #[test]
    fn unknown_config_key_is_rejected() {
        for text in [
            format!("datadir = \"x\"\n{SAMPLE_CONFIG}"),
            SAMPLE_CONFIG.replace("weight = 3", "wieght = 3"),
        ] {
            let error = NodeConfig::parse(&text, Path::new("")).unwrap_err();
            assert!(error.to_string().contains("unknown field"), "{error}");
        }
    }

    #[test]
    fn size_and_duration_settings_require_units() {
        let with =
            |line: &str| NodeConfig::parse(&format!("{line}\n{SAMPLE_CONFIG}"), Path::new(""));
        let config = with("memory = \"1.5GiB\"\ndrain_grace = \"1m 30s\"").unwrap();
        assert_eq!(config.memory, Some(SizeSetting(3 << 29)));
        assert_eq!(config.drain_grace.0, Duration::from_secs(90));
        for (line, advice) in [
            ("memory = 8", "for example \"8MiB\" or \"8GiB\""),
            ("memory = \"8\"", "8 needs a unit"),
            ("memory = \"much\"", "not a size"),
            ("memory = \"-1GiB\"", "not a size"),
            ("drain_grace = 10", "for example \"10ms\" or \"10s\""),
            ("drain_grace = true", "not a duration"),
        ] {
            let error = with(line).unwrap_err().to_string();
            assert!(error.contains(line) && error.contains(advice), "{error}");
        }
    }

    #[test]
    fn validate_reports_all_problems_at_once() {
        let mut config = config();
        config.listen = "nowhere".to_owned();
        config.durability = DurabilityMode::Interval;
        config.cluster.partitions = 100;
        config.name = "n9".to_owned();
        config.members[1].address = "localhost".to_owned();
        config.http_allowed_hosts = vec!["db-1.example".to_owned(), "http://db-1:80".to_owned()];
        let ValidationErrors(problems) = config.validate().unwrap_err();
        assert_eq!(problems.len(), 6, "{problems:?}");
    }

    #[test]
    fn zone_and_weight_must_match_member_list() {
        let mut config = config();
        config.zone = Some("b".to_owned());
        config.weight = Some(2);
        let ValidationErrors(problems) = config.validate().unwrap_err();
        assert_eq!(problems.len(), 2, "{problems:?}");
    }

    #[test]
    fn listen_and_advertise_override_listed_member_address() {
        let mut config = config();
        let address = |config: &NodeConfig| config.own_ring_member().unwrap().address;
        assert_eq!(address(&config), "127.0.0.1:7400");
        config.listen = "0.0.0.0:7500".to_owned();
        assert_eq!(address(&config), "127.0.0.1:7400", "behind an address of its own");
        config.listen = "127.0.0.1:7500".to_owned();
        assert_eq!(address(&config), "127.0.0.1:7500");
        config.advertise = Some("10.0.0.1:7400".to_owned());
        assert_eq!(address(&config), "10.0.0.1:7400");
        config.validate().unwrap();
    }

    #[test]
    fn config_round_trips_through_toml() {
        let config = config();
        let text = toml::to_string(&config).unwrap();
        assert_eq!(NodeConfig::parse(&text, Path::new("")).unwrap(), config);
    }

    #[test]
    fn redis_databases_need_distinct_valid_buckets() {
        let with = |name: &str| NodeConfig { redis_buckets: vec![name.to_owned()], ..config() };
        assert_eq!(with("carts").redis_database_buckets()[..2], ["carts", "redis-1"]);
        with("carts").validate().unwrap();
        with("redis-1").validate().unwrap_err();
        with("no name").validate().unwrap_err();
    }
}

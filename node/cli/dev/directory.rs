//! Creates and extends the directory of a dev cluster: certificates, configurations and the client profile.
//!
//! `client.toml` is written last, so its presence means that the directory is complete. A marker file lists
//! the cluster's files while they are being written or removed; if the next start finds the marker, it
//! removes them and starts over. A directory with other content is rejected, unless it held a dev cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_bulk::files::replace_file;
use quorate_ring::{DEFAULT_SITE_NAME, Member, ShardCount, SiteCounts};
use quorate_server::{
    config::{EngineSetting, MemberConfig},
    simulated_network::partition::PartitionSides,
};
use quorate_wire::ErrorCode;

use super::{
    cluster_files::{ClusterFiles, PROFILE_FILE, TOKEN_FILE, site_profile_file_name},
    network_partition,
    node::{DevNode, group_by_site, quic_ports_per_node},
};
use crate::{
    failure::Failure,
    node_setup::{
        dev_options::DevTopology,
        pki,
        toml_snippets::{self, site_setting},
    },
};

const INCOMPLETE_MARKER_FILE: &str = ".incomplete";
const LOCK_FILE: &str = ".lock";
/// The maximum number of nodes in a new dev cluster.
const NODES_MAX: u16 = 100;
/// By default, a node's Redis port is this much lower than its QUIC port.
const REDIS_PORT_OFFSET: u16 = 1_000;

/// The ports of a node for QUIC, HTTP and Redis clients.
struct NodePorts {
    quic: u16,
    http: u16,
    redis: u16,
}

/// Returns how many nodes each site has. `None` if no node has a site.
fn node_counts_by_site(nodes: &[DevNode]) -> Option<SiteCounts> {
    let counts =
        group_by_site(nodes).into_iter().map(|(site, own)| format!("{site}={}", own.len()));
    let counts = counts.collect::<Vec<_>>().join(",").parse().ok();
    counts.filter(|_| nodes.iter().any(|node| node.site != DEFAULT_SITE_NAME))
}

/// Returns the `node.toml` line that simulates latency between sites.
fn site_latency_toml_line(delay: Option<Duration>) -> String {
    delay.map_or_else(String::new, |delay| {
        let ms = delay.as_millis();
        let file = network_partition::SITES_FILE;
        format!("dev_delay = {{ each_way = \"{ms}ms\", sites_file = \"../{file}\" }}\n")
    })
}

fn engine_toml_line(engine: Option<EngineSetting>) -> String {
    engine.map_or_else(String::new, |engine| format!("engine = \"{}\"\n", engine.0))
}

/// Returns the settings for the shards, and for the least memory that they need.
fn shards_toml_lines(shards: Option<ShardCount>) -> String {
    let memory = 512 * shards.map_or(1, |shards| u32::from(shards.get()));
    let shards = shards.map_or_else(String::new, |shards| format!("shards = {shards}\n"));
    format!("{shards}memory = \"{memory}MiB\"\n")
}

fn cors_origins_toml_line(origins: &[String]) -> String {
    if origins.is_empty() {
        return String::new();
    }
    format!("http_origins = {}\n", toml::Value::from(origins.to_vec()))
}

/// Returns the files of a cluster that has these nodes and, if `added_site` is given, one more.
fn files_of(nodes: &[DevNode], added_site: Option<&str>) -> ClusterFiles {
    let sites = nodes.iter().map(|node| node.site.as_str());
    ClusterFiles::new(sites.chain(added_site), nodes[0].delay.is_some())
}

impl DevTopology {
    /// Checks that a cluster can have these options, and returns its files.
    fn planned_files(&self) -> Result<ClusterFiles, Failure> {
        if self.node_count() > NODES_MAX {
            return Err(Failure::usage(format!(
                "a dev cluster can be created with at most {NODES_MAX} nodes"
            )));
        }
        self.ports_of_node(self.node_count())?;
        let sites = (1..=self.node_count()).map(|number| self.site_of_node(number));
        Ok(ClusterFiles::new(sites, self.delay.is_some()))
    }

    /// Checks that the options agree with an existing dev cluster, whose nodes, ports and zones are fixed.
    pub(super) fn check_matches_existing(&self, nodes: &[DevNode]) -> Result<(), Failure> {
        let zones = nodes.iter().map(|node| &node.zone);
        let zones = zones.collect::<BTreeSet<_>>().len();
        let first = &nodes[0];
        for (flag, given, actual) in [
            ("--nodes", self.nodes, nodes.len()),
            ("--base-port", self.base_port, first.quic.port().into()),
            ("--base-http", self.base_http, first.http.port().into()),
            ("--base-redis", self.base_redis, first.redis.port().into()),
            ("--zones", self.zones, zones),
        ] {
            if given.is_some_and(|given| usize::from(given) != actual) {
                return Err(Failure::usage(format!(
                    "the cluster in this directory was created with {flag} {actual}: omit {flag}, use \
                     another --dir, or delete its data and start again with --fresh"
                )));
            }
        }
        for (flag, differs) in [
            ("--sites", self.sites.is_some() && self.sites != node_counts_by_site(nodes)),
            ("--engine", self.engine.is_some() && self.engine != first.engine),
            ("--shards", self.shards.is_some() && self.shards != first.shards),
            ("--delay", self.delay.is_some() && self.delay != first.delay),
            (
                "--http-origins",
                self.http_origins.as_ref().is_some_and(|given| *given != first.http_origins),
            ),
        ] {
            if differs {
                return Err(Failure::usage(format!(
                    "the cluster in this directory was not created with that {flag}: omit {flag}, \
                     use another --dir, or delete its data and start again with --fresh"
                )));
            }
        }
        let actual = &first.redis_multi;
        if self.redis_multi.as_ref().is_some_and(|given| given != actual) {
            return Err(Failure::usage(format!(
                "the cluster in this directory has redis_multi = \"{actual}\": change the setting in \
                 each node.toml, use another --dir, or delete its data and start again with \
                 --fresh"
            )));
        }
        Ok(())
    }

    /// Returns these options, with the missing ones taken from an existing dev cluster.
    pub(super) fn with_defaults_from_existing(&self, nodes: &[DevNode]) -> Self {
        let first = &nodes[0];
        let zones = nodes.iter().map(|node| &node.zone);
        let zones = zones.collect::<BTreeSet<_>>().len();
        let sites = node_counts_by_site(nodes).filter(|_| self.nodes.is_none());
        let nodes = u16::try_from(nodes.len());
        let zones = u16::try_from(zones);
        let quic = first.quic.port();
        let http = first.http.port();
        let redis = first.redis.port();
        Self {
            nodes: self.nodes.or_else(|| nodes.ok()),
            sites: self.sites.clone().or(sites),
            engine: self.engine.or(first.engine),
            shards: self.shards.or(first.shards),
            delay: self.delay.or(first.delay),
            base_port: Some(self.base_port.unwrap_or(quic)),
            base_http: Some(self.base_http.unwrap_or(http)),
            base_redis: Some(self.base_redis.unwrap_or(redis)),
            zones: self.zones.or_else(|| zones.ok()),
            http_origins: self.http_origins.clone().or_else(|| Some(first.http_origins.clone())),
            redis_multi: self.redis_multi.clone().or_else(|| Some(first.redis_multi.clone())),
        }
    }

    pub(super) fn node_count(&self) -> u16 {
        let in_sites = |sites: &SiteCounts| sites.iter().map(|(_, count)| u16::from(count)).sum();
        self.sites.as_ref().map(in_sites).or(self.nodes).unwrap_or(3)
    }

    fn site_of_node(&self, number: u16) -> &str {
        let sites = self.sites.iter().flat_map(SiteCounts::iter);
        let mut node_sites =
            sites.flat_map(|(site, count)| std::iter::repeat_n(site, count.into()));
        node_sites.nth(usize::from(number) - 1).unwrap_or(DEFAULT_SITE_NAME)
    }

    fn zone_of_node(&self, number: u16) -> String {
        format!("z{}", (number - 1) % self.zones.unwrap_or(1) + 1)
    }

    fn ports_of_node(&self, number: u16) -> Result<NodePorts, Failure> {
        let port = |base: u16, step: u16| {
            let port = base.checked_add((number - 1) * step);
            let message = || {
                format!(
                    "{} ports starting at {base} would exceed port 65535; choose a lower base port",
                    number * step
                )
            };
            port.ok_or_else(|| Failure::usage(message()))
        };
        let base = self.base_port.unwrap_or(7400);
        let below = if base > REDIS_PORT_OFFSET { base - REDIS_PORT_OFFSET } else { 6400 };
        Ok(NodePorts {
            quic: port(base, quic_ports_per_node(self.shards))?,
            http: port(self.base_http.unwrap_or(8400), 1)?,
            redis: port(self.base_redis.unwrap_or(below), 1)?,
        })
    }
}

/// Ensures that only one process at a time creates or starts a cluster in a directory.
pub(super) struct DevDirectoryLock {
    _file: File,
}

impl DevDirectoryLock {
    /// Locks the directory, and creates it if necessary.
    pub(super) fn acquire(dir: &Path) -> Result<Self, Failure> {
        let problem = |error: io::Error| Failure::usage(format!("{}: {error}", dir.display()));
        fs::create_dir_all(dir).map_err(problem)?;
        let file = File::options().create(true).append(true).open(dir.join(LOCK_FILE));
        let file = file.map_err(problem)?;
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(TryLockError::WouldBlock) => {
                let message = format!("another `quorate dev` is starting in {}", dir.display());
                Err(Failure::new(ErrorCode::Conflict, message))
            }
            Err(TryLockError::Error(error)) => Err(problem(error)),
        }
    }
}

/// A directory that holds a dev cluster.
pub(super) struct DevDirectory {
    dir: PathBuf,
}

impl DevDirectory {
    /// Whether the directory contains a complete cluster.
    pub(super) fn exists(dir: &Path) -> bool {
        dir.join(PROFILE_FILE).exists()
    }

    pub(super) fn open(dir: &Path) -> Result<Self, Failure> {
        DevNode::read_all_nodes(dir)?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// The bearer token for HTTP, created on first use.
    pub(super) fn read_or_create_token(dir: &Path) -> Result<String, Failure> {
        let path = dir.join(TOKEN_FILE);
        if !path.exists() {
            let token = pki::issue_token(
                &dir.join("ca"),
                &pki::CredentialUserArgs::admin_user("dev-admin"),
                None,
            )?
            .text;
            pki::write_new_file(&path, &format!("{token}\n"), 0o600)?;
        }
        Ok(fs::read_to_string(path)?.trim().to_owned())
    }

    /// Fails if `--fresh` could not create a cluster with this topology in place of this one.
    pub(super) fn check_replaceable_by(&self, topology: &DevTopology) -> Result<(), Failure> {
        let nodes = DevNode::read_all_nodes(&self.dir)?;
        // The directory of `quorate init` has the same layout if its nodes are called node1, node2, ...
        if !nodes.iter().any(|node| node.can_be_cut) {
            return Err(Failure::usage(format!(
                "{} was not created by `quorate dev`; nothing was deleted. Use another --dir",
                self.dir.display()
            )));
        }
        topology.planned_files()?.without(&files_of(&nodes, None)).check_unused(&self.dir)
    }

    /// Removes the cluster with all its data, or the rest of an incomplete one. Other files remain.
    pub(super) fn remove(&self) -> Result<(), Failure> {
        let dir = &self.dir;
        let marker = dir.join(INCOMPLETE_MARKER_FILE);
        if Self::exists(dir) {
            fs::write(&marker, files_of(&DevNode::read_all_nodes(dir)?, None).to_lines())?;
            fs::remove_file(dir.join(PROFILE_FILE))?;
        }
        ClusterFiles::from_lines(&fs::read_to_string(&marker)?).remove(dir)?;
        // The empty marker lets the next start accept the files that remain.
        Ok(fs::write(marker, "")?)
    }

    /// Creates the files of a new cluster.
    pub(super) fn create(dir: &Path, topology: &DevTopology) -> Result<Self, Failure> {
        let files = topology.planned_files()?;
        let directory = Self { dir: dir.to_owned() };
        let marker = dir.join(INCOMPLETE_MARKER_FILE);
        let mut entries = fs::read_dir(dir)?.filter_map(Result::ok);
        if marker.exists() {
            directory.remove()?;
            files.check_unused(dir)?;
        } else if let Some(entry) = entries.find(|entry| entry.file_name() != LOCK_FILE) {
            let message = format!(
                "{} is not a dev cluster and is not empty (it contains {}): use another --dir",
                dir.display(),
                entry.file_name().display()
            );
            return Err(Failure::usage(message));
        }
        fs::write(&marker, files.to_lines())?;
        pki::write_gitignore(dir, "*")?;
        match directory.write_files(topology) {
            Ok(()) => {
                fs::remove_file(&marker)?;
                Ok(directory)
            }
            Err(failure) => {
                // Ignore an error of the removal: the original failure matters more.
                let _ = directory.remove();
                Err(failure)
            }
        }
    }

    fn write_files(&self, topology: &DevTopology) -> Result<(), Failure> {
        let ca = self.dir.join("ca");
        pki::create_ca(&ca, "dev", None)?;
        let mut members = String::new();
        for number in 1..=topology.node_count() {
            let port = topology.ports_of_node(number)?.quic;
            members.push_str(&toml_snippets::member_entry(&MemberConfig {
                name: format!("n{number}"),
                address: format!("127.0.0.1:{port}"),
                site: topology.site_of_node(number).to_owned(),
                zone: topology.zone_of_node(number),
                weight: 1,
            }));
        }
        let partitions =
            toml_snippets::default_partitions(topology.shards.unwrap_or(ShardCount::ONE));
        let cluster = format!("\n[cluster]\nname = \"dev\"\npartitions = {partitions}\n{members}");
        for number in 1..=topology.node_count() {
            self.create_node_files(
                number,
                topology.ports_of_node(number)?,
                &topology.zone_of_node(number),
                topology.shards,
                &format!(
                    "{}{}{}{}redis_multi = \"{}\"\n",
                    engine_toml_line(topology.engine),
                    site_setting(topology.site_of_node(number)),
                    site_latency_toml_line(topology.delay),
                    cors_origins_toml_line(topology.http_origins.as_deref().unwrap_or_default()),
                    topology.redis_multi.as_deref().unwrap_or("refuse")
                ),
                &cluster,
            )?;
        }
        pki::issue_client_certificate(
            &ca,
            &pki::CredentialUserArgs::admin_user("dev-admin"),
            &self.dir.join("client"),
            None,
        )?;
        self.write_profiles_and_sites()
    }

    /// Creates the certificate and configuration of one node. `before` and `after` are added to the
    /// configuration before and after its `[tls]` section.
    fn create_node_files(
        &self,
        number: u16,
        ports: NodePorts,
        zone: &str,
        shards: Option<ShardCount>,
        before: &str,
        after: &str,
    ) -> Result<(), Failure> {
        let home = self.dir.join(format!("node{number}"));
        DirBuilder::new().recursive(true).mode(0o700).create(&home)?;
        let hosts = ["127.0.0.1".to_owned(), "localhost".to_owned()];
        let ca = self.dir.join("ca");
        pki::issue_node_certificate(&ca, &hosts, &home.join("tls"), &format!("n{number}"), None)?;
        let NodePorts { quic, http, redis } = ports;
        let cut = network_partition::NETWORK_PARTITION_FILE;
        let tls = toml_snippets::TLS_SECTION;
        let shards = shards_toml_lines(shards);
        let text = format!(
            "name = \"n{number}\"\nlisten = \"127.0.0.1:{quic}\"\n\
             http = \"127.0.0.1:{http}\"\nredis = \"127.0.0.1:{redis}\"\n\
             data_dir = \"data\"\nzone = \"{zone}\"\n\
             {shards}drain_grace = \"0s\"\n\
             dev_cut_file = \"../{cut}\"\n{before}{tls}{after}"
        );
        Ok(fs::write(home.join("node.toml"), text)?)
    }

    /// Writes the files that list the nodes, including a client profile per site if there are several.
    /// `client.toml` lists the first site's nodes but sets no `site`, so that `--node` can reach any node.
    fn write_profiles_and_sites(&self) -> Result<(), Failure> {
        let nodes = DevNode::read_all_nodes(&self.dir)?;
        let sites = group_by_site(&nodes);
        let profile =
            |own: &[&DevNode]| toml_snippets::client_profile(own.iter().map(|node| node.quic));
        if nodes[0].delay.is_some() {
            let mut groups = BTreeMap::<_, Vec<_>>::new();
            for node in &nodes {
                let group = if sites.len() > 1 { &node.site } else { &node.zone };
                groups.entry(group).or_default().extend(node.shard_addresses());
            }
            let text = PartitionSides(groups.into_values().collect()).to_string();
            replace_file(&self.dir.join(network_partition::SITES_FILE), text.as_bytes(), 0o644)?;
        }
        for (site, own) in sites.iter().filter(|_| sites.len() > 1) {
            let text = format!("{}site = \"{site}\"\n", profile(own));
            fs::write(self.dir.join(site_profile_file_name(site)), text)?;
        }
        Ok(fs::write(self.dir.join(PROFILE_FILE), profile(&sites[0].1))?)
    }

    /// Creates the files of one more node, which joins the cluster through the existing nodes.
    pub(super) fn add_node(&self, site: Option<&str>) -> Result<DevNode, Failure> {
        let nodes = DevNode::read_all_nodes(&self.dir)?;
        let first = &nodes[0];
        let site = site.unwrap_or(&first.site);
        // Validate the site name, because it is used in configuration files and in a file name.
        Member::new(&first.name, &first.quic.to_string(), &first.zone, 1)
            .and_then(|member| member.with_site(site))
            .map_err(|error| Failure::usage(error.to_string()))?;
        files_of(&nodes, Some(site)).without(&files_of(&nodes, None)).check_unused(&self.dir)?;
        let count = u16::try_from(nodes.len()).unwrap_or(u16::MAX);
        let port = |first: u16, step: u16| {
            let port = first.checked_add(count.saturating_mul(step));
            port.ok_or_else(|| Failure::usage("there is no port left for another node"))
        };
        let ports = NodePorts {
            quic: port(first.quic.port(), quic_ports_per_node(first.shards))?,
            http: port(first.http.port(), 1)?,
            redis: port(first.redis.port(), 1)?,
        };
        let zones: BTreeSet<&String> = nodes.iter().map(|node| &node.zone).collect();
        let zone = format!("z{}", usize::from(count) % zones.len() + 1);
        let mut through: Vec<&DevNode> = nodes.iter().collect();
        through.sort_by_key(|node| node.site != site);
        let addresses: Vec<_> = through.iter().map(|node| format!("\"{}\"", node.quic)).collect();
        let join = format!(
            "{}{}{}{}join = [{}]\nredis_multi = \"{}\"\n",
            engine_toml_line(first.engine),
            site_setting(site),
            site_latency_toml_line(first.delay),
            cors_origins_toml_line(&first.http_origins),
            addresses.join(", "),
            first.redis_multi
        );
        self.create_node_files(count + 1, ports, &zone, first.shards, &join, "")?;
        self.write_profiles_and_sites()?;
        DevNode::from_config(&self.dir, count + 1)
    }

    /// Reverts [`add_node`](Self::add_node): removes the last node from the dev cluster's files.
    pub(super) fn undo_add_node(&self) -> Result<(), Failure> {
        let nodes = DevNode::read_all_nodes(&self.dir)?;
        let before = files_of(&nodes[..nodes.len() - 1], None);
        files_of(&nodes, None).without(&before).remove(&self.dir)?;
        self.write_profiles_and_sites()
    }
}

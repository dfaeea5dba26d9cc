//! `quorate init --add`: writes the directories of nodes that join an existing cluster.
//!
//! The command knows the cluster only from the files that `quorate init` has written, some of which may have
//! been moved to their machines. All arguments are validated before the first file is written.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use quorate_client::Profile;
use quorate_ring::ShardCount;
use quorate_server::config::{MemberConfig, NodeConfig};
use serde_json::json;

use super::{
    node_argument::{
        DEFAULT_DATA_DIR, NodeArgument, PROFILE_FILE, check_config, check_host,
        export_profile_command, start_instructions,
    },
    pki::{self, CertificateAuthority, IssuedCert},
    toml_snippets,
};
use crate::{
    failure::Failure,
    terminal::output::{OutputFormat, print_line},
};

/// The arguments of `quorate init --add`.
pub(super) struct AddNodes {
    pub(super) arguments: Vec<String>,
    pub(super) out: PathBuf,
    pub(super) aliases: Vec<String>,
    pub(super) data_dir: Option<String>,
    pub(super) shards: Option<ShardCount>,
}

/// What the files of a cluster say about its nodes. Some of these may have left the ring, or never joined it.
#[derive(Default)]
struct ExistingCluster {
    /// The nodes whose directories are present.
    nodes: Vec<NodeArgument>,
    /// Every name that is known to have a certificate.
    names: BTreeSet<String>,
    /// The addresses of all nodes, beginning with those in the profile.
    addresses: Vec<String>,
    sites: BTreeSet<String>,
    /// The host names that are in the certificates of all nodes, and are no node's own.
    aliases: Vec<String>,
    data_dir: Option<String>,
    /// The highest setting, because a node may have more shards than the ring, but not fewer.
    shards: Option<ShardCount>,
}

impl ExistingCluster {
    fn read(out: &Path) -> Self {
        let mut cluster = Self::default();
        cluster.names.extend(pki::issued_node_names(&out.join("ca")));
        let entries = fs::read_dir(out).into_iter().flatten().flatten();
        let paths: BTreeSet<PathBuf> = entries.map(|entry| entry.path()).collect();
        if let Ok(profile) = Profile::load(out.join(PROFILE_FILE)) {
            cluster.addresses = profile.nodes;
        }
        let mut shared_hosts: Option<Vec<String>> = None;
        for home in &paths {
            let site = home
                .file_name()
                .and_then(|name| name.to_str()?.strip_prefix("client-")?.strip_suffix(".toml"));
            cluster.sites.extend(site.map(str::to_owned));
            if let Ok(certificate) = IssuedCert::read(&home.join("tls"))
                && !certificate.hosts.is_empty()
            {
                cluster.names.insert(certificate.identity.name);
                let shared = shared_hosts.get_or_insert_with(|| certificate.hosts.clone());
                shared.retain(|host| certificate.hosts.contains(host));
            }
            let text = fs::read_to_string(home.join("node.toml")).unwrap_or_default();
            if let Ok(config) = NodeConfig::parse(&text, Path::new("")) {
                cluster.add_config(&config);
            }
        }
        let own: Vec<_> = cluster.nodes.iter().flat_map(|node| node.host_names(&[])).collect();
        cluster.aliases = shared_hosts.unwrap_or_default();
        cluster.aliases.retain(|host| !own.contains(host));
        cluster
    }

    fn add_config(&mut self, config: &NodeConfig) {
        let node = NodeArgument::from_config(config);
        for member in config.members.iter().chain(node.iter().map(|node| &node.member)) {
            self.names.insert(member.name.clone());
            self.sites.insert(member.site.clone());
            if !self.addresses.contains(&member.address) {
                self.addresses.push(member.address.clone());
            }
        }
        self.data_dir.get_or_insert_with(|| config.data_dir.to_string_lossy().into_owned());
        self.shards = self.shards.max(Some(config.shard_count()));
        self.nodes.extend(node);
    }

    /// Returns the number in the default name of the next node.
    fn next_number(&self) -> usize {
        let numbers =
            self.names.iter().filter_map(|name| name.strip_prefix('n')?.parse::<u16>().ok());
        usize::from(numbers.max().unwrap_or(0)).max(self.names.len()) + 1
    }

    /// Checks a new node against the existing ones, and fills in its site.
    fn admit(&self, new: &mut NodeArgument, shards: ShardCount) -> Result<(), String> {
        let MemberConfig { name, address, .. } = &new.member;
        if self.names.contains(name) {
            return Err(format!(
                "a certificate has already been issued for {name}. A new node needs a name of its \
                 own, even if it replaces {name}: add ,name=NAME"
            ));
        }
        if self.addresses.contains(address) && !new.states("name") {
            return Err(format!(
                "another node has the address {address}. If that node is stopped and this one takes \
                 its place, add ,name=NAME with a new name"
            ));
        }
        let mut others = self.nodes.iter().filter(|old| old.member.address != *address);
        others.try_for_each(|old| new.check_distinct_from(old, shards))?;
        match Vec::from_iter(&self.sites)[..] {
            _ if new.states("site") => {}
            [] => {}
            [only] => new.member.site.clone_from(only),
            _ => return Err("the cluster has several sites: add ,site=SITE".to_owned()),
        }
        Ok(())
    }
}

impl AddNodes {
    pub(super) fn run(mut self, format: OutputFormat) -> Result<(), Failure> {
        let cluster = ExistingCluster::read(&self.out);
        if self.aliases.is_empty() {
            self.aliases.clone_from(&cluster.aliases);
        }
        self.shards = self.shards.or(cluster.shards);
        let nodes = self.validate_and_parse_nodes(&cluster);
        let nodes = nodes.map_err(|why| Failure::usage(format!("{why}. Nothing was written")))?;
        for node in &nodes {
            let written =
                node.write_files(&self.out, &self.aliases, &self.render_node_toml(node, &cluster));
            written.map_err(|mut failure| {
                let home = self.out.join(&node.member.name);
                failure.advice = Some(format!(
                    "{} is incomplete: remove it, and add this node and those after it again",
                    home.display()
                ));
                failure
            })?;
        }
        if format == OutputFormat::Json {
            let nodes: Vec<_> = nodes.iter().map(|node| node.to_json(&self.out)).collect();
            return print_line(&json!({ "nodes": nodes }).to_string());
        }
        print_line(&self.next_steps(&nodes).join("\n"))
    }

    fn shards(&self) -> ShardCount {
        self.shards.unwrap_or(ShardCount::ONE)
    }

    fn validate_and_parse_nodes(
        &self,
        cluster: &ExistingCluster,
    ) -> Result<Vec<NodeArgument>, String> {
        let (out, ca) = (self.out.display(), self.out.join("ca"));
        if !ca.is_dir() {
            return Err(format!(
                "{} does not exist: set --out to the directory that `quorate init` wrote for this cluster",
                ca.display()
            ));
        }
        CertificateAuthority::read(&ca).map_err(|failure| failure.message)?;
        self.aliases.iter().try_for_each(|host| check_host(host))?;
        let mut nodes: Vec<NodeArgument> = Vec::new();
        for (number, text) in (cluster.next_number()..).zip(&self.arguments) {
            let check = || {
                let mut new = NodeArgument::parse(text, number)?;
                cluster.admit(&mut new, self.shards())?;
                nodes.iter().try_for_each(|other| new.check_distinct_from(other, self.shards()))?;
                let home = self.out.join(&new.member.name);
                if home.symlink_metadata().is_ok() {
                    return Err(format!("{} already exists: add ,name=NAME", home.display()));
                }
                if cluster.addresses.iter().all(|address| *address == new.member.address) {
                    return Err(format!(
                        "no file in {out} has the address of a member: list one under `nodes` in \
                         {PROFILE_FILE}"
                    ));
                }
                check_config(&self.render_node_toml(&new, cluster)).map(|()| new)
            };
            let new = check().map_err(|why| format!("{text}: {why}"))?;
            nodes.push(new);
        }
        Ok(nodes)
    }

    fn render_node_toml(&self, node: &NodeArgument, cluster: &ExistingCluster) -> String {
        let MemberConfig { address, site, zone, weight, .. } = &node.member;
        let data_dir = self.data_dir.as_ref().or(cluster.data_dir.as_ref());
        let mut text = node.basic_settings(
            &self.aliases,
            data_dir.map_or(DEFAULT_DATA_DIR, String::as_str),
            self.shards(),
        );
        if node.listens_on_all_addresses() {
            let _ = writeln!(text, "advertise = \"{address}\"");
        }
        text.push_str(&toml_snippets::site_setting(site));
        // A replacement inherits the settings that are left out.
        if node.states("zone") {
            let _ = writeln!(text, "zone = \"{zone}\"");
        }
        if node.states("weight") {
            let _ = writeln!(text, "weight = {weight}");
        }
        let members = cluster.addresses.iter().filter(|other| *other != address);
        let _ = writeln!(text, "join = {}", toml_snippets::string_array(members));
        text + toml_snippets::TLS_SECTION
    }

    fn next_steps(&self, nodes: &[NodeArgument]) -> Vec<String> {
        let names: Vec<&str> = nodes.iter().map(|node| node.member.name.as_str()).collect();
        let mut lines = start_instructions(&self.out, nodes, self.shards());
        lines.push(format!(
            "node.toml has only the basic settings: add any others that you use, such as memory or redis.\n\
             Wait until the cluster lists {} as joining:\n  {}\n  quorate cluster status\n\
             Then either add {} to the ring:\n  quorate ring stage join {}\n\
             or let {first} replace the member OLD, and inherit any zone and weight that you have not \
             given:\n  quorate ring stage replace OLD {first}\n\
             Finally, review the change, and apply it with the command that the plan prints:\n  \
             quorate ring plan\n\
             Clients discover new members, but a profile such as {PROFILE_FILE} must list at least one \
             running member.",
            names.join(", "),
            export_profile_command(&self.out),
            if names.len() == 1 { "it" } else { "them" },
            names.join(" "),
            first = names[0],
        ));
        lines
    }
}

//! `quorate init`: writes all files of a new cluster into one directory.
//!
//! Every `node.toml` lists all initial members, so the cluster bootstraps without any further command. All
//! arguments are validated before the first file is written, and a non-empty directory is rejected.

use std::{collections::BTreeSet, fs, io, path::PathBuf};

use quorate_ring::{PARTITIONS_MIN, ShardCount, shared_host_warnings};
use quorate_runtime::cluster::buckets::DEFAULT_REPLICAS;
use serde_json::json;

use super::{
    add_nodes::AddNodes,
    node_argument::{
        DEFAULT_DATA_DIR, NodeArgument, PROFILE_FILE, check_config, check_host,
        export_profile_command, quote_path, start_instructions,
    },
    pki, toml_snippets,
};
use crate::{
    failure::Failure,
    terminal::output::{OutputFormat, print_line, print_to_stderr},
};

#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    /// The initial nodes, each as HOST or HOST:PORT, optionally followed by ,name=N ,zone=Z ,site=S
    /// ,weight=W ,http=PORT.
    ///
    /// The port defaults to 7400, and the HTTP port to that port plus 1000. By default, a node is
    /// named after the first part of its host name, or n1, n2, ... if HOST is an IP address.
    #[arg(value_name = "NODE", required_unless_present = "add")]
    initial_members: Vec<String>,
    /// Prepare these nodes, written like NODE above, to join the cluster whose files are in --out.
    ///
    /// This writes a directory for each node, and prints the steps that add it to the ring or let it
    /// replace a member. It does not contact the cluster. --alias, --data-dir and --shards default to
    /// those of the existing nodes.
    #[arg(
        long,
        value_name = "NODE",
        num_args = 1..,
        conflicts_with_all = ["initial_members", "cluster_name", "partitions"]
    )]
    add: Vec<String>,
    /// Directory for the cluster's files. Without --add, it must be new or empty.
    #[arg(long, default_value = "cluster")]
    out: PathBuf,
    /// Name of the cluster, for display only.
    #[arg(long, default_value = "quorate")]
    cluster_name: String,
    /// An additional host name or address for all nodes, such as a load balancer's; may be given
    /// several times.
    #[arg(long, value_name = "HOST")]
    alias: Vec<String>,
    /// The data directory on each node's machine. A relative path is resolved from the directory of
    /// node.toml. The default is `data`, or /var/lib/quorate if node.toml is installed in /etc/quorate.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Number of partitions in the ring; must be a power of two. The default is 256 for each shard.
    #[arg(long)]
    partitions: Option<u32>,
    /// Number of shards in each node: 1 (the default), 2, 4, 8 or 16. Allow about four cores for each.
    ///
    /// Each shard needs 512 MiB of the node's memory budget, and a UDP port: the node's port, and those
    /// that follow it.
    #[arg(long)]
    shards: Option<ShardCount>,
}

impl InitArgs {
    pub(crate) fn run(self, format: OutputFormat) -> Result<(), Failure> {
        if !self.add.is_empty() {
            let Self { add, out, alias, data_dir, shards, .. } = self;
            return AddNodes { arguments: add, out, aliases: alias, data_dir, shards }.run(format);
        }
        let initial_members = self.validate_and_parse_members();
        let initial_members =
            initial_members.map_err(|why| Failure::usage(format!("{why}. Nothing was written")))?;
        self.write_cluster_files(&initial_members).map_err(|mut failure| {
            let out = self.out.display();
            failure.advice = Some(format!("{out} is incomplete: remove it, and try again"));
            failure
        })?;
        let nodes = initial_members.iter().filter_map(|node| node.member.to_ring_member().ok());
        for warning in shared_host_warnings(&nodes.collect::<Vec<_>>(), DEFAULT_REPLICAS.into()) {
            print_to_stderr(&format!("warning: {warning}"));
        }
        self.print_summary(&initial_members, format)
    }

    fn shards(&self) -> ShardCount {
        self.shards.unwrap_or(ShardCount::ONE)
    }

    /// Checks the arguments and the directory, and returns the nodes.
    fn validate_and_parse_members(&self) -> Result<Vec<NodeArgument>, String> {
        pki::check_identity_name(&self.cluster_name).map_err(|failure| failure.message)?;
        self.alias.iter().try_for_each(|host| check_host(host))?;
        let mut initial_members: Vec<NodeArgument> = Vec::new();
        for (number, text) in (1..).zip(&self.initial_members) {
            let new = NodeArgument::parse(text, number).map_err(|why| format!("{text}: {why}"))?;
            initial_members
                .iter()
                .try_for_each(|old| new.check_distinct_from(old, self.shards()))?;
            initial_members.push(new);
        }
        let has_site = |text: &String| text.contains(",site=");
        if let Some(text) = self.initial_members.iter().find(|text| !has_site(text))
            && self.initial_members.iter().any(has_site)
        {
            return Err(format!("{text} has no site, but other nodes have one: add ,site=SITE"));
        }
        for node in &initial_members {
            check_config(&self.render_node_toml(node, &initial_members))?;
        }
        let least = PARTITIONS_MIN * u32::from(self.shards().get());
        if self.partitions.is_some_and(|partitions| partitions < least) {
            return Err(format!("{} shards need --partitions {least} or more", self.shards()));
        }
        let out = self.out.display();
        match fs::read_dir(&self.out).map(|mut entries| entries.next()) {
            Ok(Some(_)) => Err(format!(
                "{out} is not empty and may contain a cluster's private keys: use another --out, or \
                 --add to add nodes to that cluster"
            )),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(format!("{out}: {error}")),
            Ok(None) | Err(_) => Ok(initial_members),
        }
    }

    /// Returns the `node.toml` of one node.
    fn render_node_toml(&self, node: &NodeArgument, all: &[NodeArgument]) -> String {
        let members: String =
            all.iter().map(|other| toml_snippets::member_entry(&other.member)).collect();
        format!(
            "{}{}\n\
             # The settings below describe the initial cluster, and must match on all its initial nodes.\n\
             # Do not edit or copy them when you add or remove nodes: use `quorate init --add HOST`.\n\
             [cluster]\nname = \"{}\"\npartitions = {}\n{members}",
            node.basic_settings(
                &self.alias,
                self.data_dir.as_deref().unwrap_or(DEFAULT_DATA_DIR),
                self.shards()
            ),
            toml_snippets::TLS_SECTION,
            self.cluster_name,
            self.partitions.unwrap_or_else(|| toml_snippets::default_partitions(self.shards())),
        )
    }

    fn write_cluster_files(&self, initial_members: &[NodeArgument]) -> Result<(), Failure> {
        let ca = self.out.join("ca");
        pki::create_ca(&ca, &self.cluster_name, None)?;
        for node in initial_members {
            node.write_files(
                &self.out,
                &self.alias,
                &self.render_node_toml(node, initial_members),
            )?;
        }
        pki::issue_client_certificate(
            &ca,
            &pki::CredentialUserArgs::admin_user("admin"),
            &self.out.join("client"),
            None,
        )?;
        // The nodes of a profile must be in one site.
        let profile = |site: &str| {
            let own = initial_members.iter().filter(|node| node.member.site == site);
            toml_snippets::client_profile(own.map(|node| &node.member.address))
        };
        let sites: BTreeSet<_> = initial_members.iter().map(|node| &node.member.site).collect();
        for site in sites.iter().filter(|_| sites.len() > 1) {
            let text = format!("{}site = \"{site}\"\n", profile(site));
            pki::write_new_file(&self.out.join(format!("client-{site}.toml")), &text, 0o644)?;
        }
        pki::write_new_file(
            &self.out.join(PROFILE_FILE),
            &profile(&initial_members[0].member.site),
            0o644,
        )
    }

    fn print_summary(
        &self,
        initial_members: &[NodeArgument],
        format: OutputFormat,
    ) -> Result<(), Failure> {
        let ca = self.out.join("ca");
        let profile = self.out.join(PROFILE_FILE);
        if format == OutputFormat::Json {
            let nodes: Vec<_> =
                initial_members.iter().map(|node| node.to_json(&self.out)).collect();
            let ca = ca.to_string_lossy();
            let profile = profile.to_string_lossy();
            return print_line(
                &json!({ "ca": ca, "profile": profile, "nodes": nodes }).to_string(),
            );
        }
        print_line(&start_instructions(&self.out, initial_members, self.shards()).join("\n"))?;
        print_line(&format!(
            "Then try:\n  {}\n  quorate cluster status\n\
             The dashboard at {} asks for a token. To create one:\n  \
             quorate tls token --ca {} --role read\n\
             To add a node later:\n  quorate init --out {} --add HOST\n\
             {} contains the keys that sign certificates and tokens: keep it safe, and do not copy it \
             to any node.",
            export_profile_command(&self.out),
            initial_members[0].dashboard_url(),
            quote_path(&ca),
            quote_path(&self.out),
            ca.display()
        ))
    }
}

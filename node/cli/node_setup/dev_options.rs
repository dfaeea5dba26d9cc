//! The options of `quorate dev`.

use std::{path::PathBuf, time::Duration};

use quorate_ring::{ShardCount, SiteCounts};
use quorate_server::config::EngineSetting;
use quorate_view::text_formats::{missing_feature_message, parse_cors_origin, parse_duration};

use crate::help_examples::examples;

/// Run a cluster on this machine.
#[derive(Debug, clap::Args)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    pub(crate) subcommand: Option<DevCommand>,
    #[command(flatten)]
    pub(crate) topology: DevTopology,
    /// Directory for certificates, configuration and data.
    #[arg(long, default_value = "quorate-dev", global = true)]
    pub(crate) dir: PathBuf,
    /// Stop the running nodes, delete their data, and start again with the same nodes, ports and zones.
    /// Other files in the directory are kept.
    #[arg(long)]
    pub(crate) fresh: bool,
    /// Choose free ports for a new cluster, so that many can run at once. --output json prints them.
    #[arg(long, conflicts_with_all = ["base_port", "base_http", "base_redis", "shards"])]
    pub(crate) free_ports: bool,
    /// Return once the cluster is ready and leave it running.
    #[arg(long)]
    pub(crate) detach: bool,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DevCommand {
    /// Stop all nodes.
    #[command(after_help = examples(&["dev stop"]))]
    Stop,
    /// Start one more node. It joins the cluster, but owns no data until you add it to the ring.
    #[command(after_help = examples(&["dev add", "dev add --site us"]))]
    Add {
        /// The node's site, which may be a new one. Defaults to the site of n1.
        #[arg(long)]
        site: Option<String>,
    },
    /// Start, stop, kill, pause or resume one node.
    #[command(after_help = examples(&["dev node kill n2", "dev node start n2"]))]
    Node {
        /// What to do with the node.
        #[arg(value_parser = ["start", "stop", "kill", "pause", "resume"])]
        action: String,
        /// The node's name or number: n2, or 2.
        #[arg(value_name = "NODE", value_parser = parse_node_number)]
        number: u16,
    },
    /// Simulate a network partition between some nodes and the rest. Clients still reach both
    /// sides.
    ///
    /// Packets are dropped in both directions until you run `dev heal`, even if nodes restart. A
    /// new cut is added to the existing ones.
    #[command(after_help = examples(&["dev cut n3", "dev cut n1,n2", "dev cut --site us"]))]
    Cut {
        /// The nodes to isolate from the rest, for example n3 or n1,n2.
        #[arg(
            value_name = "NODES",
            required_unless_present = "site",
            value_delimiter = ',',
            value_parser = parse_node_number
        )]
        numbers: Vec<u16>,
        /// Isolate this site from the other sites.
        #[arg(long, conflicts_with = "numbers")]
        site: Option<String>,
    },
    /// Heal all simulated network partitions.
    #[command(after_help = examples(&["dev heal"]))]
    Heal,
}

/// The number of nodes, their ports, sites and zones.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DevTopology {
    /// How many nodes: 3 if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) nodes: Option<u16>,
    /// Create several sites (data centres) with these numbers of nodes, such as eu=3,us=3.
    #[arg(long, conflicts_with = "nodes", value_name = "SITE=N[,SITE=N]")]
    pub(crate) sites: Option<SiteCounts>,
    /// Simulated one-way latency between sites, such as 40ms; with a single site, between its zones.
    #[arg(long, value_parser = parse_duration)]
    pub(crate) delay: Option<Duration>,
    /// QUIC port of the first node: 7400 if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) base_port: Option<u16>,
    /// HTTP port of the first node: 8400 if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) base_http: Option<u16>,
    /// Port of the first node for Redis clients: 1000 below its QUIC port if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) base_redis: Option<u16>,
    /// How many zones the nodes are spread over: 1 if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) zones: Option<u16>,
    /// Number of shards in each node. The nodes' QUIC ports are then 16 apart, so that you can raise it.
    #[arg(long)]
    pub(crate) shards: Option<ShardCount>,
    /// The storage engine: rocksdb if this binary includes it, and fjall otherwise.
    #[arg(long, value_parser = parse_engine, value_name = "fjall|rocksdb")]
    pub(crate) engine: Option<EngineSetting>,
    /// How to handle a Redis `MULTI` block with several keys: reject it, or run its commands in
    /// order but not atomically.
    #[arg(long, value_parser = ["refuse", "in-order"])]
    pub(crate) redis_multi: Option<String>,
    /// Origins that may access the nodes from a browser (CORS), such as `http://localhost:5173`.
    #[arg(long, value_name = "ORIGIN[,ORIGIN]", value_delimiter = ',', value_parser = parse_cors_origin)]
    pub(crate) http_origins: Option<Vec<String>>,
}

/// Rejects an engine that is not compiled in during argument parsing, before `--fresh` deletes anything.
fn parse_engine(name: &str) -> Result<EngineSetting, String> {
    let engine = EngineSetting::try_from(name.to_owned())?;
    if !engine.0.is_compiled_in() {
        return Err(missing_feature_message("this storage engine", name));
    }
    Ok(engine)
}

/// Parses the number of a node: `n2` or `2`.
pub(crate) fn parse_node_number(text: &str) -> Result<u16, String> {
    let digits = text.strip_prefix('n').unwrap_or(text);
    digits.parse().map_err(|_| format!("{text:?} is not a valid node name; expected n1, n2, ..."))
}

//! `quorate serve`: runs a node, with its configuration and the flags that override it.
//!
//! The first node bootstraps the cluster, and the others join through any member. Alternatively, several
//! initial members can bootstrap it together, if each configuration lists all of them.

use std::{env, io, os::unix::process::CommandExt as _, path::PathBuf, process::Command};

use quorate_wire::ErrorCode;

use crate::{
    failure::Failure,
    terminal::signals::{STOP_SIGNALS, SignalClaim},
};

/// Run a node.
#[derive(Debug, clap::Args)]
pub(crate) struct ServeArgs {
    /// The node's configuration file.
    #[arg(long, env = "QUORATE_CONFIG")]
    config: PathBuf,
    /// The data directory.
    #[arg(long, env = "QUORATE_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Address for QUIC, IP:PORT.
    #[arg(long, env = "QUORATE_LISTEN")]
    listen: Option<String>,
    /// Address for HTTP, IP:PORT.
    #[arg(long, env = "QUORATE_HTTP")]
    http: Option<String>,
    /// The node's name.
    #[arg(long, env = "QUORATE_NAME")]
    name: Option<String>,
    /// The node's site (data centre), if the cluster has several. It cannot be changed later.
    #[arg(long, env = "QUORATE_SITE")]
    site: Option<String>,
    /// The node's zone: a failure domain, such as a rack.
    #[arg(long, env = "QUORATE_ZONE")]
    zone: Option<String>,
    /// The node's share of the data, relative to the other nodes.
    #[arg(long, env = "QUORATE_WEIGHT")]
    weight: Option<u32>,
    /// The address that other nodes and clients use, HOST:PORT.
    #[arg(long, env = "QUORATE_ADVERTISE")]
    advertise: Option<String>,
    /// Join a running cluster through this member, HOST:PORT; may be given several times.
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "bootstrap")]
    join: Vec<String>,
    /// Create a new cluster, unless the data directory already belongs to one.
    #[arg(long)]
    bootstrap: bool,
    /// Let a new cluster form without this initial member, which is permanently lost, with any data that
    /// it has. May be given several times. Pass it to one node, for one start only.
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with = "bootstrap")]
    bootstrap_without: Vec<String>,
    /// Number of partitions in the new cluster; must be a power of two. Defaults to 256.
    #[arg(long, requires = "bootstrap")]
    partitions: Option<u32>,
    /// Name of the new cluster.
    #[arg(long, requires = "bootstrap")]
    cluster_name: Option<String>,
    /// Accept that the data directories of ALL nodes were restored from volume snapshots taken seconds
    /// apart. Pass it to every node, for one start only.
    #[arg(long)]
    from_snapshot: bool,
    /// Keep this node's cluster after a claim that it belongs to an earlier one has stopped it. The
    /// decision is stored, so later claims only cause a warning.
    #[arg(long, conflicts_with = "join")]
    keep_cluster: bool,
}

impl ServeArgs {
    pub(crate) fn run(self, verbose: bool) -> Result<u8, Failure> {
        let parsed = quorate_server::read_config(&self.config);
        let mut config = parsed.map_err(|error| Failure::usage(error.to_string()))?;
        if let Some(data_dir) = self.data_dir {
            config.data_dir = data_dir;
        }
        for (given, field) in [
            (self.listen, &mut config.listen),
            (self.http, &mut config.http),
            (self.name, &mut config.name),
        ] {
            if let Some(given) = given {
                *field = given;
            }
        }
        config.site = self.site.or(config.site);
        config.zone = self.zone.or(config.zone);
        config.weight = self.weight.or(config.weight);
        config.advertise = self.advertise.or(config.advertise);
        config.bootstrap = self.bootstrap;
        config.bootstrap_without = self.bootstrap_without;
        config.from_snapshot = self.from_snapshot;
        config.keep_cluster = self.keep_cluster;
        if !self.join.is_empty() {
            config.join = self.join;
        }
        config.cluster.partitions = self.partitions.unwrap_or(config.cluster.partitions);
        if let Some(name) = self.cluster_name {
            config.cluster.name = name;
        }
        let graceful_stop = SignalClaim::new(&STOP_SIGNALS);
        let served =
            quorate_server::serve_standalone(&config, quorate_server_redis::start, verbose);
        drop(graceful_stop);
        match served {
            Ok(quorate_server::ExitReason::Graceful | quorate_server::ExitReason::Forced) => Ok(0),
            Err(error) if error.is_fixed_by_restart() => {
                let message = format!("{error} (restarting failed: {})", re_exec_process());
                Err(Failure::new(ErrorCode::Internal, message))
            }
            Err(error) if error.exit_code() == 2 => Err(Failure::usage(error.to_string())),
            Err(error) => Err(Failure::new(ErrorCode::Internal, error.to_string())),
        }
    }
}

/// Replaces this process with a new run of the same command. Returns only if that fails.
fn re_exec_process() -> io::Error {
    let mut args = env::args_os();
    match env::current_exe() {
        Ok(program) => {
            Command::new(program).arg0(args.next().unwrap_or_default()).args(args).exec()
        }
        Err(error) => error,
    }
}

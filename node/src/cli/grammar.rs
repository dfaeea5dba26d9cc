//! The grammar of the command line: all commands and global options.
//!
//! The arguments of each command are declared beside the code that runs it.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, Subcommand, builder::FalseyValueParser};

use super::{
    admin, backup, check, data, dev::options::Dev, export, import, maintenance, output::Format,
    ring, serve, tls,
};
use crate::text::parse_timeout;

/// Headings in help texts.
const CONNECTION: &str = "Connection";
const GENERAL: &str = "General";

/// A leaderless key-value store: any node takes any request, conflicts become siblings.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, max_term_width = 100)]
pub(crate) struct Cli {
    /// How answers are written.
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        env = "QUORATE_OUTPUT",
        help_heading = GENERAL
    )]
    pub(crate) output: Format,
    /// Client profile: addresses and certificates.
    #[arg(
        long,
        value_name = "FILE",
        global = true,
        env = "QUORATE_PROFILE",
        help_heading = CONNECTION
    )]
    pub(crate) profile: Option<PathBuf>,
    /// Address of a node, instead of those in the profile; may be given several times.
    #[arg(
        id = "address",
        long = "node",
        value_name = "HOST:PORT",
        global = true,
        help_heading = CONNECTION,
        env = "QUORATE_NODE",
        value_delimiter = ','
    )]
    pub(crate) nodes: Vec<String>,
    /// Send every request to that one node.
    #[arg(
        long,
        global = true,
        env = "QUORATE_PIN",
        help_heading = CONNECTION,
        value_parser = FalseyValueParser::new()
    )]
    pub(crate) pin: bool,
    /// How long to wait, for example 500ms.
    #[arg(
        long,
        value_name = "TIME",
        global = true,
        value_parser = parse_timeout,
        env = "QUORATE_TIMEOUT",
        help_heading = CONNECTION
    )]
    pub(crate) timeout: Option<Duration>,
    /// Log more details to stderr.
    #[arg(
        short,
        long,
        global = true,
        env = "QUORATE_VERBOSE",
        help_heading = GENERAL,
        value_parser = FalseyValueParser::new()
    )]
    pub(crate) verbose: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node.
    Serve(serve::Serve),
    /// Run a cluster on this machine.
    Dev(Dev),
    /// Make certificates.
    #[command(subcommand)]
    Tls(tls::Tls),
    /// Write a value.
    #[command(alias = "set")]
    Put(data::Put),
    /// Read a key.
    Get(data::Get),
    /// Delete a key.
    #[command(aliases = ["del", "rm"])]
    Delete(data::Delete),
    /// Add to a number in a strong bucket.
    #[command(alias = "incr")]
    Increment(data::Increment),
    /// Append to a value in a strong bucket.
    Append(data::Append),
    /// List the keys of a bucket.
    #[command(alias = "ls")]
    Keys(data::Keys),
    /// Show where a key lives and what each replica holds.
    Explain(data::Explain),
    /// Write every line of a file.
    Import(import::Import),
    /// Print every key of a bucket with its values, as import reads them.
    Export(export::Export),
    /// Copy buckets into a directory, and look at such copies.
    Backup(backup::Backup),
    /// Bring a backup into this cluster.
    Restore(backup::Restore),
    /// Run many commands over one connection.
    Shell,
    /// Create, change and show buckets.
    #[command(subcommand)]
    Bucket(admin::Bucket),
    #[command(flatten)]
    Maintenance(maintenance::Command),
    /// See how the cluster is.
    #[command(subcommand)]
    Cluster(Cluster),
    /// The same as `cluster status`.
    #[command(hide = true, alias = "nodes")]
    Status(admin::Status),
    /// See how keys are placed.
    #[command(subcommand)]
    Ring(RingCommand),
    #[command(flatten)]
    Manual(Manual),
    /// Any unknown command.
    #[command(external_subcommand)]
    Other(Vec<String>),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Every node's state.
    Status(admin::Status),
    /// Wait until no hints are left and all replicas agree.
    WaitConverged,
    /// Ask whether nodes may stop now.
    Check(check::Check),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RingCommand {
    /// The ring, one partition, or the nodes of one key.
    Show(admin::RingShow),
    /// Stage a change of the ring.
    #[command(subcommand)]
    Stage(ring::Stage),
    /// Show the effects and the cost of the staged changes.
    Plan,
    /// Apply a plan.
    Commit(ring::Commit),
    /// Discard the staged changes.
    Unstage,
    /// Abort a running change; possible while reads still use the old ring.
    Abort,
    /// Show the progress of a change.
    Transfers(ring::Transfers),
    /// Wait until no change is running; --timeout sets the limit.
    Wait,
    #[command(external_subcommand)]
    Other(Vec<String>),
}

/// Commands that print documentation.
#[derive(Debug, Subcommand)]
pub(crate) enum Manual {
    /// Show an example of every command.
    Cheat,
    /// Print a script that completes commands in a shell.
    Completions {
        /// The shell for which the script is made.
        shell: clap_complete::Shell,
    },
    /// Write a manual page for every command.
    Man {
        /// Directory for the pages; it is created if necessary.
        dir: PathBuf,
    },
}

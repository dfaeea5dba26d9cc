//! The grammar of the command line: all commands and global options.
//!
//! The arguments of each command are declared beside the code that runs it.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, Subcommand, builder::FalseyValueParser};
use quorate_server::text::parse_timeout;

use crate::cli::{
    bulk::{backup, export, import},
    cluster::{admin, check, ring},
    data,
    help::examples::examples,
    maintenance,
    nodes::{dev::options::Dev, serve, tls},
    terminal::output::Format,
};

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
    #[command(after_help = examples(&["serve --config node.toml"]))]
    Serve(serve::Serve),
    /// Run a cluster on this machine.
    #[command(after_help = examples(&["dev", "dev --nodes 5 --zones 3 --fresh", "dev --detach"]))]
    Dev(Dev),
    /// Make certificates.
    #[command(subcommand)]
    Tls(tls::Tls),
    /// Write a value.
    #[command(alias = "set")]
    #[command(after_help = examples(&[
        "put default cart milk",
        "put default cart milk,eggs --context last",
        "put default photo --file photo.jpg --w 3",
    ]))]
    Put(data::Put),
    /// Read a key.
    #[command(after_help = examples(&[
        "get default cart",
        "get default cart --value",
        "get default cart --r 3",
    ]))]
    Get(data::Get),
    /// Delete a key.
    #[command(aliases = ["del", "rm"])]
    #[command(after_help = examples(&["delete default cart", "delete default cart --blind"]))]
    Delete(data::Delete),
    /// Add to a number in a strong bucket.
    #[command(alias = "incr")]
    #[command(after_help = examples(&["increment counters visits", "increment counters stock -5"]))]
    Increment(data::Increment),
    /// Append to a value in a strong bucket.
    #[command(after_help = examples(&["append counters log more"]))]
    Append(data::Append),
    /// List the keys of a bucket.
    #[command(alias = "ls")]
    #[command(after_help = examples(&["keys default", "keys default --prefix user: --limit 10"]))]
    Keys(data::Keys),
    /// Show where a key lives and what each replica holds.
    #[command(after_help = examples(&["explain default cart"]))]
    Explain(data::Explain),
    /// Write every line of a file.
    #[command(after_help = examples(&[
        "import default default.jsonl",
        "import default users.jsonl --key id",
        "import default pairs.tsv --format tsv",
    ]))]
    Import(import::Import),
    /// Print every key of a bucket with its values, as import reads them.
    #[command(after_help = examples(&[
        "export default > default.jsonl",
        "export default --format tsv",
    ]))]
    Export(export::Export),
    /// Copy buckets into a directory, and look at such copies.
    #[command(after_help = examples(&[
        "backup monday",
        "backup tuesday --since monday",
        "backup carts --bucket carts",
    ]))]
    Backup(backup::Backup),
    /// Bring a backup into this cluster.
    #[command(after_help = examples(&[
        "restore monday",
        "restore monday --bucket default --as earlier",
        "restore monday --merge --dry-run",
    ]))]
    Restore(backup::Restore),
    /// Run many commands over one connection.
    #[command(after_help = examples(&["shell", "--node 127.0.0.1:7401 --pin shell"]))]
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
    #[command(after_help = examples(&["cluster status", "cluster status --watch"]))]
    Status(admin::Status),
    /// Wait until no hints are left and all replicas agree.
    #[command(after_help = examples(&["cluster wait-converged --timeout 5m"]))]
    WaitConverged,
    /// Ask whether nodes may stop now.
    #[command(after_help = examples(&["cluster check --down n2", "cluster check --down n2,n3"]))]
    Check(check::Check),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RingCommand {
    /// The ring, one partition, or the nodes of one key.
    #[command(after_help = examples(&[
        "ring show",
        "ring show --partition 7",
        "ring show --key default cart",
    ]))]
    Show(admin::RingShow),
    /// Stage a change of the ring.
    #[command(subcommand)]
    Stage(ring::Stage),
    /// Show the effects and the cost of the staged changes.
    #[command(after_help = examples(&["ring plan"]))]
    Plan,
    /// Apply a plan.
    #[command(after_help = examples(&["ring commit DIGEST", "ring commit --force CLUSTER DIGEST"]))]
    Commit(ring::Commit),
    /// Discard the staged changes.
    #[command(after_help = examples(&["ring unstage"]))]
    Unstage,
    /// Abort a running change; possible while reads still use the old ring.
    #[command(after_help = examples(&["ring abort"]))]
    Abort,
    /// Show the progress of a change.
    #[command(after_help = examples(&["ring transfers --watch"]))]
    Transfers(ring::Transfers),
    /// Wait until no change is running; --timeout sets the limit.
    #[command(after_help = examples(&["ring wait --timeout 1h"]))]
    Wait,
    #[command(external_subcommand)]
    Other(Vec<String>),
}

/// Commands that print documentation.
#[derive(Debug, Subcommand)]
pub(crate) enum Manual {
    /// Show an example of every command.
    #[command(after_help = examples(&["cheat"]))]
    Cheat,
    /// Print a script that completes commands in a shell.
    #[command(after_help = examples(&[
        "completions bash > ~/.local/share/bash-completion/completions/quorate",
    ]))]
    Completions {
        /// The shell for which the script is made.
        shell: clap_complete::Shell,
    },
    /// Write a manual page for every command.
    #[command(after_help = examples(&["man ~/.local/share/man/man1"]))]
    Man {
        /// Directory for the pages; it is created if necessary.
        dir: PathBuf,
    },
}

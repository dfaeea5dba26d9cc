//! The grammar of the command line: all commands and global options.
//!
//! The commands of each group, and their arguments, are declared beside the code that runs them.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, Subcommand, builder::FalseyValueParser};
use quorate_view::text_formats::parse_timeout;

use crate::{
    bulk::BulkCommand, cluster::ClusterCommand, data::DataCommand, help_examples::examples,
    maintenance::MaintenanceCommand, node_setup::NodeSetupCommand, terminal::output::OutputFormat,
};

/// Headings in help texts.
const CONNECTION_HEADING: &str = "Connection";
const GENERAL_HEADING: &str = "General";

/// A leaderless, Dynamo-style key-value store: server, client and administration tool.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, max_term_width = 100)]
pub(crate) struct Cli {
    /// Output format.
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        env = "QUORATE_OUTPUT",
        help_heading = GENERAL_HEADING
    )]
    pub(crate) output: OutputFormat,
    /// Client profile: addresses and certificates.
    #[arg(
        long,
        value_name = "FILE",
        global = true,
        env = "QUORATE_PROFILE",
        help_heading = CONNECTION_HEADING
    )]
    pub(crate) profile: Option<PathBuf>,
    /// Address of a node, instead of those in the profile; may be given several times.
    #[arg(
        id = "address",
        long = "node",
        value_name = "HOST:PORT",
        global = true,
        help_heading = CONNECTION_HEADING,
        env = "QUORATE_NODE",
        value_delimiter = ','
    )]
    pub(crate) nodes: Vec<String>,
    /// Send every request to a single node: the one in --node, else the first in the profile.
    #[arg(
        long,
        global = true,
        env = "QUORATE_PIN",
        help_heading = CONNECTION_HEADING,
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
        help_heading = CONNECTION_HEADING
    )]
    pub(crate) timeout: Option<Duration>,
    /// Log more details to stderr.
    #[arg(
        short,
        long,
        global = true,
        env = "QUORATE_VERBOSE",
        help_heading = GENERAL_HEADING,
        value_parser = FalseyValueParser::new()
    )]
    pub(crate) verbose: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// All commands. Each variant is one group of `quorate --help`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Data(DataCommand),
    #[command(flatten)]
    Bulk(BulkCommand),
    #[command(flatten)]
    Cluster(ClusterCommand),
    #[command(flatten)]
    Maintenance(MaintenanceCommand),
    #[command(flatten)]
    Node(NodeSetupCommand),
    #[command(flatten)]
    Tool(ShellOrManualCommand),
    /// Any unknown command.
    #[command(external_subcommand)]
    Other(Vec<String>),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ShellOrManualCommand {
    /// Run many commands over one connection.
    #[command(after_help = examples(&["shell", "--node 127.0.0.1:7401 --pin shell"]))]
    Shell,
    #[command(flatten)]
    Manual(ManualCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ManualCommand {
    /// Show an example of every command.
    #[command(after_help = examples(&["cheat"]))]
    Cheat,
    /// Print a script that completes commands in a shell.
    #[command(after_help = examples(&[
        "completions bash > ~/.local/share/bash-completion/completions/quorate",
    ]))]
    Completions {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Write a manual page for every command.
    #[command(after_help = examples(&["man ~/.local/share/man/man1"]))]
    Man {
        /// Directory for the pages; it is created if necessary.
        dir: PathBuf,
    },
}

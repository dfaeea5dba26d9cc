//! The commands that set up and run nodes: `init`, `tls`, `serve` and `dev`.
//!
//! Only the arguments of `dev` are declared here. It embeds the shell, so `cli::dev` implements it.

mod add_nodes;
pub(crate) mod dev_options;
mod init;
mod kubernetes_secret;
mod node_argument;
pub(crate) mod pki;
mod rotate_ca;
mod serve;
mod tls;
pub(crate) mod toml_snippets;

use self::dev_options::DevArgs;
use crate::help_examples::examples;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum NodeSetupCommand {
    /// Write the certificates and configurations of a new cluster, or of nodes to add to one.
    #[command(after_help = examples(&[
        "init 10.0.0.1 10.0.0.2 10.0.0.3",
        "init db1.example.org,zone=a db2.example.org,zone=b db3.example.org,zone=c",
        "init --add db4.example.org,zone=a",
    ]))]
    Init(init::InitArgs),
    /// Run a node.
    #[command(after_help = examples(&["serve --config node.toml"]))]
    Serve(serve::ServeArgs),
    /// Run a development cluster on this machine.
    #[command(after_help = examples(&[
        "dev",
        "dev --nodes 5 --zones 3 --fresh",
        "dev --detach",
        "dev --sites eu=3,us=3 --delay 40ms",
    ]))]
    Dev(DevArgs),
    /// Create and renew certificates, and create access tokens.
    #[command(subcommand)]
    Tls(tls::TlsCommand),
}

//! The commands that set up and run nodes: `tls`, `serve` and `dev`.

mod dev;
mod serve;
mod tls;

use self::dev::options::Dev;
use crate::cli::help::examples::examples;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum NodeCommand {
    /// Run a node.
    #[command(after_help = examples(&["serve --config node.toml"]))]
    Serve(serve::ServeArgs),
    /// Run a cluster on this machine.
    #[command(after_help = examples(&[
        "dev",
        "dev --nodes 5 --zones 3 --fresh",
        "dev --detach",
        "dev --sites eu=3,us=3 --delay 40ms",
    ]))]
    Dev(Dev),
    /// Make certificates.
    #[command(subcommand)]
    Tls(tls::Tls),
}

//! `quorate drain`: makes clients avoid a node that is about to stop.

use quorate_client::Client;
use serde_json::json;

use crate::{failure::Failure, terminal::output::CommandOutput};

/// Stop a node from serving clients before a restart, or let it serve them again.
#[derive(Debug, clap::Args)]
pub(crate) struct DrainArgs {
    /// The node's name.
    node: String,
    /// Let the node serve clients again. A restart of the node has the same effect.
    #[arg(long)]
    undo: bool,
}

impl DrainArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        if self.undo {
            client.admin().undrain(&self.node).await?;
        } else {
            client.admin().drain(&self.node).await?;
        }
        let node = &self.node;
        out.print(json!({ "node": node, "draining": !self.undo }), || {
            if self.undo {
                return vec![format!("{node} serves clients again")];
            }
            vec![
                format!(
                    "{node} now reports that it is not ready, and will reject client requests \
                     after its grace period"
                ),
                format!(
                    "next   restart {node}, then quorate cluster wait-converged        undo   quorate \
                     drain {node} --undo"
                ),
            ]
        })
    }
}

//! The commands that read or write whole buckets: `import`, `export`, `feed`, `backup` and `restore`.
//!
//! `quorate-bulk` does their work. These modules hold the arguments, and print the reports.

mod backup;
mod change_feed;
mod export;
mod import;
mod restore;
mod skipped_entries;
mod totals;

use std::time::Duration;

use quorate_client::{Client, raw};

use crate::{failure::Failure, help_examples::examples, terminal::output::CommandOutput};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BulkCommand {
    #[command(after_help = examples(&[
        "import default default.jsonl",
        "import default users.jsonl --key id",
        "import default users.jsonl --key id --replace",
        "import prices prices.jsonl --key id --swap",
        "import orders orders.jsonl --key customer --sort date",
        "import drafts drafts.jsonl --key page --sort revision --sort-width 10",
        "import default dynamodb.json.gz --key /Item/id/S",
        "import default cities.csv --key id --number latitude",
        "import default pairs.tsv --format tsv",
        "import redis dump.rdb",
        "import redis-3 dump.rdb --db 3",
    ]))]
    Import(import::ImportArgs),
    /// Print all keys and values of a bucket, in a format that import can read.
    #[command(after_help = examples(&[
        "export default > default.jsonl",
        "export default --format tsv",
    ]))]
    Export(export::ExportArgs),
    /// Print a snapshot of a bucket, then stream its changes.
    #[command(after_help = examples(&[
        "feed orders --cursor-file orders.cursor -- ./apply-changes.sh",
        "feed orders --from-now --part 1/4",
    ]))]
    Feed(change_feed::FeedArgs),
    /// Back up buckets, or manage existing backups.
    #[command(after_help = examples(&[
        "backup monday",
        "backup tuesday --since monday",
        "backup backups --auto",
        "backup carts --bucket carts",
    ]))]
    Backup(backup::BackupArgs),
    /// Restore a backup into this cluster.
    #[command(after_help = examples(&[
        "restore monday",
        "restore backups --before 2027-01-31T14:00:00Z",
        "restore monday --bucket default --as earlier",
        "restore monday --merge --dry-run",
        "restore monday --bucket default --key cart --replace",
    ]))]
    Restore(restore::RestoreArgs),
}

impl BulkCommand {
    /// Runs the command, and returns its exit code.
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let client = &raw::outlasting_transfers(client);
        match self {
            Self::Import(import) => import.run(client, timeout, out).await,
            Self::Export(export) => export.run(client, timeout, out).await,
            Self::Feed(feed) => feed.run(client, timeout, out).await,
            Self::Backup(backup) => backup.run(client, timeout, out).await,
            Self::Restore(restore) => restore.run(client, timeout, out).await,
        }
    }
}

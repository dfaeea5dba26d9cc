//! `quorate index`: creates, lists and drops secondary indexes, and waits for their builds.

use std::{
    fmt,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use quorate_client::Client;
use quorate_wire::{ErrorCode, JobProgress, TermKind, by_node::ClusterReport};
use serde::Serialize;
use serde_json::json;

use crate::{
    failure::Failure,
    help_examples::examples,
    terminal::{
        output::CommandOutput,
        program::program_path,
        table::{Column::Left, format_table},
        watch::WaitReasonPrinter,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time limit for counting the keys that an index has skipped, checked between pages.
const UNINDEXED_KEY_COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// Create, list and drop the secondary indexes of a bucket.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum IndexCommand {
    /// Create an index on a field of JSON values; the nodes build it in the background.
    #[command(after_help = examples(&[
        "index create users by-city /address/city",
        "index create users by-age /age --number",
    ]))]
    Create {
        /// The bucket.
        bucket: String,
        /// The index's name: 1 to 64 letters, digits, '.', '_' or '-'.
        name: String,
        /// The JSON pointer to the field. If it is an array, each element is indexed.
        pointer: String,
        /// Index numbers, in numeric order, instead of strings.
        #[arg(long)]
        number: bool,
    },
    /// Show the indexes of a bucket, their build progress, and how many keys they have skipped.
    #[command(after_help = examples(&["index list users"]))]
    List {
        /// The bucket.
        bucket: String,
    },
    /// Wait until all nodes that are up have built an index; --timeout sets a limit.
    #[command(after_help = examples(&["index wait users by-city"]))]
    Wait {
        /// The bucket.
        bucket: String,
        /// The index's name.
        name: String,
    },
    /// Drop an index. The bucket's data is not affected.
    #[command(after_help = examples(&["index drop users by-age"]))]
    Drop {
        /// The bucket.
        bucket: String,
        /// The index's name.
        name: String,
    },
}

/// A node that has not built an index yet.
#[derive(Serialize)]
struct NodeBuildProgress<'a> {
    node: &'a str,
    progress: JobProgress,
}

fn running_index_builds<'a>(
    status: &'a ClusterReport,
    bucket: &str,
    index: &str,
) -> Vec<NodeBuildProgress<'a>> {
    let builds =
        status.nodes.iter().flat_map(|node| node.building.iter().map(move |build| (node, build)));
    let builds = builds.filter(|(_, build)| build.bucket == bucket && build.index == index);
    builds
        .map(|(node, build)| NodeBuildProgress { node: &node.name, progress: build.progress })
        .collect()
}

fn format_build_progress(builds: &[NodeBuildProgress<'_>]) -> String {
    let each = builds
        .iter()
        .map(|build| format!("{} {} %", build.node, build.progress.millionths / 10_000));
    match each.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => "built".to_owned(),
        some => format!("building: {some}"),
    }
}

/// How many keys have a value that an index has skipped.
#[derive(Clone, Copy, Default, Serialize)]
struct UnindexedKeyCount {
    count: usize,
    /// False if counting timed out or failed, so that `count` is only a lower bound.
    exact: bool,
}

impl UnindexedKeyCount {
    async fn count_unindexed_keys(client: &Client, bucket: &str, index: &str) -> Self {
        let began = Instant::now();
        let mut query = client.bucket(bucket).find(index).unindexed();
        let mut skipped = Self::default();
        while !skipped.exact
            && began.elapsed() < UNINDEXED_KEY_COUNT_TIMEOUT
            && let Ok(page) = query.page().await
        {
            skipped.count += page.items.len();
            match page.next {
                Some(next) => query = query.after(&next),
                None => skipped.exact = true,
            }
        }
        skipped
    }

    fn unindexed_keys_advice(self, bucket: &str, index: &str) -> Option<String> {
        let command = format!("{} find {bucket} {index} --skipped", program_path());
        (self.count > 0).then(|| {
            format!("{index} has skipped values of {self} keys; run `{command}` to list them")
        })
    }
}

impl fmt::Display for UnindexedKeyCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            count if self.exact => write!(f, "{count}"),
            0 => f.write_str("unknown"),
            count => write!(f, "at least {count}"),
        }
    }
}

impl IndexCommand {
    pub(super) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        match self {
            Self::Create { bucket, name, pointer, number } => {
                let kind = if *number { TermKind::Number } else { TermKind::Text };
                client.admin().create_index(bucket, name, pointer, kind).await?;
                let json =
                    json!({ "bucket": bucket, "name": name, "pointer": pointer, "kind": kind });
                out.print(json, || {
                    vec![format!(
                        "created {name}; `{} index wait {bucket} {name}` waits until it is built",
                        program_path()
                    )]
                })
            }
            Self::List { bucket } => list(client, bucket, out).await,
            Self::Wait { bucket, name } => {
                wait_for_build(client, bucket, name, timeout).await?;
                let skipped = UnindexedKeyCount::count_unindexed_keys(client, bucket, name).await;
                out.print(
                    json!({ "bucket": bucket, "name": name, "built": true, "skipped": skipped }),
                    || {
                        let mut lines = vec![format!("{name} is built")];
                        lines.extend(skipped.unindexed_keys_advice(bucket, name));
                        lines
                    },
                )
            }
            Self::Drop { bucket, name } => {
                client.admin().drop_index(bucket, name).await?;
                out.print(json!({ "bucket": bucket, "name": name, "dropped": true }), || {
                    vec![format!("dropped {name}")]
                })
            }
        }
    }
}

async fn list(client: &Client, bucket: &str, out: &mut CommandOutput) -> Result<(), Failure> {
    let indexes = client.admin().bucket(bucket).await?.indexes;
    let status = ClusterReport::new(client.admin().status().await?, None);
    let counts = indexes
        .iter()
        .map(|index| UnindexedKeyCount::count_unindexed_keys(client, bucket, &index.name));
    let counted: Vec<_> = indexes.iter().zip(join_all(counts).await).collect();
    let shown = counted.iter().map(|(index, skipped)| {
        let building = running_index_builds(&status, bucket, &index.name);
        json!({
            "name": index.name, "pointer": index.pointer, "kind": index.kind,
            "built": building.is_empty(), "building": building, "skipped": skipped,
        })
    });
    let json = json!({ "bucket": bucket, "indexes": shown.collect::<Vec<_>>() });
    out.print(json, || {
        let rows = counted.iter().map(|(index, skipped)| {
            [
                index.name.clone(),
                index.pointer.clone(),
                index.kind.to_string(),
                skipped.to_string(),
                format_build_progress(&running_index_builds(&status, bucket, &index.name)),
            ]
        });
        let mut lines =
            format_table(["INDEX", "FIELD", "KIND", "SKIPPED", "STATE"].map(Left), rows);
        lines.extend(
            counted
                .iter()
                .filter_map(|(index, skipped)| skipped.unindexed_keys_advice(bucket, &index.name)),
        );
        lines
    })
}

async fn wait_for_build(
    client: &Client,
    bucket: &str,
    name: &str,
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    let began = Instant::now();
    let mut notes = WaitReasonPrinter::default();
    loop {
        let status = ClusterReport::new(client.admin().status().await?, None);
        let builds = running_index_builds(&status, bucket, name);
        // A trial query also verifies that the index exists, and that enough replicas are up.
        let reason = match client.bucket(bucket).find(name).limit(1).page().await {
            Err(error) if error.code().exit_code() != ErrorCode::Unavailable.exit_code() => {
                return Err(error.into());
            }
            _ if !builds.is_empty() => "nodes are building it".to_owned(),
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        };
        if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
            return Err(Failure::new(
                ErrorCode::UnknownOutcome,
                format!("index {name} is not built yet: {reason}"),
            ));
        }
        notes.print_job_progress(&reason, builds.iter().map(|build| (build.node, build.progress)));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

//! `quorate index`: creates, lists and drops secondary indexes, and waits for their builds.

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_wire::{ClusterStatus, ErrorCode, IndexInfo, TermKind};
use serde::Serialize;
use serde_json::json;

use crate::cli::{
    failure::Failure,
    help::examples::examples,
    terminal::{
        output::Out,
        quoting::program,
        table::{Column::Left, table},
        watch::WaitNotes,
    },
};

const LOOK_EVERY: Duration = Duration::from_millis(250);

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
        /// Index numbers, ordered by size, instead of strings.
        #[arg(long)]
        number: bool,
    },
    /// Show the indexes of a bucket, and how far they are built.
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
    /// Drop an index. The values stay.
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
struct Builder<'a> {
    node: &'a str,
    percent: u8,
}

fn builders<'a>(status: &'a ClusterStatus, bucket: &str, index: &str) -> Vec<Builder<'a>> {
    let builds = status
        .nodes
        .iter()
        .flat_map(|node| node.building.iter().map(move |build| (node, build)));
    let builds = builds.filter(|(_, build)| build.bucket == bucket && build.index == index);
    builds
        .map(|(node, build)| Builder {
            node: &node.name,
            percent: build.percent,
        })
        .collect()
}

fn state(builders: &[Builder<'_>]) -> String {
    let each = builders
        .iter()
        .map(|builder| format!("{} {} %", builder.node, builder.percent));
    match each.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => "built".to_owned(),
        some => format!("building: {some}"),
    }
}

impl IndexCommand {
    pub(super) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut Out,
    ) -> Result<(), Failure> {
        match self {
            Self::Create {
                bucket,
                name,
                pointer,
                number,
            } => {
                let kind = if *number {
                    TermKind::Number
                } else {
                    TermKind::Text
                };
                client
                    .admin()
                    .create_index(bucket, name, pointer, kind)
                    .await?;
                let json =
                    json!({ "bucket": bucket, "name": name, "pointer": pointer, "kind": kind });
                out.answer(json, || {
                    vec![format!(
                        "created {name}; `{} index wait {bucket} {name}` waits until it is built",
                        program()
                    )]
                })
            }
            Self::List { bucket } => list(client, bucket, out).await,
            Self::Wait { bucket, name } => {
                wait(client, bucket, name, timeout).await?;
                out.answer(
                    json!({ "bucket": bucket, "name": name, "built": true }),
                    || vec![format!("{name} is built")],
                )
            }
            Self::Drop { bucket, name } => {
                client.admin().drop_index(bucket, name).await?;
                out.answer(
                    json!({ "bucket": bucket, "name": name, "dropped": true }),
                    || vec![format!("dropped {name}")],
                )
            }
        }
    }
}

async fn list(client: &Client, bucket: &str, out: &mut Out) -> Result<(), Failure> {
    let (indexes, status) = (
        client.admin().bucket(bucket).await?.indexes,
        client.admin().status().await?,
    );
    let shown = |IndexInfo {
                     name,
                     pointer,
                     kind,
                     ..
                 }: &IndexInfo| {
        let building = builders(&status, bucket, name);
        let built = building.is_empty();
        json!({ "name": name, "pointer": pointer, "kind": kind, "built": built, "building": building })
    };
    out.answer(
        json!({ "bucket": bucket, "indexes": indexes.iter().map(shown).collect::<Vec<_>>() }),
        || {
            let rows = indexes.iter().map(|index| {
                let state = state(&builders(&status, bucket, &index.name));
                [
                    index.name.clone(),
                    index.pointer.clone(),
                    index.kind.to_string(),
                    state,
                ]
            });
            table(
                [Left("INDEX"), Left("FIELD"), Left("KIND"), Left("STATE")],
                rows,
            )
        },
    )
}

async fn wait(
    client: &Client,
    bucket: &str,
    name: &str,
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    let (began, mut told) = (Instant::now(), WaitNotes::default());
    loop {
        let status = client.admin().status().await?;
        let builders = builders(&status, bucket, name);
        // A query also tells whether the index exists, and whether enough of its nodes are up.
        let reason = match client.find(bucket, name).limit(1).page().await {
            Err(error) if error.code().exit_code() != ErrorCode::Unavailable.exit_code() => {
                return Err(error.into());
            }
            _ if !builders.is_empty() => state(&builders),
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        };
        if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
            return Err(Failure::new(
                ErrorCode::UnknownOutcome,
                format!("index {name} is not built yet: {reason}"),
            ));
        }
        told.waits_for(&[reason]);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

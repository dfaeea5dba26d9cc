//! `quorate bucket`: creates, changes, shows and drops buckets.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_client::{Client, raw};
use quorate_ring::Target;
use quorate_view::{
    bucket_size::{SizeView, measure_bucket},
    cluster::{BucketView, BucketsView},
    text_formats::{format_duration, format_size, parse_duration, parse_size, parse_ttl},
};
use quorate_wire::{
    BucketInfo, BucketOptions, ErrorCode, Mode, StagedChange, UnderReplicated,
    bulk_load::split_generation_name,
};
use serde_json::json;

use super::ring_change::stage;
use crate::{
    failure::Failure,
    help_examples::examples,
    terminal::output::{CommandOutput, print_to_stderr},
};

/// How long `bucket list` measures without `--timeout`, and how many buckets at a time.
const MEASURING_TIME_DEFAULT: Duration = Duration::from_secs(5);
const CONCURRENT_MEASUREMENTS: usize = 4;

/// Create, change and show buckets.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BucketCommand {
    /// Create a bucket; its mode and --sorted cannot be changed later.
    #[command(after_help = examples(&[
        "bucket create carts",
        "bucket create carts --n 5 --r 3 --w 3",
        "bucket create carts --placement world",
        "bucket create counters --mode strong",
        "bucket create orders --sorted",
        "bucket create likes --mode counter",
        "bucket create profiles --mode document",
    ]))]
    Create {
        /// The bucket's name: 1 to 64 letters, digits, '.', '_' or '-'.
        name: String,
        #[command(flatten)]
        settings: BucketSettingsArgs,
    },
    /// Change the settings of a bucket. A change of --n or --placement is only staged; apply it
    /// with `ring plan` and `ring commit`.
    #[command(after_help = examples(&["bucket set carts --r 1 --w 3", "bucket set carts --n 5"]))]
    Set {
        /// The bucket's name.
        name: String,
        #[command(flatten)]
        settings: BucketSettingsArgs,
    },
    /// Show one bucket.
    #[command(after_help = examples(&["bucket show carts"]))]
    Show {
        /// The bucket's name.
        name: String,
    },
    /// Show all buckets and their sizes.
    ///
    /// A size counts keys and values once, without replicas and before compression. `~` marks an estimate
    /// from a sample. The size is unknown if the bucket cannot be read within --timeout, by default five
    /// seconds.
    #[command(after_help = examples(&["bucket list", "bucket list --output json"]))]
    List,
    /// Roll a bucket back to its version before the last `import --swap`. The current version is
    /// retained until the next swap.
    #[command(after_help = examples(&["bucket rollback prices"]))]
    Rollback {
        /// Bucket to roll back, or a retained version listed by `bucket show`.
        name: String,
    },
    /// Cancel an unfinished `import --swap`: delete the data imported so far and accept writes again.
    #[command(after_help = examples(&["bucket cancel-load prices"]))]
    CancelLoad {
        /// The bucket's name.
        name: String,
    },
    /// Delete the old versions of a bucket that were retained after a swap or a rollback.
    #[command(after_help = examples(&["bucket free prices --yes"]))]
    Free {
        /// Bucket whose retained versions to delete, or one retained version listed by `bucket
        /// show`.
        name: String,
        /// Confirm that the retained versions will be lost, including writes that they received
        /// after the bulk load began.
        #[arg(long)]
        yes: bool,
    },
    /// Drop a bucket with everything in it.
    #[command(after_help = examples(&["bucket drop carts --yes"]))]
    Drop {
        /// The bucket's name.
        name: String,
        /// Confirm that all data in the bucket will be lost.
        #[arg(long)]
        yes: bool,
    },
}

/// A bucket's settings.
#[derive(Debug, clap::Args)]
pub(crate) struct BucketSettingsArgs {
    /// Replication factor; defaults to 3. While the ring has fewer nodes than this, every node
    /// holds a replica, and quorums count only those replicas.
    #[arg(long)]
    n: Option<u8>,
    /// The placement that defines the number of replicas in each site (data centre); see `ring
    /// stage placement`. In a cluster with several sites, use this instead of --n.
    #[arg(long, conflicts_with = "n")]
    placement: Option<String>,
    /// Read quorum: the number of replicas that must respond to a read.
    #[arg(long)]
    r: Option<u8>,
    /// Write quorum: the number of replicas that must have a write on disk.
    #[arg(long)]
    w: Option<u8>,
    /// How many of the responses to a read must come from primary replicas rather than fallback
    /// nodes.
    #[arg(long)]
    pr: Option<u8>,
    /// How many of the acknowledgements of a write must come from primary replicas rather than
    /// fallback nodes.
    #[arg(long)]
    pw: Option<u8>,
    /// Whether to use sloppy quorums, in which fallback nodes stand in for unavailable primary
    /// replicas.
    #[arg(long)]
    sloppy: Option<bool>,
    /// How concurrent writes are resolved. siblings: all values are kept for the client to merge;
    /// lww: the last write wins, and the others are lost; strong: each key is linearizable, and
    /// needs a majority of its replicas; counter: each key is an integer, and increments add up;
    /// document: each key is a JSON object, and changes merge field by field.
    #[arg(long)]
    mode: Option<Mode>,
    /// Make each key a collection of items, in the order of their sort keys.
    #[arg(long)]
    sorted: bool,
    /// Enable the change feed with this retention period, such as 24h; 0s disables it.
    #[arg(long, value_parser = parse_duration)]
    feed: Option<Duration>,
    /// Default time to live, for example 1h, or `never`.
    #[arg(long, value_parser = parse_ttl)]
    ttl: Option<u64>,
    /// Maximum size of a value, for example 1MiB.
    #[arg(long, value_parser = parse_size)]
    value_bytes_max: Option<u32>,
    /// Number of siblings (concurrent values of one key) that causes a warning.
    #[arg(long)]
    siblings_warn: Option<u32>,
    /// Reject writes without a context once a key has this many siblings. A key's siblings may
    /// total 8 MiB, or proportionally more if this limit is above 100.
    #[arg(long)]
    siblings_max: Option<u32>,
}

impl From<&BucketSettingsArgs> for BucketOptions {
    fn from(settings: &BucketSettingsArgs) -> Self {
        Self {
            n: settings.n,
            placement: settings.placement.clone(),
            r: settings.r,
            w: settings.w,
            pr: settings.pr,
            pw: settings.pw,
            sloppy: settings.sloppy,
            mode: settings.mode,
            sorted: settings.sorted.then_some(true),
            feed_ms: settings.feed.map(|retention| {
                u64::try_from(retention.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
            }),
            ttl_ms: settings.ttl,
            value_bytes_max: settings.value_bytes_max,
            siblings_warn: settings.siblings_warn,
            siblings_max: settings.siblings_max,
            version_floor: None,
        }
    }
}

fn bucket_summary_line(bucket: &BucketInfo) -> String {
    let names: Vec<&str> = bucket.indexes.iter().map(|index| index.name.as_str()).collect();
    let indexes = (!names.is_empty()).then(|| format!(" indexes={}", names.join(",")));
    let sorted = if bucket.sorted { " sorted" } else { "" };
    let feed = (bucket.feed_ms > 0)
        .then(|| format!(" feed={}", format_duration(bucket.feed_ms.div_ceil(1_000))));
    settings_line(bucket) + sorted + &feed.unwrap_or_default() + &indexes.unwrap_or_default()
}

/// Formats a bucket, with an extra line for each generation that is being bulk loaded or retained.
fn bucket_detail_lines(bucket: &BucketInfo) -> Vec<String> {
    let mut lines = vec![bucket_summary_line(bucket)];
    if let Some(bulk_load) = bucket.open_load() {
        lines.push(format!(
            "  {}: bulk load in progress; the bucket rejects writes",
            bulk_load.contents
        ));
    }
    for retained in bucket.kept() {
        let purpose = if retained.previous { " for a rollback" } else { "" };
        let end = if retained.may_have_late_writes {
            "you run `bucket free`, because it may contain late writes"
        } else {
            "the next swap"
        };
        lines.push(format!("  {}: kept{purpose} until {end}", retained.contents));
    }
    lines
}

/// Parses `BUCKET` or `BUCKET@ID`. Returns the bucket name and, in the second case, the generation name.
fn parse_bucket_and_generation(name: &str) -> (&str, Option<&str>) {
    split_generation_name(name).map_or((name, None), |(bucket, _)| (bucket, Some(name)))
}

/// Deletes one retained generation if `name` is `BUCKET@ID`, and otherwise all those of the bucket.
async fn delete_old_generations(client: &Client, name: &str) -> Result<BucketInfo, Failure> {
    let admin = client.admin();
    if let (bucket, Some(generation)) = parse_bucket_and_generation(name) {
        return Ok(admin.free_contents(bucket, generation).await?);
    }
    let before = admin.bucket(name).await?;
    let mut after = BucketInfo { id: None, version_bound: None, ..before.clone() };
    for retained in before.kept() {
        after = admin.free_contents(name, &retained.contents).await?;
    }
    Ok(after)
}

fn settings_line(bucket: &BucketInfo) -> String {
    let ttl = match bucket.ttl_ms {
        0 => "none".to_owned(),
        ms if ms < 1_000 => format!("{ms}ms"),
        ms => format_duration(ms / 1_000),
    };
    let replicas = bucket.named_placement().map_or_else(
        || format!("n={}", bucket.n),
        |rule| format!("placement={} ({})", rule.name, rule.counts),
    );
    if bucket.mode == Mode::Strong {
        let size = format_size(bucket.value_bytes_max.into()).replace(' ', "");
        return format!("{:<20} {replicas} mode=strong ttl={ttl} value-max={size}", bucket.name);
    }
    format!(
        "{:<20} {replicas} r={} w={} pr={} pw={} sloppy={} mode={} ttl={ttl} value-max={} siblings={}/{}",
        bucket.name,
        bucket.r,
        bucket.w,
        bucket.pr,
        bucket.pw,
        bucket.sloppy,
        bucket.mode,
        format_size(bucket.value_bytes_max.into()).replace(' ', ""),
        bucket.siblings_warn,
        bucket.siblings_max
    )
}

/// Applies the settings immediately, but only stages a new `n` or placement, because these move data.
async fn update_settings(
    client: &Client,
    name: &str,
    mut options: BucketOptions,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let target = options.placement.take().map(Target::Placement);
    let target = target.or_else(|| options.n.take().map(Target::Replicas));
    let has_settings = target.is_none() || options != BucketOptions::default();
    let info = if has_settings {
        client.admin().set_bucket(name, options.into()).await?
    } else {
        client.admin().bucket(name).await?
    };
    let present = info
        .named_placement()
        .map_or(Target::Replicas(info.n), |rule| Target::Placement(rule.name.clone()));
    let Some(target) = target.filter(|target| *target != present) else {
        return out.print(BucketView::new(&info), || vec![bucket_summary_line(&info)]);
    };
    let name = name.to_owned();
    let staged = stage(client, StagedChange::Bucket { name, target }).await;
    let outcome = staged.map_err(|error| {
        let mut failure = Failure::from(error);
        if has_settings {
            failure.message = format!(
                "the other settings were applied, but the replication change could not be staged: \
                 {}",
                failure.message
            );
        }
        failure
    })?;
    let mut json = quorate_view::to_json_value(BucketView::new(&info));
    outcome.add_to_json(&mut json);
    out.print(json, || [vec![bucket_summary_line(&info)], outcome.lines()].concat())
}

/// Runs `bucket list`. A bucket that cannot be read in time has an unknown size.
async fn list_buckets(
    client: &Client,
    timeout: Option<Duration>,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let buckets = &client.admin().buckets().await?;
    let token_seed = raw::ring(client).await?.ring.seed();
    let deadline = tokio::time::Instant::now() + timeout.unwrap_or(MEASURING_TIME_DEFAULT);
    let measure = async |at: usize| {
        let send = |request| raw::read(client, request);
        let size =
            tokio::time::timeout_at(deadline, measure_bucket(&buckets[at].name, token_seed, send));
        size.await.ok()?.ok()
    };
    let sizes = stream::iter(0..buckets.len()).map(&measure);
    let sizes: Vec<Option<SizeView>> = sizes.buffered(CONCURRENT_MEASUREMENTS).collect().await;
    let mut json = quorate_view::to_json_value(BucketsView { buckets });
    for (at, size) in sizes.iter().enumerate() {
        json["buckets"][at]["size"] = json!(size);
    }
    let describe = |(bucket, size): (&BucketInfo, &Option<SizeView>)| {
        let size = size.as_ref().map_or_else(|| "size=unknown".to_owned(), SizeView::to_string);
        let mut lines = bucket_detail_lines(bucket);
        lines[0] = format!("{} {size}", lines[0]);
        lines
    };
    out.print(json, || buckets.iter().zip(&sizes).flat_map(describe).collect())
}

impl BucketCommand {
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let info = match self {
            Self::Create { name, settings } => {
                let info = client
                    .admin()
                    .create_bucket(name, BucketOptions::from(settings).into())
                    .await?;
                // The bucket exists now, so a failure to get the ring must not fail the command.
                let nodes = raw::ring(client).await.map(|about| about.ring.node_count());
                let nodes = nodes.ok().and_then(|nodes| u8::try_from(nodes).ok());
                if let Some(nodes) = nodes.filter(|nodes| *nodes < info.n && info.placed.is_none())
                {
                    let buckets = vec![info.name.clone()];
                    print_to_stderr(&UnderReplicated { nodes, buckets }.to_string());
                }
                info
            }
            Self::Set { name, settings } => {
                return update_settings(client, name, settings.into(), out).await;
            }
            Self::Show { name } => {
                BucketInfo { id: None, version_bound: None, ..client.admin().bucket(name).await? }
            }
            Self::List => return list_buckets(client, timeout, out).await,
            Self::Rollback { name } => {
                let (bucket, generation) = parse_bucket_and_generation(name);
                let info = client.admin().roll_back(bucket, generation).await?;
                if info.kept().first().is_some_and(|retained| retained.may_have_late_writes) {
                    print_to_stderr(
                        "an unreachable node keeps serving the version from before the rollback \
                         until it reconnects",
                    );
                }
                info
            }
            Self::CancelLoad { name } => {
                let info = client.admin().bucket(name).await?;
                let none = || {
                    Failure::new(
                        ErrorCode::Conflict,
                        format!("bucket {name:?} has no bulk load in progress"),
                    )
                };
                client.admin().cancel_load(name, info.open_load().ok_or_else(none)?).await?
            }
            Self::Free { yes: false, .. } => {
                return Err(Failure::usage(
                    "this permanently deletes retained versions of the bucket, including any late \
                     writes to them; add --yes to confirm",
                ));
            }
            Self::Free { name, yes: true } => delete_old_generations(client, name).await?,
            Self::Drop { yes: false, name } => {
                let message = format!(
                    "dropping bucket {name:?} deletes its data; add --yes to \
                    confirm"
                );
                return Err(Failure::usage(message));
            }
            Self::Drop { name, yes: true } => {
                client.admin().drop_bucket(name).await?;
                return out.print(json!({ "name": name, "dropped": true }), || {
                    vec![format!("dropped {name}")]
                });
            }
        };
        out.print(BucketView::new(&info), || bucket_detail_lines(&info))
    }
}

//! `quorate bucket`: creates, changes, shows and drops buckets.

use std::time::Duration;

use quorate_client::{Client, tools};
use quorate_server::{
    text::{duration, parse_duration, parse_size, size},
    view::cluster::BucketsView,
};
use quorate_wire::{BucketInfo, BucketOptions, Mode, UnderReplicated};
use serde_json::json;

use crate::cli::{
    failure::Failure,
    help::examples::examples,
    terminal::output::{Out, note},
};

/// Create, change and show buckets.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BucketCommand {
    /// Create a bucket; its n, its mode and --sorted cannot be changed later.
    #[command(after_help = examples(&[
        "bucket create carts",
        "bucket create carts --n 5 --r 3 --w 3",
        "bucket create counters --mode strong",
        "bucket create orders --sorted",
        "bucket create likes --mode counter",
    ]))]
    Create {
        /// The bucket's name: 1 to 64 letters, digits, '.', '_' or '-'.
        name: String,
        #[command(flatten)]
        settings: BucketArgs,
    },
    /// Change the settings of a bucket.
    #[command(after_help = examples(&["bucket set carts --r 1 --w 3"]))]
    Set {
        /// The bucket's name.
        name: String,
        #[command(flatten)]
        settings: BucketArgs,
    },
    /// Show one bucket.
    #[command(after_help = examples(&["bucket show carts"]))]
    Show {
        /// The bucket's name.
        name: String,
    },
    /// Show all buckets.
    #[command(after_help = examples(&["bucket list", "bucket list --output json"]))]
    List,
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
pub(crate) struct BucketArgs {
    /// Keep this many replicas of each key; 3 if not given, and you cannot change it later. While the
    /// ring has fewer nodes, every node holds a replica, and quorums count only these replicas.
    #[arg(long)]
    n: Option<u8>,
    /// Replicas a read waits for.
    #[arg(long)]
    r: Option<u8>,
    /// Durable replicas a write waits for.
    #[arg(long)]
    w: Option<u8>,
    /// Primaries that must be among the replicas that answer a read.
    #[arg(long)]
    pr: Option<u8>,
    /// Primaries that must be among the replicas that acknowledge a write.
    #[arg(long)]
    pw: Option<u8>,
    /// Whether fallbacks may replace unavailable primaries.
    #[arg(long)]
    sloppy: Option<bool>,
    /// Choose how concurrent writes end. siblings: all are kept; lww: the last write wins, and the
    /// others are lost; strong: each key is linearizable, and needs a majority of its replicas; counter:
    /// each key is an integer, and increments add up.
    #[arg(long)]
    mode: Option<Mode>,
    /// Make each key a collection of items, in the order of their sort keys.
    #[arg(long)]
    sorted: bool,
    /// Turn the change feed on, and keep its log this long, such as 24h; 0s turns it off.
    #[arg(long, value_parser = parse_duration)]
    feed: Option<Duration>,
    /// Default time to live; 0s means no expiry.
    #[arg(long, value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Largest value, for example 1MiB.
    #[arg(long, value_parser = parse_size)]
    value_bytes_max: Option<u32>,
    /// Number of siblings that causes a warning.
    #[arg(long)]
    siblings_warn: Option<u32>,
    /// Refuse writes without a context from this many siblings on; every 100 siblings may total 8 MiB.
    #[arg(long)]
    siblings_max: Option<u32>,
}

impl From<&BucketArgs> for BucketOptions {
    fn from(settings: &BucketArgs) -> Self {
        let ttl = settings
            .ttl
            .map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        Self {
            n: settings.n,
            r: settings.r,
            w: settings.w,
            pr: settings.pr,
            pw: settings.pw,
            sloppy: settings.sloppy,
            mode: settings.mode,
            sorted: settings.sorted.then_some(true),
            feed_ms: settings
                .feed
                .map(|kept| u64::try_from(kept.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)),
            ttl_ms: ttl,
            value_bytes_max: settings.value_bytes_max,
            siblings_warn: settings.siblings_warn,
            siblings_max: settings.siblings_max,
            version_floor: None,
        }
    }
}

fn bucket_line(bucket: &BucketInfo) -> String {
    let names: Vec<&str> = bucket
        .indexes
        .iter()
        .map(|index| index.name.as_str())
        .collect();
    let indexes = (!names.is_empty()).then(|| format!(" indexes={}", names.join(",")));
    let sorted = if bucket.sorted { " sorted" } else { "" };
    let feed =
        (bucket.feed_ms > 0).then(|| format!(" feed={}", duration(bucket.feed_ms.div_ceil(1_000))));
    settings_line(bucket) + sorted + &feed.unwrap_or_default() + &indexes.unwrap_or_default()
}

fn settings_line(bucket: &BucketInfo) -> String {
    let ttl = match bucket.ttl_ms {
        0 => "none".to_owned(),
        ms if ms < 1_000 => format!("{ms}ms"),
        ms => duration(ms / 1_000),
    };
    if bucket.mode == Mode::Strong {
        let size = size(bucket.value_bytes_max.into()).replace(' ', "");
        return format!(
            "{:<20} n={} mode=strong ttl={ttl} value-max={size}",
            bucket.name, bucket.n
        );
    }
    format!(
        "{:<20} n={} r={} w={} pr={} pw={} sloppy={} mode={} ttl={ttl} value-max={} siblings={}/{}",
        bucket.name,
        bucket.n,
        bucket.r,
        bucket.w,
        bucket.pr,
        bucket.pw,
        bucket.sloppy,
        bucket.mode,
        size(bucket.value_bytes_max.into()).replace(' ', ""),
        bucket.siblings_warn,
        bucket.siblings_max
    )
}

impl BucketCommand {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let info = match self {
            Self::Create { name, settings } => {
                let info = client
                    .admin()
                    .create_bucket(name, BucketOptions::from(settings).into())
                    .await?;
                // The bucket exists now, so a failure to get the ring must not fail the command.
                let nodes = tools::ring(client)
                    .await
                    .map(|about| about.ring.members().len());
                let nodes = nodes.ok().and_then(|nodes| u8::try_from(nodes).ok());
                if let Some(nodes) = nodes.filter(|nodes| *nodes < info.n) {
                    let buckets = vec![info.name.clone()];
                    note(&UnderReplicated { nodes, buckets }.to_string());
                }
                info
            }
            Self::Set { name, settings } => {
                client
                    .admin()
                    .set_bucket(name, BucketOptions::from(settings).into())
                    .await?
            }
            Self::Show { name } => BucketInfo {
                id: None,
                ..client.admin().bucket(name).await?
            },
            Self::List => {
                let buckets = &client.admin().buckets().await?;
                return out.answer(BucketsView { buckets }, || {
                    buckets.iter().map(bucket_line).collect()
                });
            }
            Self::Drop { yes: false, name } => {
                let message = format!(
                    "dropping bucket {name:?} deletes its data; add --yes to \
                    confirm"
                );
                return Err(Failure::usage(message));
            }
            Self::Drop { name, yes: true } => {
                client.admin().drop_bucket(name).await?;
                return out.answer(json!({ "name": name, "dropped": true }), || {
                    vec![format!("dropped {name}")]
                });
            }
        };
        out.answer(&info, || vec![bucket_line(&info)])
    }
}

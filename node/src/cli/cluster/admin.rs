//! `bucket`, `cluster status` and `ring show`.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStrExt as _,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_client::{Client, tools};
use quorate_ring::{Partition, Token};
use quorate_server::{
    text::{duration, parse_duration, parse_size, size},
    view::{
        self,
        cluster::{BucketsView, StatusView},
        ring::{PartitionView, RingView},
    },
};
use quorate_wire::{
    BucketInfo, BucketOptions, Mode, NodeState, NodeStatus, StatusReply, UnderReplicated,
};
use serde_json::json;

use crate::cli::{
    failure::Failure,
    help::examples::examples,
    terminal::{
        output::{Out, note},
        watch::{self, Look},
    },
};

/// Certificates that expire sooner than this cause a warning.
const EXPIRES_SOON: Duration = Duration::from_hours(24 * 30);

/// Create, change and show buckets.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Bucket {
    /// Create a bucket; its n and mode cannot be changed later.
    #[command(after_help = examples(&[
        "bucket create carts",
        "bucket create carts --n 5 --r 3 --w 3",
        "bucket create counters --mode strong",
    ]))]
    Create {
        /// Its name: 1 to 64 letters, digits, '.', '_' or '-'.
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change settings.
    #[command(after_help = examples(&["bucket set carts --r 1 --w 3"]))]
    Set {
        /// Its name.
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Show one bucket.
    #[command(after_help = examples(&["bucket show carts"]))]
    Show {
        /// Its name.
        name: String,
    },
    /// Show all buckets.
    #[command(after_help = examples(&["bucket list", "bucket list --output json"]))]
    List,
    /// Drop a bucket with everything in it.
    #[command(after_help = examples(&["bucket drop carts --yes"]))]
    Drop {
        /// Its name.
        name: String,
        /// Confirm that all its data will be lost.
        #[arg(long)]
        yes: bool,
    },
}

/// A bucket's settings.
#[derive(Debug, clap::Args)]
pub(crate) struct Settings {
    /// Replicas of each key: 3 unless given. It never changes. While the ring has fewer nodes, each
    /// has a replica, and quorums count those.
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
    /// siblings; lww: the last write wins, and concurrent writes are lost; or strong: each key is
    /// linearizable, and needs a majority of its replicas.
    #[arg(long)]
    mode: Option<Mode>,
    /// Default time to live; 0s means no expiry.
    #[arg(long, value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Largest value, for example 1MiB.
    #[arg(long, value_parser = parse_size)]
    value_bytes_max: Option<u32>,
    /// Number of siblings that causes a warning.
    #[arg(long)]
    siblings_warn: Option<u32>,
    /// Number of siblings from which blind writes are refused; each 100 may have 8 MiB together.
    #[arg(long)]
    siblings_max: Option<u32>,
}

impl From<&Settings> for BucketOptions {
    fn from(settings: &Settings) -> Self {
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
            ttl_ms: ttl,
            value_bytes_max: settings.value_bytes_max,
            siblings_warn: settings.siblings_warn,
            siblings_max: settings.siblings_max,
            version_floor: None,
        }
    }
}

fn bucket_line(bucket: &BucketInfo) -> String {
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

impl Bucket {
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

/// See every node's state.
#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    /// Show it again whenever it changes, until Ctrl-C.
    #[arg(long)]
    watch: bool,
}

impl Status {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let look = async || {
            let status = client.admin().status().await?;
            Ok(Look {
                json: view::json(StatusView::new(&status)),
                lines: status_lines(&status),
            })
        };
        if self.watch {
            return watch::watch(out, look).await;
        }
        let Look { json, lines } = look().await?;
        out.answer(json, || lines)
    }
}

fn status_lines(status: &StatusReply) -> Vec<String> {
    let nodes = &status.nodes;
    let up = nodes.iter().filter(|node| node.state.is_alive()).count();
    let mut lines = vec![
        format!(
            "cluster {}   ring {} {}   {up} of {} up",
            status.cluster_name,
            status.epoch,
            status.ring_state,
            nodes.len()
        ),
        format!(
            "{:<9} {:<21} {:<6} {:<8} {:>6} {:>10} {:>6} {:>6} {:>8} {:>7} {:>7}",
            "NODE",
            "ADDRESS",
            "ZONE",
            "STATE",
            "SHARE",
            "DISK",
            "HINTS",
            "OWED",
            "CORRUPT",
            "BEHIND",
            "UPTIME"
        ),
    ];
    for node in nodes {
        // The values of a node that does not answer are unknown, except for what others report of
        // it.
        let own = |text: String| {
            if node.has_answered() {
                text
            } else {
                "-".to_owned()
            }
        };
        lines.push(format!(
            "{:<9} {:<21} {:<6} {:<8} {:>5.1}% {:>10} {:>6} {:>6} {:>8} {:>7} {:>7}",
            node.name,
            node.address,
            node.zone,
            node.state,
            f64::from(node.owned_millionths) / 10_000.0,
            own(size(node.disk_bytes)),
            own(node.hints_held.to_string()),
            node.hints_owed,
            own(node.corrupt.to_string()),
            own(node.behind_keys.to_string()),
            own(duration(node.uptime_seconds)),
        ));
    }
    // A node that was cut off or removed takes all others for lost.
    let down = nodes
        .iter()
        .filter(|node| node.state == NodeState::Down)
        .count();
    let most = nodes.len() < 2 * down;
    let remarks = nodes.iter().flat_map(|node| remarks(node, most));
    let alone = "most members look down from here, but they may only be cut off. If they are lost for \
                 good, make sure that they are stopped: then quorate ring stage remove NODE --dead for \
                 each, and quorate ring plan";
    let remarks = remarks.chain(most.then(|| alone.to_owned()));
    let remarks = remarks.chain(unreachable(nodes)).chain(stuck(nodes));
    let remarks = remarks.chain(status.under_replicated.iter().map(ToString::to_string));
    lines.extend(remarks.map(|text| format!("! {text}")));
    lines
}

/// Failed connections between nodes that are up.
fn unreachable(nodes: &[NodeStatus]) -> Vec<String> {
    let is_up = |name: &String| {
        nodes
            .iter()
            .any(|node| node.name == *name && node.state.is_alive())
    };
    let pairs = nodes.iter().flat_map(|node| {
        let failures = node.unreachable.iter().filter(|(peer, _)| is_up(peer));
        failures.map(|(peer, why)| format!("{} cannot connect to {peer} at {why}", node.name))
    });
    pairs.collect()
}

/// Members that cannot be rebuilt, because no majority can agree on it.
fn stuck(nodes: &[NodeStatus]) -> Option<String> {
    let rebuilding = nodes.iter().filter(|node| node.rebuilding).count();
    (nodes.len() < 2 * rebuilding).then(|| {
        "most members have lost their data, so this does not end by itself: stop them, give them up \
         (quorate ring stage remove NODE --dead, then quorate ring plan), and let them join again \
         with empty directories. Keep the old ones: their quarantines may hold the only copies \
         (quorate salvage NODE)"
            .to_owned()
    })
}

/// Notes about a node that needs attention. `most` is true if most others look down, too.
fn remarks(node: &NodeStatus, most: bool) -> Vec<String> {
    let name = &node.name;
    let mut remarks = Vec::new();
    match node.state {
        NodeState::Suspect => remarks.push(format!("{name} does not answer; it may be down")),
        NodeState::Down if most => {}
        NodeState::Down => remarks.push(format!(
            "{name} is down. If it will not come back: quorate ring stage remove {name} --dead"
        )),
        NodeState::Up | NodeState::Joining | NodeState::Leaving if !node.has_answered() => {
            remarks.push(format!(
                "{name} has not answered; it may be starting or stopping"
            ));
        }
        NodeState::Up | NodeState::Joining | NodeState::Leaving => {}
    }
    if let Some(free) = node.disk_low {
        remarks.push(format!(
            "{name} has only {} of its disk free, and takes no new values: delete data, free \
             space, or add nodes",
            size(free)
        ));
    }
    if node.gaps > 0 {
        remarks.push(format!(
            "{name} has lost records with a damaged block. It rebuilds them by itself, once all their \
             other replicas are up and the ring is stable"
        ));
    }
    if node.rebuilding {
        remarks.push(format!(
            "{name} is rebuilding: its copies do not count for reads"
        ));
    }
    if node.quarantine > 0 {
        let count = node.quarantine;
        remarks.push(format!(
            "{name} has {count} records in quarantine that may have been deleted since: quorate \
             salvage {name}"
        ));
    }
    if let Some(left) = expires_in(node).filter(|left| *left < EXPIRES_SOON) {
        let when = match left.as_secs() / 86_400 {
            _ if left.is_zero() => "has expired".to_owned(),
            days => format!("expires in {days} days"),
        };
        remarks.push(format!(
            "a certificate of {name} {when}: renew it (quorate tls renew), then send the node SIGHUP"
        ));
    }
    if node.draining && node.state.is_alive() {
        remarks.push(format!(
            "{name} is draining: clients use other nodes. To undo this: quorate drain {name} --undo"
        ));
    }
    if node.corrupt > 0 {
        let (count, mended) = (node.corrupt, node.mended);
        remarks.push(format!(
            "{name} has found {count} damaged records and repaired {mended}; its disk may be \
             failing: quorate verify"
        ));
    }
    remarks
}

/// The time until the first certificate of a node expires, if the node has reported it.
fn expires_in(node: &NodeStatus) -> Option<Duration> {
    let end = UNIX_EPOCH + Duration::from_secs(node.certificate_expires);
    let left = end.duration_since(SystemTime::now()).unwrap_or_default();
    (node.certificate_expires != 0).then_some(left)
}

/// Show the ring, one partition, or the nodes of one key.
#[derive(Debug, clap::Args)]
pub(crate) struct RingShow {
    /// Only this partition.
    #[arg(long)]
    partition: Option<u32>,
    /// The partition and nodes of a key.
    #[arg(long, num_args = 2, value_names = ["BUCKET", "KEY"], conflicts_with = "partition")]
    key: Option<Vec<OsString>>,
}

impl RingShow {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let info = tools::ring(client).await?;
        let ring = &info.ring;
        let partition = if let Some([bucket, key]) = self.key.as_deref() {
            let bucket = bucket.to_string_lossy();
            let about = client.admin().bucket(&bucket).await?;
            let token = Token::of(ring.seed(), &bucket, key.as_bytes());
            PartitionView::of_token(ring, token, about.placement())
        } else if let Some(partition) = self.partition {
            if ring.partitions().count() <= partition {
                let message = format!("there are {} partitions", ring.partitions().count());
                return Err(Failure::usage(message));
            }
            PartitionView::new(ring, Partition(partition), quorate_ring::Placement::ALL)
        } else {
            let view = RingView::new(ring, info.state);
            return out.answer(&view, || ring_lines(&view));
        };
        out.answer(&partition, || partition_lines(&partition))
    }
}

fn ring_lines(ring: &RingView<'_>) -> Vec<String> {
    let mut lines = vec![format!("ring {}   {}", ring.epoch, ring.state)];
    let partitions = ring.partitions.iter();
    lines.extend(partitions.map(|p| format!("{:>6}  {}", p.partition, p.replicas.join(" "))));
    lines
}

fn partition_lines(partition: &PartitionView) -> Vec<String> {
    let token = partition.token.as_ref();
    let token = token.map_or_else(String::new, |token| format!("token {token}   "));
    let fallbacks = match partition.fallbacks.join(" ") {
        none if none.is_empty() => "none".to_owned(),
        some => some,
    };
    vec![
        format!("{token}partition {}", partition.partition),
        format!("replicas   {}", partition.replicas.join(" ")),
        format!("fallbacks  {fallbacks}"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_node_is_named_although_gossip_takes_it_for_up() {
        // Only a node that has answered has a version.
        let row = |name: &str, version: Option<&str>| NodeStatus {
            name: name.to_owned(),
            version: version.map(str::to_owned),
            ..NodeStatus::default()
        };
        let status = StatusReply {
            nodes: vec![
                row("n1", Some("0.2.0")),
                row("n2", None),
                row("n3", Some("0.2.0")),
            ],
            ..StatusReply::default()
        };
        let mut lines = status_lines(&status);
        lines.retain(|line| line.starts_with('!'));
        let remark = "! n2 has not answered; it may be starting or stopping";
        assert_eq!(lines, [remark]);
    }
}

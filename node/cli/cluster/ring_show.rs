//! `quorate ring show`: shows each node's share of the ring, or which nodes hold a partition or a key.

use std::{collections::BTreeMap, ffi::OsString, os::unix::ffi::OsStrExt as _};

use quorate_client::{Client, raw};
use quorate_ring::{Member, MemberId, Partition, Ring, ShardCount, Token};
use quorate_view::ring::{PartitionView, RingView};
use quorate_wire::BucketInfo;

use crate::{
    failure::Failure,
    terminal::{
        output::CommandOutput,
        table::{
            Column::{Left, LeftIfUsed, Right},
            format_table,
        },
    },
};

/// Show each node's share of the ring, or the nodes of one partition or key.
#[derive(Debug, clap::Args)]
pub(crate) struct RingShowArgs {
    /// Show only this partition.
    #[arg(long)]
    partition: Option<u32>,
    /// Show the partition and preference list of this key.
    #[arg(long, num_args = 2, value_names = ["BUCKET", "KEY"], conflicts_with = "partition")]
    key: Option<Vec<OsString>>,
    /// Show the shards of the nodes, instead of whole nodes.
    #[arg(long)]
    shards: bool,
}

impl RingShowArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let info = raw::ring(client).await?;
        let nodes = info.ring.by_node();
        let ring = if self.shards { &info.ring } else { &*nodes };
        let partition = if let Some([bucket, key]) = self.key.as_deref() {
            let bucket = bucket.to_string_lossy();
            let about = client.admin().bucket(&bucket).await?;
            let token = Token::for_key(ring.seed(), &bucket, key.as_bytes());
            PartitionView::for_partition_of_token(ring, token, about.placement())
        } else if let Some(partition) = self.partition {
            if partition >= ring.partitions().count() {
                let message = format!(
                    "--partition is out of range: there are {} partitions, numbered from 0",
                    ring.partitions().count()
                );
                return Err(Failure::usage(message));
            }
            PartitionView::new(ring, Partition(partition), quorate_ring::Placement::ALL_REPLICAS)
        } else {
            let view = RingView::new(ring, info.state);
            let buckets = client.admin().buckets().await?;
            return out.print(&view, || ring_lines(ring, info.ring.shards(), &view, &buckets));
        };
        out.print(&partition, || partition_lines(&partition))
    }
}

fn ring_lines(
    ring: &Ring,
    shards: ShardCount,
    view: &RingView<'_>,
    buckets: &[BucketInfo],
) -> Vec<String> {
    let partitions = ring.partitions().count();
    let mut lines = vec![format!("ring {}   {}   {partitions} partitions", view.epoch, view.state)];
    if shards > ShardCount::ONE {
        lines[0] = format!("{}   {shards} shards per node", lines[0]);
    }
    let placements = view.placements.iter();
    lines.extend(placements.map(|(name, counts)| format!("placement {name}   {counts}")));
    lines.extend(member_table(ring, buckets));
    lines.push(
        "for preference lists, add --partition NUMBER, --key BUCKET KEY, or --output json"
            .to_owned(),
    );
    lines
}

/// Returns a table of the members, with their partitions for each replication factor of the `buckets`.
fn member_table(ring: &Ring, buckets: &[BucketInfo]) -> Vec<String> {
    // The partitions of each node, by site and number of replicas.
    let mut owned: BTreeMap<(&str, u8), BTreeMap<MemberId, u32>> = BTreeMap::new();
    for (site, n) in buckets.iter().flat_map(|bucket| ring.replicas_per_site(bucket.placement())) {
        owned.entry((site, n)).or_default();
    }
    for ((site, n), counts) in &mut owned {
        for partition in (0..ring.partitions().count()).map(Partition) {
            for node in ring.preference_list(site, partition, *n) {
                *counts.entry(*node).or_default() += 1;
            }
        }
    }
    let mut members: Vec<&Member> = ring.members().iter().collect();
    members.sort_by_key(|member| (&member.site, member.node_name(), member.shard));
    let rows = members.into_iter().map(|member| {
        let here = owned.iter().filter(|((site, _), _)| *site == member.site);
        let counts = here
            .map(|((_, n), counts)| format!("{} (n={n})", counts.get(&member.id).unwrap_or(&0)));
        [
            member.name.clone(),
            if ring.has_several_sites() { member.site.clone() } else { String::new() },
            member.zone.clone(),
            member.weight.to_string(),
            counts.collect::<Vec<_>>().join(", "),
        ]
    });
    let columns =
        [Left("NODE"), LeftIfUsed("SITE"), Left("ZONE"), Right("WEIGHT"), Left("PARTITIONS")];
    format_table(columns, rows)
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

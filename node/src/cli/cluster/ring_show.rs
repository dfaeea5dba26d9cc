//! `quorate ring show`: shows which nodes hold a partition or a key.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

use quorate_client::{Client, raw};
use quorate_ring::{Partition, Ring, Token};
use quorate_server::view::ring::{PartitionView, RingView};

use crate::cli::{failure::Failure, terminal::output::CommandOutput};

/// Show the ring, one partition, or the nodes of one key.
#[derive(Debug, clap::Args)]
pub(crate) struct RingShowArgs {
    /// Show only this partition.
    #[arg(long)]
    partition: Option<u32>,
    /// Show the partition and preference list of this key.
    #[arg(long, num_args = 2, value_names = ["BUCKET", "KEY"], conflicts_with = "partition")]
    key: Option<Vec<OsString>>,
}

impl RingShowArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let info = raw::ring(client).await?;
        let ring = &info.ring;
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
            return out.print(&view, || ring_lines(ring, &view));
        };
        out.print(&partition, || partition_lines(&partition))
    }
}

fn ring_lines(ring: &Ring, view: &RingView<'_>) -> Vec<String> {
    let mut lines = vec![format!("ring {}   {}", view.epoch, view.state)];
    let placements = view.placements.iter();
    lines.extend(placements.map(|(name, counts)| format!("placement {name}   {counts}")));
    let list = |site: &str, partition| {
        let nodes = ring.preference_list(site, partition, u8::MAX).iter();
        let members = nodes.filter_map(|node| ring.member(*node));
        let names = members.map(|member| member.name.as_str()).collect::<Vec<_>>().join(" ");
        if ring.has_several_sites() { format!("{site}: {names}") } else { names }
    };
    lines.extend((0..ring.partitions().count()).map(|number| {
        let lists: Vec<_> = ring.sites().map(|site| list(site, Partition(number))).collect();
        format!("{number:>6}  {}", lists.join("   "))
    }));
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

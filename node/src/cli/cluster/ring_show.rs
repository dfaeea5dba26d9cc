//! `quorate ring show`: shows which nodes hold a partition or a key.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

use quorate_client::{Client, tools};
use quorate_ring::{Partition, Token};
use quorate_server::view::ring::{PartitionView, RingView};

use crate::cli::{failure::Failure, terminal::output::Out};

/// Show the ring, one partition, or the nodes of one key.
#[derive(Debug, clap::Args)]
pub(crate) struct RingShowArgs {
    /// Show only this partition.
    #[arg(long)]
    partition: Option<u32>,
    /// Show the partition and nodes of this key.
    #[arg(long, num_args = 2, value_names = ["BUCKET", "KEY"], conflicts_with = "partition")]
    key: Option<Vec<OsString>>,
}

impl RingShowArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let info = tools::ring(client).await?;
        let ring = &info.ring;
        let partition = if let Some([bucket, key]) = self.key.as_deref() {
            let bucket = bucket.to_string_lossy();
            let about = client.admin().bucket(&bucket).await?;
            let token = Token::of(ring.seed(), &bucket, key.as_bytes());
            PartitionView::of_token(ring, token, about.placement())
        } else if let Some(partition) = self.partition {
            if partition >= ring.partitions().count() {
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

//! The commands that change one key or item.

use std::{ffi::OsString, time::Duration};

use quorate_client::{Client, Put, Sites};
use quorate_view::{data::WriteView, text_formats::parse_ttl};
use quorate_wire::{ContentType, Name};

use super::{
    key_args::{KeyArgs, Target},
    saved_contexts::parse_context,
    text_output::format_write_reply,
    write_options::{OperationArgs, WriteOptions, save_context},
};
use crate::{
    failure::Failure,
    terminal::{
        input::{ArgumentEncoding, ValueSourceArgs},
        output::CommandOutput,
    },
};

/// When a value expires.
#[derive(Debug, clap::Args)]
struct TtlArgs {
    /// Time to live, for example 1h, or `never`. Defaults to the bucket's ttl.
    #[arg(long, value_parser = parse_ttl, allow_negative_numbers = true)]
    ttl: Option<u64>,
}

impl TtlArgs {
    fn apply_ttl(&self, put: Put) -> Put {
        match self.ttl {
            None => put,
            Some(0) => put.never_expires(),
            Some(ms) => put.ttl(Duration::from_millis(ms)),
        }
    }
}

/// Write a value.
#[derive(Debug, clap::Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The value; `-` reads it from stdin.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    #[command(flatten)]
    source: ValueSourceArgs,
    #[command(flatten)]
    options: WriteOptions,
    #[command(flatten)]
    expiry: TtlArgs,
    /// The media type of the value, for example image/jpeg. HTTP reads return it as Content-Type.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<ContentType>,
}

impl PutArgs {
    /// Whether the value is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let target = &self.target.decode(&self.source.encoding)?;
        let (bucket, key) = (target.bucket, &target.name);
        let put =
            client.bucket(bucket).put(&key.key, self.source.read_value(self.value.as_deref())?);
        let put = self.expiry.apply_ttl(put.content_type(self.content_type.clone()));
        let (put, seen) =
            self.options.apply_to_write(put, |text| parse_context(text, client, target))?;
        self.options.send_and_print(client, target, put, seen, out).await
    }
}

/// Set and remove fields of a JSON object.
#[derive(Debug, clap::Args)]
pub(crate) struct PatchArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// A JSON merge patch (RFC 7396): an object with the fields to set, and null for those to remove.
    /// `-` reads it from stdin.
    value: Option<OsString>,
    #[command(flatten)]
    source: ValueSourceArgs,
    #[command(flatten)]
    options: WriteOptions,
    #[command(flatten)]
    expiry: TtlArgs,
    /// With --context or --if-match, also replace the conflicts that you have read, in the fields
    /// that the patch names.
    #[arg(long)]
    resolve: bool,
}

impl PatchArgs {
    /// Whether the patch is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let target = &self.target.decode(&self.source.encoding)?;
        let (bucket, key) = (target.bucket, &target.name);
        if self.resolve && !self.options.has_context() {
            return Err(Failure::usage(
                "--resolve needs the context of the read that listed the conflicts; nothing was applied. \
                 Add --context last",
            ));
        }
        let mut patch =
            client.bucket(bucket).patch(&key.key, self.source.read_value(self.value.as_deref())?);
        if self.resolve {
            patch = patch.resolve_conflicts();
        }
        let parse = |text: &str| parse_context(text, client, target);
        let (patch, seen) = self.options.apply_to_write(self.expiry.apply_ttl(patch), parse)?;
        self.options.send_and_print(client, target, patch, seen, out).await
    }
}

/// Give a value a new time to live. This never undoes a put or a delete.
#[derive(Debug, clap::Args)]
pub(crate) struct RenewTtlArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: ArgumentEncoding,
    #[command(flatten)]
    options: WriteOptions,
    #[command(flatten)]
    expiry: TtlArgs,
}

impl RenewTtlArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let target = &self.target.decode(&self.encoding)?;
        let (bucket, key) = (target.bucket, &target.name);
        let renew = self.expiry.apply_ttl(client.bucket(bucket).renew(&key.key));
        let (renew, _) =
            (self.options).apply_to_write(renew, |text| parse_context(text, client, target))?;
        let written = self.options.operation.send(target.with_sort_key(renew), "").await?;
        let values = written.siblings.iter().filter(|version| version.value.is_some());
        // Only in a strong bucket does a renewal outdate the saved context.
        if written.version.is_some() {
            save_context(client, target, &written);
        }
        self.options.print(target, &written, values, out)
    }
}

/// Delete a key. Without --context or --blind, read the key first, and delete only the versions read;
/// in a strong or document bucket, delete the current value. To delete a collection, use `items --delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: ArgumentEncoding,
    #[command(flatten)]
    options: WriteOptions,
    /// Delete without reading the key first. Siblings and counter buckets reject this.
    #[arg(long, conflicts_with_all = ["context", "if_match"])]
    blind: bool,
}

impl DeleteArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        self.options.delete(client, &self.target.decode(&self.encoding)?, self.blind, out).await
    }
}

/// Add to a counter, or to a number in a strong bucket. A key that does not exist counts as 0.
#[derive(Debug, clap::Args)]
pub(crate) struct IncrementArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The amount to add; a negative number subtracts.
    #[arg(allow_negative_numbers = true, default_value_t = 1)]
    by: i64,
    #[command(flatten)]
    encoding: ArgumentEncoding,
    /// Write quorum for a counter: the number of distinct nodes that must have the increment on
    /// disk. Defaults to the bucket's w.
    #[arg(long)]
    w: Option<u8>,
    /// Number of sites that must each reach the quorum, or `all`. Defaults to the local site only.
    #[arg(long)]
    sites: Option<Sites>,
    #[command(flatten)]
    operation: OperationArgs,
}

impl IncrementArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let target = &self.target.decode(&self.encoding)?;
        let (bucket, key) = (target.bucket, &target.name);
        let mut write = target.with_sort_key(client.bucket(bucket).increment(&key.key, self.by));
        if let Some(w) = self.w {
            write = write.w(w);
        }
        if let Some(sites) = self.sites {
            write = write.sites(sites);
        }
        let written = self.operation.send(write, "").await?;
        out.print(WriteView::new(bucket, key, &written), || {
            let sum = written.number.iter().map(i64::to_string);
            sum.chain(format_write_reply(target, &written)).collect()
        })
    }
}

/// Append to a value in a strong bucket.
#[derive(Debug, clap::Args)]
pub(crate) struct AppendArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// What to append; `-` reads it from stdin.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    #[command(flatten)]
    source: ValueSourceArgs,
    #[command(flatten)]
    operation: OperationArgs,
}

impl AppendArgs {
    /// Whether the value is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let target = &self.target.decode(&self.source.encoding)?;
        let (bucket, key) = (target.bucket, &target.name);
        let value = self.source.read_value(self.value.as_deref())?;
        let write = target.with_sort_key(client.bucket(bucket).append(&key.key, value));
        let written = self.operation.send(write, "").await?;
        out.print(WriteView::new(bucket, key, &written), || format_write_reply(target, &written))
    }
}

/// Names a member of a set.
#[derive(Debug, clap::Args)]
pub(crate) struct SetMemberArgs {
    /// A sorted bucket.
    bucket: String,
    /// The set's key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The member. It is stored as the sort key of an item with an empty value.
    #[arg(allow_negative_numbers = true)]
    member: OsString,
    #[command(flatten)]
    encoding: ArgumentEncoding,
    #[command(flatten)]
    options: WriteOptions,
}

impl SetMemberArgs {
    fn decode_key_and_member(&self) -> Result<Target<'_>, Failure> {
        let name = Name::new(
            self.encoding.decode_argument(&self.key)?,
            self.encoding.decode_argument(&self.member)?,
        );
        Ok(Target { bucket: &self.bucket, name, has_sort: true })
    }

    pub(super) async fn add_set_member(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let target = &self.decode_key_and_member()?;
        let add = client.bucket(target.bucket).add(&target.name.key, &target.name.sort);
        let (add, seen) =
            self.options.apply_to_write(add, |text| parse_context(text, client, target))?;
        self.options.send_and_print(client, target, add, seen, out).await
    }

    pub(super) async fn remove_set_member(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        self.options.delete(client, &self.decode_key_and_member()?, false, out).await
    }
}

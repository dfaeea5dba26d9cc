//! The commands that change one key or item.

use std::{ffi::OsString, time::Duration};

use quorate_client::{Client, Context, OpId, Put, Sites};
use quorate_server::view::{data::WriteView, text_formats::parse_duration};
use quorate_wire::{ContentType, Name};

use super::{
    key_args::KeyArgs,
    saved_contexts::{self, SavedContext, parse_context},
    text_output::{context_line, format_sibling_values, format_write_reply},
    write_options::{WriteOptions, send_with_op_id},
};
use crate::cli::{
    failure::Failure,
    terminal::{
        input::{ArgumentEncoding, ValueSourceArgs},
        output::{CommandOutput, OutputFormat, print_to_stderr},
    },
};

/// When a value expires.
#[derive(Debug, clap::Args)]
struct TtlArgs {
    /// Time to live, for example 1h; 0s means no expiry. Defaults to the bucket's ttl.
    #[arg(long, value_parser = parse_duration, allow_negative_numbers = true)]
    ttl: Option<Duration>,
}

impl TtlArgs {
    fn apply_ttl(&self, put: Put) -> Put {
        match self.ttl {
            None => put,
            Some(Duration::ZERO) => put.never_expires(),
            Some(ttl) => put.ttl(ttl),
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
        let bucket = self.target.bucket.as_str();
        let key = &self.target.decode_key_and_sort(&self.source.encoding)?;
        let put =
            client.bucket(bucket).put(&key.key, self.source.read_value(self.value.as_deref())?);
        let put = self.expiry.apply_ttl(put.content_type(self.content_type.clone()));
        let (put, seen) =
            self.options.apply_to_write(put, |text| parse_context(text, client, bucket, key))?;
        self.options.send_and_print(client, bucket, key, put, seen, out).await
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
        let bucket = self.target.bucket.as_str();
        let key = &self.target.decode_key_and_sort(&self.source.encoding)?;
        let patch =
            client.bucket(bucket).patch(&key.key, self.source.read_value(self.value.as_deref())?);
        let parse = |text: &str| parse_context(text, client, bucket, key);
        let (patch, seen) = self.options.apply_to_write(self.expiry.apply_ttl(patch), parse)?;
        self.options.send_and_print(client, bucket, key, patch, seen, out).await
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
        let bucket = self.target.bucket.as_str();
        let key = &self.target.decode_key_and_sort(&self.encoding)?;
        let renew = self.expiry.apply_ttl(client.bucket(bucket).renew(&key.key));
        let (renew, _) = (self.options)
            .apply_to_write(renew, |text| parse_context(text, client, bucket, key))?;
        let written = send_with_op_id(renew.sort(&key.sort), self.options.op_id, "").await?;
        // In a siblings bucket the response includes the value. We print it, so its context is safe to save.
        let seen = if written.unread_context.is_some() {
            SavedContext::UnseenSiblings
        } else {
            SavedContext::Complete(Context::from_bytes(written.context.clone()))
        };
        saved_contexts::save_context(client, bucket, key, &seen);
        out.print(WriteView::new(bucket, key, &written), || {
            let mut lines = format_write_reply(bucket, key, &written);
            let values = written.siblings.iter().filter(|version| version.value.is_some());
            lines.splice(1..1, format_sibling_values(values));
            lines.extend(self.options.show_context.then(|| context_line(&written.context)));
            lines
        })
    }
}

/// Delete a key. Without --context or --blind, read the key first, and delete only the versions read;
/// in a strong bucket, delete the current value.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: ArgumentEncoding,
    #[command(flatten)]
    options: WriteOptions,
    /// Write a tombstone without reading the key first. In siblings and counter buckets, this does
    /// not remove existing values.
    #[arg(long, conflicts_with_all = ["context", "if_match"])]
    blind: bool,
}

impl DeleteArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let key = self.target.decode_key_and_sort(&self.encoding)?;
        self.options.delete(client, &self.target.bucket, &key, self.blind, out).await?;
        // The user may have meant the whole collection. Unsorted buckets reject this query, so get no note.
        let mut items = client.bucket(&self.target.bucket).items(&key.key).limit(1);
        if key.sort.is_empty()
            && out.format() == OutputFormat::Table
            && items.next().await.is_some_and(|item| item.is_ok())
        {
            print_to_stderr(
                "the key still has items with sort keys; use `items --delete` to delete them",
            );
        }
        Ok(())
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
    /// Operation id (idempotency key), 32 hex digits. A write that is retried with the same id is
    /// applied only once.
    #[arg(long)]
    op_id: Option<OpId>,
    /// Mark this as the retry of an attempt with the same --op-id whose outcome was unknown.
    /// Counter buckets need this flag to detect duplicates.
    #[arg(long, requires = "op_id")]
    retry: bool,
}

impl IncrementArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let bucket = &self.target.bucket;
        let key = &self.target.decode_key_and_sort(&self.encoding)?;
        let mut write = client.bucket(bucket).increment(&key.key, self.by).sort(&key.sort);
        if let Some(w) = self.w {
            write = write.w(w);
        }
        if let Some(sites) = self.sites {
            write = write.sites(sites);
        }
        if let Some(id) = self.op_id.filter(|_| self.retry) {
            write = write.retry_of(id);
        }
        let written = send_with_op_id(write, self.op_id, " --retry").await?;
        out.print(WriteView::new(bucket, key, &written), || {
            let sum = written.number.iter().map(i64::to_string);
            sum.chain(format_write_reply(bucket, key, &written)).collect()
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
    /// Operation id (idempotency key), 32 hex digits. A write that is retried with the same id is
    /// applied only once.
    #[arg(long)]
    op_id: Option<OpId>,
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
        let bucket = &self.target.bucket;
        let key = &self.target.decode_key_and_sort(&self.source.encoding)?;
        let value = self.source.read_value(self.value.as_deref())?;
        let write = client.bucket(bucket).append(&key.key, value).sort(&key.sort);
        let written = send_with_op_id(write, self.op_id, "").await?;
        out.print(WriteView::new(bucket, key, &written), || {
            format_write_reply(bucket, key, &written)
        })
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
    fn decode_key_and_member(&self) -> Result<Name, Failure> {
        Ok(Name::new(
            self.encoding.decode_argument(&self.key)?,
            self.encoding.decode_argument(&self.member)?,
        ))
    }

    pub(super) async fn add_set_member(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let bucket = self.bucket.as_str();
        let key = &self.decode_key_and_member()?;
        let add = client.bucket(bucket).add(&key.key, &key.sort);
        let (add, seen) =
            self.options.apply_to_write(add, |text| parse_context(text, client, bucket, key))?;
        self.options.send_and_print(client, bucket, key, add, seen, out).await
    }

    pub(super) async fn remove_set_member(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        self.options.delete(client, &self.bucket, &self.decode_key_and_member()?, false, out).await
    }
}

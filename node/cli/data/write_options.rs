//! The options that all write commands share, and the code that sends a write and prints its result.

use quorate_client::{Client, Context, Error, OpId, Retry, Sites, Write, raw};
use quorate_view::{data::WriteView, quoting::format_key_and_sort};
use quorate_wire::{ErrorCode, Mode, OpIdParts, Version, WriteReply};
use serde_json::json;

use super::{
    key_args::Target,
    saved_contexts::{self, SavedContext, parse_context},
    text_output::{
        context_line, format_sibling_values, format_write_reply, merged_document_of_reply,
    },
};
use crate::{failure::Failure, terminal::output::CommandOutput};

/// The options of all writes.
#[derive(Debug, clap::Args)]
pub(crate) struct WriteOptions {
    /// The causal context from an earlier response. The write replaces only what you have read or
    /// written. Use `last` for the context of your last read or write of this key.
    #[arg(long)]
    context: Option<String>,
    /// Write quorum: the number of distinct nodes that must have the write on disk. Defaults to the
    /// bucket's w.
    #[arg(long)]
    w: Option<u8>,
    /// How many of the --w nodes must be primary replicas rather than fallback nodes.
    #[arg(long)]
    pw: Option<u8>,
    /// Number of sites that must each reach the quorum, or `all`. Defaults to the local site only.
    #[arg(long)]
    sites: Option<Sites>,
    /// Whether to use a sloppy quorum, in which fallback nodes stand in for unavailable primary
    /// replicas.
    #[arg(long)]
    sloppy: Option<bool>,
    #[command(flatten)]
    pub(super) operation: OperationArgs,
    /// Write only if the key's current versions are exactly those in this context. Except in strong
    /// buckets, two writers can both pass a condition during a failure.
    #[arg(long, conflicts_with_all = ["context", "if_absent", "if_version"])]
    if_match: Option<String>,
    /// Write only if the key has no value.
    #[arg(long, conflicts_with_all = ["context", "if_version"])]
    if_absent: bool,
    /// Write only if the key has a value.
    #[arg(long, conflicts_with_all = ["if_match", "if_absent", "if_version"])]
    if_exists: bool,
    /// Write only if the key has this version; 0 means that the key does not exist. Only in strong buckets.
    #[arg(long, value_name = "VERSION", conflicts_with = "context")]
    if_version: Option<u64>,
    /// Also print the causal context, for use with --context or --if-match. JSON output always
    /// includes it.
    #[arg(long)]
    pub(super) show_context: bool,
}

impl WriteOptions {
    /// Applies these command-line options to a put or a delete, and returns it together with the
    /// causal context from `--context`. The callback `context` parses a context's text.
    pub(super) fn apply_to_write<Kind>(
        &self,
        mut write: Write<Kind>,
        context: impl Fn(&str) -> Result<Option<Context>, Failure>,
    ) -> Result<(Write<Kind>, Option<Context>), Failure> {
        let seen = self.context.as_deref().map(&context).transpose()?.flatten();
        if self.context.is_some() {
            write = write.context(&seen);
        }
        if let Some(text) = &self.if_match {
            write = write.if_match(&context(text)?);
        }
        if self.if_absent {
            write = write.if_absent();
        }
        if self.if_exists {
            write = write.if_exists();
        }
        if let Some(version) = self.if_version {
            write = write.if_version(version);
        }
        if let Some(w) = self.w {
            write = write.w(w);
        }
        if let Some(sites) = self.sites {
            write = write.sites(sites);
        }
        if let Some(pw) = self.pw {
            write = write.pw(pw);
        }
        if let Some(sloppy) = self.sloppy {
            write = write.sloppy(sloppy);
        }
        Ok((write, seen))
    }

    /// True if the options say which values the write replaces, or expects.
    pub(super) const fn has_context(&self) -> bool {
        self.context.is_some() || self.if_match.is_some()
    }

    /// Sends a put or a delete, saves its context, and prints the response.
    pub(super) async fn send_and_print<Kind>(
        &self,
        client: &Client,
        target: &Target<'_>,
        write: Write<Kind>,
        seen: Option<Context>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let context = seen.map(|seen| format!(" --context {}", seen.to_text()));
        let write = target.with_sort_key(write);
        let written = self.operation.send(write, &context.unwrap_or_default()).await?;
        save_context(client, target, &written);
        self.print(target, &written, merged_document_of_reply(&written), out)
    }

    /// Prints a response, with the values in `shown`.
    pub(super) fn print<'a>(
        &self,
        target: &Target<'_>,
        written: &WriteReply,
        shown: impl IntoIterator<Item = &'a Version>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let context = written.context_for_next_write();
        out.print(WriteView::new(target.bucket, &target.name, written), || {
            let mut lines = format_write_reply(target, written);
            lines.splice(1..1, format_sibling_values(shown.into_iter()));
            lines.extend(context.filter(|_| self.show_context).map(context_line));
            lines
        })
    }

    /// Deletes a key or item. Unless it is `blind` or has a context, the delete reads first.
    pub(super) async fn delete(
        &self,
        client: &Client,
        target: &Target<'_>,
        blind: bool,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let needs_context =
            !(blind || self.has_context() || self.if_absent || self.if_version.is_some());
        let info =
            if needs_context { Some(client.admin().bucket(target.bucket).await?) } else { None };
        let planned = info.as_ref().map(|info| raw::with_bucket_guard(client, info));
        let client = planned.as_ref().unwrap_or(client);
        // Read the key here instead of in the client library, so that an error can show the context.
        let delete =
            raw::without_implicit_context(client.bucket(target.bucket).delete(&target.name.key));
        let (mut delete, mut seen) = self.apply_to_write(delete, |text| {
            let context = parse_context(text, client, target)?;
            // Fail if `--context last` finds no context. The delete would otherwise read the key
            // itself, and remove versions that the user has never seen.
            context.map(Some).ok_or_else(|| {
                let key = format_key_and_sort(&target.name);
                let message = format!(
                    "your last request for key {key} found no value, so there is nothing to \
                     delete; read the key again first"
                );
                Failure::new(ErrorCode::NotFound, message)
            })
        })?;
        // The coordinator reads a document itself, so that a concurrent edit cannot leave a fragment.
        if blind || info.is_some_and(|info| matches!(info.mode, Mode::Strong | Mode::Document)) {
            delete = delete.blind();
        } else if needs_context {
            if self.operation.op_id.is_some() {
                let message = "a delete with --op-id needs a context, because a retry could \
                    otherwise delete a newer value; this attempt was not applied. Add the \
                    --context of the first attempt";
                return Err(Failure::new(ErrorCode::InvalidArgument, message));
            }
            let mut get = target.get(client);
            if let Some(sites) = self.sites {
                get = get.sites(sites);
            }
            let read = get.await.map_err(raw::with_delete_advice)?;
            // With the empty context, --if-exists fails even if a value has been written since the read.
            seen = read.context.filter(|_| !(self.if_exists && read.siblings.is_empty()));
            if seen.is_some() || self.if_exists {
                delete = delete.context(&seen);
            }
        }
        self.send_and_print(client, target, delete, seen, out).await
    }
}

/// The options that make a write safe to retry.
#[derive(Debug, clap::Args)]
pub(super) struct OperationArgs {
    /// Operation id (idempotency key), 32 hex digits. A write that is retried with the same id is
    /// applied only once.
    #[arg(long)]
    op_id: Option<OpId>,
    /// Mark this as the retry of an attempt with the same --op-id whose outcome was unknown. It
    /// then fails rather than be applied a second time.
    #[arg(long, requires = "op_id")]
    retry: bool,
}

impl OperationArgs {
    /// Sends a write. `retry_flags` are the other options that the error message suggests for a retry.
    pub(super) async fn send<Kind>(
        &self,
        mut write: Write<Kind>,
        retry_flags: &str,
    ) -> Result<WriteReply, Failure> {
        if let Some(id) = self.op_id {
            // An id in the library's format comes from the error message of an earlier attempt.
            let parts = OpIdParts::from_op_id(u128::from_be_bytes(*id.as_bytes()));
            let is_retry = self.retry || matches!(parts, OpIdParts::Sequenced { .. });
            write = if is_retry { write.retry_of(id) } else { write.op_id(id) };
        }
        raw::write(write).await.map_err(|error| failure_with_retry_advice(error, retry_flags))
    }
}

/// Converts the error of a write. If the write may have been applied, the message shows how to repeat
/// it as the same operation. The message spells out the context, because `--context last` may mean
/// another context by then.
fn failure_with_retry_advice(error: Error, retry_flags: &str) -> Failure {
    let retry = error.retry();
    let mut failure = Failure::from(error);
    if let Retry::SameOperation(id) = retry {
        failure.details["op_id"] = json!(id.to_string());
        let message = &mut failure.message;
        *message = format!(
            "{message}. To be sure, retry with --op-id {id}{retry_flags} --retry so that the write \
             is applied only once"
        );
    }
    failure
}

/// Saves the context of a write's response for `--context last`.
pub(super) fn save_context(client: &Client, target: &Target<'_>, written: &WriteReply) {
    let context = written.context_for_next_write().cloned().map(Context::from_bytes);
    let saved = context.map_or(SavedContext::UnseenSiblings, SavedContext::Complete);
    saved_contexts::save_context(client, target, &saved);
}

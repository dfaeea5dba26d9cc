//! The options that all write commands share, and the code that sends a write and prints its result.

use quorate_client::{Client, Context, Error, OpId, Retry, Sites, Write, raw};
use quorate_server::view::data::WriteView;
use quorate_wire::{ErrorCode, Mode, Name, OpIdParts, Version, WriteReply};
use serde_json::json;

use super::{
    saved_contexts::{self, SavedContext, parse_context},
    text_output::{
        context_line, format_sibling_values, format_write_reply, merged_document_of_reply,
    },
};
use crate::cli::{
    failure::Failure,
    terminal::{output::CommandOutput, quoting::format_key_and_sort},
};

/// The options of all writes.
#[derive(Debug, clap::Args)]
pub(crate) struct WriteOptions {
    /// The causal context from an earlier response. The write replaces exactly the versions in that
    /// response. Use `last` for the context of your last read or write of this key.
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
    /// Operation id (idempotency key), 32 hex digits. A write that is retried with the same id is
    /// applied only once.
    #[arg(long)]
    pub(super) op_id: Option<OpId>,
    /// Write only if the key's current versions are exactly those in this context. Except in strong
    /// buckets, concurrent writers can both pass the check.
    #[arg(long, conflicts_with_all = ["context", "if_absent", "if_version"])]
    if_match: Option<String>,
    /// Write only if the key has no value. Except in strong buckets, concurrent writers can both
    /// pass the check.
    #[arg(long, conflicts_with_all = ["context", "if_version"])]
    if_absent: bool,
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

    /// Sends a put or a delete, saves its context, and prints the response.
    pub(super) async fn send_and_print<Kind>(
        &self,
        client: &Client,
        bucket: &str,
        key: &Name,
        mut write: Write<Kind>,
        seen: Option<Context>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        // An id in the library's format comes from the error message of an earlier attempt.
        if let Some(id) = self.op_id
            && let OpIdParts::Sequenced { .. } =
                OpIdParts::from_op_id(u128::from_be_bytes(*id.as_bytes()))
        {
            write = write.retry_of(id);
        }
        let context = seen.map(|seen| format!(" --context {}", seen.to_text()));
        let written =
            send_with_op_id(write.sort(&key.sort), self.op_id, &context.unwrap_or_default())
                .await?;
        saved_contexts::save_context(client, bucket, key, &context_to_save(&written));
        out.print(WriteView::new(bucket, key, &written), || {
            let mut lines = format_write_reply(bucket, key, &written);
            lines.extend(format_sibling_values(merged_document_of_reply(&written).into_iter()));
            lines.extend(self.show_context.then(|| context_line(&written.context)));
            lines
        })
    }

    /// Deletes a key or item. Unless it is `blind` or has a context, the delete reads first.
    pub(super) async fn delete(
        &self,
        client: &Client,
        bucket: &str,
        key: &Name,
        blind: bool,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let info = if blind { Some(client.admin().bucket(bucket).await?) } else { None };
        let planned = info.as_ref().map(|info| raw::with_bucket_guard(client, info));
        let client = planned.as_ref().unwrap_or(client);
        // Read the key here instead of in the client library, so that an error can show the context.
        let delete = raw::without_implicit_context(client.bucket(bucket).delete(&key.key));
        let (mut delete, mut seen) = self.apply_to_write(delete, |text| {
            let context = parse_context(text, client, bucket, key)?;
            // Fail if `--context last` finds no context. The delete would otherwise read the key
            // itself, and remove versions that the user has never seen.
            context.map(Some).ok_or_else(|| {
                let key = format_key_and_sort(key);
                let message = format!(
                    "your last request for key {key} found no value, so there is nothing to \
                     delete; read the key again first"
                );
                Failure::new(ErrorCode::NotFound, message)
            })
        })?;
        let has_context =
            self.context.is_some() || self.if_match.is_some() || self.if_version.is_some();
        // The `blind` flag makes the node read the document itself. Some other bucket modes reject the flag.
        if info.is_some_and(|info| info.mode == Mode::Document) {
            delete = delete.blind();
        }
        if !has_context && !blind {
            let mut get = client.bucket(bucket).get(&key.key).sort(&key.sort);
            if let Some(sites) = self.sites {
                get = get.sites(sites);
            }
            let read = get.await.map_err(raw::with_delete_advice)?;
            let is_strong = read.version.is_some();
            if !is_strong && self.op_id.is_some() {
                let message = "a delete with --op-id needs a context, because a retry could \
                    otherwise delete a newer value; this attempt was not applied. Add the \
                    --context of the first attempt";
                return Err(Failure::new(ErrorCode::InvalidArgument, message));
            }
            if let Some(context) = read.context.filter(|_| !is_strong) {
                delete = delete.context(&context);
                seen = Some(context);
            }
        }
        self.send_and_print(client, bucket, key, delete, seen, out).await
    }
}

/// Sends a write, with the user's `--op-id` if given. `retry_flags` are the other options that the error
/// message suggests for a retry.
pub(super) async fn send_with_op_id<Kind>(
    mut write: Write<Kind>,
    op_id: Option<OpId>,
    retry_flags: &str,
) -> Result<WriteReply, Failure> {
    if let Some(id) = op_id {
        write = write.op_id(id);
    }
    raw::write(write).await.map_err(|error| failure_with_retry_advice(error, retry_flags))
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
            "{message}. To be sure, retry with --op-id {id}{retry_flags} so that the write is \
             applied only once"
        );
    }
    failure
}

/// Returns the state to save for `--context last` after a write. If the response lists other writers'
/// siblings, its context must not be reused, because it covers values that the user has not seen.
fn context_to_save(written: &WriteReply) -> SavedContext {
    let ours = |version: &Version| version.op_id == written.op_id;
    let is_shown = written.siblings.iter().all(ours) || merged_document_of_reply(written).is_some();
    if is_shown && written.unread_context.is_none() {
        SavedContext::Complete(Context::from_bytes(written.context.clone()))
    } else {
        SavedContext::UnseenSiblings
    }
}

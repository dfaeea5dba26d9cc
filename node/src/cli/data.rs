//! The commands that read and write keys and items.

mod explain;
mod last_context;
mod lines;
pub(super) mod lock;
mod query;
mod target;

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, time::Duration};

use quorate_client::{Client, Context, Error, OpId, Put, Retry, Sites, Write, tools};
use quorate_server::view::{
    data::{NameView, ReadView, WriteView},
    text::parse_duration,
};
use quorate_wire::{ContentType, ErrorCode, GetReply, Mode, Name, Version, WriteReply};
use serde_json::json;

use self::{
    explain::ExplainArgs,
    last_context::LastAnswer,
    lines::{context_line, got_lines, merged_document, value_lines, written_lines},
    lock::LockArgs,
    query::{FindArgs, ItemsArgs},
    target::KeyArgs,
};
use crate::cli::{
    bulk::record::still_exists,
    examples::examples,
    failure::Failure,
    terminal::{
        input::{Encoding, ValueInput},
        output::{Out, OutputFormat, note},
        quoting::show_name,
    },
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DataCommand {
    /// Write a value.
    #[command(alias = "set")]
    #[command(after_help = examples(&[
        "put default cart milk",
        "put default cart milk,eggs --context last",
        "put default photo --file photo.jpg --content-type image/jpeg --w 3",
        "put orders anna --sort 2026-12-27 books",
    ]))]
    Put(PutArgs),
    /// Read a key.
    #[command(after_help = examples(&[
        "get default cart",
        "get default cart --value",
        "get default cart --wait 60s --unless last",
        "get default cart --r 3 --show-context",
    ]))]
    Get(GetArgs),
    /// Set and remove fields of a JSON object, in a document or strong bucket.
    #[command(after_help = examples(&[
        r#"patch profiles anna '{"city":"Oslo","phone":null}'"#,
        "patch profiles anna --file changes.json",
    ]))]
    Patch(PatchArgs),
    /// Delete a key.
    #[command(aliases = ["del", "rm"])]
    #[command(after_help = examples(&["delete default cart", "delete locks nightly --blind"]))]
    Delete(DeleteArgs),
    /// Give a value a new time to live.
    #[command(after_help = examples(&["renew default cart --ttl 30m"]))]
    Renew(RenewArgs),
    /// Add to a counter, or to a number in a strong bucket.
    #[command(alias = "incr")]
    #[command(after_help = examples(&["increment counters visits", "increment counters stock -5"]))]
    Increment(IncrementArgs),
    /// Append to a value in a strong bucket.
    #[command(after_help = examples(&["append counters log more"]))]
    Append(AppendArgs),
    /// Add a member to a set, in a sorted bucket.
    #[command(after_help = examples(&["add tags post1 rust"]))]
    Add(MemberArgs),
    /// Remove a member from a set.
    #[command(after_help = examples(&["remove tags post1 rust"]))]
    Remove(MemberArgs),
    /// List, count or delete the items of a key, in the order of their sort keys.
    #[command(after_help = examples(&[
        "items orders anna --reverse --limit 20",
        "items orders anna --prefix 2026-12 --count",
        "items orders anna --to 2025 --delete",
    ]))]
    Items(ItemsArgs),
    /// Find keys by a field of their JSON values, with an index.
    #[command(after_help = examples(&[
        "find users by-city Oslo",
        "find users by-city --prefix O --limit 10",
        "find users by-city --skipped",
    ]))]
    Find(FindArgs),
    /// Run a command while holding a lock in a strong bucket.
    #[command(after_help = examples(&["lock locks nightly -- ./report.sh"]))]
    Lock(LockArgs),
    /// List the keys of a bucket.
    #[command(alias = "ls")]
    #[command(after_help = examples(&["keys default", "keys default --prefix user: --limit 10"]))]
    Keys(KeysArgs),
    /// Show where a key lives and what each replica holds.
    #[command(after_help = examples(&["explain default cart"]))]
    Explain(ExplainArgs),
}

impl DataCommand {
    /// Runs the command, and returns its exit code.
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<u8, Failure> {
        match self {
            Self::Put(put) => put.run(client, out).await.map(|()| 0),
            Self::Patch(patch) => patch.run(client, out).await.map(|()| 0),
            Self::Get(get) => get.run(client, out).await,
            Self::Delete(delete) => delete.run(client, out).await.map(|()| 0),
            Self::Renew(renew) => renew.run(client, out).await.map(|()| 0),
            Self::Increment(increment) => increment.run(client, out).await.map(|()| 0),
            Self::Append(append) => append.run(client, out).await.map(|()| 0),
            Self::Add(member) => member.add(client, out).await.map(|()| 0),
            Self::Remove(member) => member.remove(client, out).await.map(|()| 0),
            Self::Items(items) => items.run(client, out).await.map(|()| 0),
            Self::Find(find) => find.run(client, out).await.map(|()| 0),
            Self::Lock(lock) => lock.run(client).await,
            Self::Keys(keys) => keys.run(client, out).await.map(|()| 0),
            Self::Explain(explain) => explain.run(client, out).await.map(|()| 0),
        }
    }
}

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
    op_id: Option<OpId>,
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
    show_context: bool,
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
    source: ValueInput,
    #[command(flatten)]
    options: WriteOptions,
    #[command(flatten)]
    expiry: Expiry,
    /// The media type of the value, for example image/jpeg. HTTP reads return it as Content-Type.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<ContentType>,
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
    source: ValueInput,
    #[command(flatten)]
    options: WriteOptions,
    #[command(flatten)]
    expiry: Expiry,
}

/// Give a value a new time to live. This never undoes a put or a delete.
#[derive(Debug, clap::Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: Encoding,
    #[command(flatten)]
    options: WriteOptions,
    #[command(flatten)]
    expiry: Expiry,
}

/// When a value expires.
#[derive(Debug, clap::Args)]
struct Expiry {
    /// Time to live, for example 1h; 0s means no expiry. Defaults to the bucket's ttl.
    #[arg(long, value_parser = parse_duration, allow_negative_numbers = true)]
    ttl: Option<Duration>,
}

impl Expiry {
    fn apply(&self, put: Put) -> Put {
        match self.ttl {
            None => put,
            Some(ttl) => put.ttl(ttl),
        }
    }
}

/// Read a key.
#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: Encoding,
    /// Read quorum: the number of replicas that must respond. Defaults to the bucket's r.
    #[arg(long)]
    r: Option<u8>,
    /// How many of the --r responses must come from primary replicas rather than fallback nodes.
    #[arg(long)]
    pr: Option<u8>,
    /// Number of sites that must each reach the quorum, or `all`. Defaults to the local site only.
    #[arg(long)]
    sites: Option<Sites>,
    /// Wait up to this long for the key to have a value or, with --unless, to change. Exits with
    /// code 4 on timeout.
    #[arg(long, value_parser = parse_duration)]
    wait: Option<Duration>,
    /// With --wait, wait until the key differs from this context of an earlier response; `last` is
    /// also accepted.
    #[arg(long, value_name = "CONTEXT", requires = "wait")]
    unless: Option<String>,
    /// Print only the bytes of the value.
    #[arg(long)]
    value: bool,
    /// Also print the causal context, for use with --context or --if-match. JSON output always
    /// includes it.
    #[arg(long, conflicts_with = "value")]
    show_context: bool,
}

/// Delete a key. Without --context or --blind, read the key first, and delete only the versions read;
/// in a strong bucket, delete the current value.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: Encoding,
    #[command(flatten)]
    options: WriteOptions,
    /// Write a tombstone without reading the key first. In siblings and counter buckets, this does
    /// not remove existing values.
    #[arg(long, conflicts_with_all = ["context", "if_match"])]
    blind: bool,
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
    encoding: Encoding,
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

/// Append to a value in a strong bucket.
#[derive(Debug, clap::Args)]
pub(crate) struct AppendArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// What to append; `-` reads it from stdin.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    #[command(flatten)]
    source: ValueInput,
    /// Operation id (idempotency key), 32 hex digits. A write that is retried with the same id is
    /// applied only once.
    #[arg(long)]
    op_id: Option<OpId>,
}

/// List the keys of a bucket.
#[derive(Debug, clap::Args)]
pub(crate) struct KeysArgs {
    /// The bucket.
    bucket: String,
    /// List only keys that begin with this prefix.
    #[arg(long, default_value = "")]
    prefix: OsString,
    /// Maximum number of keys.
    #[arg(long)]
    limit: Option<u64>,
}

/// Names a member of a set.
#[derive(Debug, clap::Args)]
pub(crate) struct MemberArgs {
    /// A sorted bucket.
    bucket: String,
    /// The set's key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The member. It is stored as the sort key of an item with an empty value.
    #[arg(allow_negative_numbers = true)]
    member: OsString,
    #[command(flatten)]
    encoding: Encoding,
    #[command(flatten)]
    options: WriteOptions,
}

/// Parses the argument of `--context`. Returns `None` for `last` if the last answer about the key
/// had no context.
fn context(
    text: &str,
    client: &Client,
    bucket: &str,
    key: &Name,
) -> Result<Option<Context>, Failure> {
    if text == "last" {
        return last_context::last(client, bucket, key);
    }
    let context = Context::from_text(text);
    context
        .map(Some)
        .map_err(|error| Failure::new(ErrorCode::BadContext, error.to_string()))
}

impl WriteOptions {
    /// Applies these command-line options to a put or a delete, and returns it together with the
    /// causal context from `--context`. The callback `context` parses a context's text.
    fn apply<Kind>(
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
}

/// Sends a write, with the operation id that the user has named, if any. `again` are the options that a
/// repeat needs besides that id.
async fn send<Kind>(
    mut write: Write<Kind>,
    op_id: Option<OpId>,
    again: &str,
) -> Result<WriteReply, Failure> {
    if let Some(id) = op_id {
        write = write.op_id(id);
    }
    tools::write(write)
        .await
        .map_err(|error| write_failure(error, again))
}

/// Converts the error of a write. If the write may have been applied, the message shows how to repeat
/// it as the same operation. The message spells out the context, because `--context last` may mean
/// another context by then.
fn write_failure(error: Error, again: &str) -> Failure {
    let retry = error.retry();
    let mut failure = Failure::from(error);
    if let Retry::SameOperation(id) = retry {
        failure.details["op_id"] = json!(id.to_string());
        let message = &mut failure.message;
        *message = format!(
            "{message}. To be sure, retry with --op-id {id}{again} so that the write is \
             applied only once"
        );
    }
    failure
}

/// Returns what to remember for `--context last` after a write. If the answer lists siblings of
/// other writers, its context must not be reused: it covers values that the user has not seen.
fn seen_by_writer(written: &WriteReply) -> LastAnswer {
    let ours = |version: &Version| version.op_id == written.op_id;
    let is_shown = written.siblings.iter().all(ours) || merged_document(written).is_some();
    if is_shown && written.unread_context.is_none() {
        LastAnswer::All(Context::from_bytes(written.context.clone()))
    } else {
        LastAnswer::Part
    }
}

impl WriteOptions {
    /// Sends a put or a delete, remembers its context, and prints the answer.
    async fn send<Kind>(
        &self,
        client: &Client,
        bucket: &str,
        key: &Name,
        write: Write<Kind>,
        seen: Option<Context>,
        out: &mut Out,
    ) -> Result<(), Failure> {
        let context = seen.map(|seen| format!(" --context {}", seen.to_text()));
        let written = send(
            write.sort(&key.sort),
            self.op_id,
            &context.unwrap_or_default(),
        )
        .await?;
        last_context::remember(client, bucket, key, &seen_by_writer(&written));
        out.answer(WriteView::new(bucket, key, &written), || {
            let mut lines = written_lines(bucket, key, &written);
            lines.extend(value_lines(merged_document(&written).into_iter()));
            lines.extend(self.show_context.then(|| context_line(&written.context)));
            lines
        })
    }

    /// Deletes a key or item. Unless it is `blind` or has a context, the delete reads first.
    async fn delete(
        &self,
        client: &Client,
        bucket: &str,
        key: &Name,
        blind: bool,
        out: &mut Out,
    ) -> Result<(), Failure> {
        let info = if blind {
            Some(client.admin().bucket(bucket).await?)
        } else {
            None
        };
        let planned = info.as_ref().map(|info| tools::planned_for(client, info));
        let client = planned.as_ref().unwrap_or(client);
        // This command reads the key itself, so that an error can name the context.
        let delete = client.delete(bucket, &key.key).context(None::<&Context>);
        let (mut delete, mut seen) = self.apply(delete, |text| {
            let context = context(text, client, bucket, key)?;
            // Fail if `--context last` finds no context. The delete would otherwise read the key
            // itself, and remove versions that the user has never seen.
            context.map(Some).ok_or_else(|| {
                let key = show_name(key);
                let message = format!(
                    "your last request for key {key} found no value, so there is nothing to \
                     delete; read the key again first"
                );
                Failure::new(ErrorCode::NotFound, message)
            })
        })?;
        let told = self.context.is_some() || self.if_match.is_some() || self.if_version.is_some();
        // Only with this mark does the node read a document. Some other modes refuse the mark.
        if info.is_some_and(|info| info.mode == Mode::Document) {
            delete = delete.blind();
        }
        if !told && !blind {
            let mut get = client.get(bucket, &key.key).sort(&key.sort);
            if let Some(sites) = self.sites {
                get = get.sites(sites);
            }
            let read = get.send().await.map_err(tools::before_delete)?;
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
        self.send(client, bucket, key, delete, seen, out).await
    }
}

impl PutArgs {
    /// Whether the value is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = self.target.bucket.as_str();
        let key = &self.target.name(&self.source.encoding)?;
        let put = client.put(bucket, &key.key, self.source.value(self.value.as_deref())?);
        let put = self
            .expiry
            .apply(put.content_type(self.content_type.clone()));
        let (put, seen) = self
            .options
            .apply(put, |text| context(text, client, bucket, key))?;
        self.options.send(client, bucket, key, put, seen, out).await
    }
}

impl PatchArgs {
    /// Whether the patch is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = self.target.bucket.as_str();
        let key = &self.target.name(&self.source.encoding)?;
        let patch = client.patch(bucket, &key.key, self.source.value(self.value.as_deref())?);
        let parse = |text: &str| context(text, client, bucket, key);
        let (patch, seen) = self.options.apply(self.expiry.apply(patch), parse)?;
        self.options
            .send(client, bucket, key, patch, seen, out)
            .await
    }
}

impl RenewArgs {
    async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = self.target.bucket.as_str();
        let key = &self.target.name(&self.encoding)?;
        let renew = self.expiry.apply(client.bucket(bucket).renew(&key.key));
        let (renew, _) = (self.options).apply(renew, |text| context(text, client, bucket, key))?;
        let written = send(renew.sort(&key.sort), self.options.op_id, "").await?;
        // With siblings, the answer has the value. It is shown, so `--context last` may replace it.
        let seen = if written.unread_context.is_some() {
            LastAnswer::Part
        } else {
            LastAnswer::All(Context::from_bytes(written.context.clone()))
        };
        last_context::remember(client, bucket, key, &seen);
        out.answer(WriteView::new(bucket, key, &written), || {
            let mut lines = written_lines(bucket, key, &written);
            let values = written
                .siblings
                .iter()
                .filter(|version| version.value.is_some());
            lines.splice(1..1, value_lines(values));
            lines.extend(
                self.options
                    .show_context
                    .then(|| context_line(&written.context)),
            );
            lines
        })
    }
}

impl DeleteArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let key = self.target.name(&self.encoding)?;
        self.options
            .delete(client, &self.target.bucket, &key, self.blind, out)
            .await?;
        // Who deletes the key of a collection often means all its items. Other buckets refuse this query.
        let mut items = client.items(&self.target.bucket, &key.key).limit(1);
        if key.sort.is_empty()
            && out.format() == OutputFormat::Table
            && items.next().await.is_some_and(|item| item.is_ok())
        {
            note("the key still has items with sort keys; use `items --delete` to delete them");
        }
        Ok(())
    }
}

impl MemberArgs {
    fn name(&self) -> Result<Name, Failure> {
        Ok(Name::new(
            self.encoding.bytes(&self.key)?,
            self.encoding.bytes(&self.member)?,
        ))
    }

    async fn add(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = self.bucket.as_str();
        let key = &self.name()?;
        let add = client.add(bucket, &key.key, &key.sort);
        let (add, seen) = self
            .options
            .apply(add, |text| context(text, client, bucket, key))?;
        self.options.send(client, bucket, key, add, seen, out).await
    }

    async fn remove(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        self.options
            .delete(client, &self.bucket, &self.name()?, false, out)
            .await
    }
}

impl IncrementArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = &self.target.bucket;
        let key = &self.target.name(&self.encoding)?;
        let mut write = client
            .bucket(bucket)
            .increment(&key.key, self.by)
            .sort(&key.sort);
        if let Some(w) = self.w {
            write = write.w(w);
        }
        if let Some(sites) = self.sites {
            write = write.sites(sites);
        }
        if let Some(id) = self.op_id.filter(|_| self.retry) {
            write = write.again(id);
        }
        let written = send(write, self.op_id, " --retry").await?;
        out.answer(WriteView::new(bucket, key, &written), || {
            let sum = written.number.iter().map(i64::to_string);
            sum.chain(written_lines(bucket, key, &written)).collect()
        })
    }
}

impl AppendArgs {
    /// Whether the value is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = &self.target.bucket;
        let key = &self.target.name(&self.source.encoding)?;
        let value = self.source.value(self.value.as_deref())?;
        let write = client
            .bucket(bucket)
            .append(&key.key, value)
            .sort(&key.sort);
        let written = send(write, self.op_id, "").await?;
        out.answer(WriteView::new(bucket, key, &written), || {
            written_lines(bucket, key, &written)
        })
    }
}

impl GetArgs {
    async fn read(&self, client: &Client, key: &Name) -> Result<GetReply, Failure> {
        let mut get = client
            .get(self.target.bucket.as_str(), &key.key)
            .sort(&key.sort);
        if let Some(r) = self.r {
            get = get.r(r);
        }
        if let Some(pr) = self.pr {
            get = get.pr(pr);
        }
        if let Some(sites) = self.sites {
            get = get.sites(sites);
        }
        let got = match self.wait {
            None => tools::get(get).await?,
            Some(wait) => {
                let seen = self
                    .unless
                    .as_ref()
                    .map(|text| context(text, client, &self.target.bucket, key));
                let unchanged = || {
                    Failure::new(
                        ErrorCode::UnknownOutcome,
                        format!(
                            "key {} has not changed within the --wait time",
                            show_name(key)
                        ),
                    )
                };
                tools::wait(get.unless(&seen.transpose()?.flatten()).wait(wait))
                    .await?
                    .ok_or_else(unchanged)?
            }
        };
        let seen = match &got.context {
            Some(_) if self.value && got.siblings.len() > 1 => LastAnswer::Part,
            Some(context) => LastAnswer::All(Context::from_bytes(context.clone())),
            None => LastAnswer::Nothing,
        };
        last_context::remember(client, &self.target.bucket, key, &seen);
        Ok(got)
    }

    /// Runs `get`. A missing key is not an error, but the exit code is 3.
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<u8, Failure> {
        let bucket = &self.target.bucket;
        let key = self.target.name(&self.encoding)?;
        let got = self.read(client, &key).await?;
        if self.value {
            let key = show_name(&key);
            return match got.siblings.as_slice() {
                [] => {
                    let message = format!("there is no key {key} in bucket {bucket:?}");
                    Err(Failure::new(ErrorCode::NotFound, message))
                }
                [one] => {
                    if !one.conflicts.is_empty() {
                        note("the document has conflicts; read it without --value to see them");
                    }
                    let value = one.value.as_deref().unwrap_or_default();
                    out.bytes(value).map(|()| 0)
                }
                many => {
                    let message = format!(
                        "key {key} has {} siblings (concurrent values), but --value can print \
                         only one. Read the key without --value, merge the values, and write the \
                         result with --context last",
                        many.len()
                    );
                    Err(Failure::new(ErrorCode::Conflict, message))
                }
            };
        }
        out.answer(ReadView::new(bucket, &key, &got), || {
            let mut lines = got_lines(bucket, &key, &got);
            lines.extend(
                got.context
                    .iter()
                    .filter(|_| self.show_context)
                    .map(context_line),
            );
            lines
        })?;
        Ok(if got.siblings.is_empty() { 3 } else { 0 })
    }
}

impl KeysArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = client.admin().bucket(&self.bucket).await?;
        let mut keys = client.bucket(&self.bucket).keys();
        keys = keys.prefix(self.prefix.as_bytes());
        let mut left = self.limit.unwrap_or(u64::MAX);
        out.begin_items();
        while left > 0 {
            let page = keys.clone().limit(left).page().await?;
            left -= page.keys.len() as u64;
            for (key, sort) in page.keys.into_iter().zip(page.sorts) {
                let name = Name { key, sort };
                out.item(|| NameView::new(&name), || show_name(&name))?;
            }
            let Some(next) = page.next else { break };
            keys = keys.after(&next);
            if left == 0 && out.format() == OutputFormat::Table {
                out.flush()?;
                note("more keys may follow; raise --limit to see them");
            }
        }
        out.flush()?;
        still_exists(client, &bucket.pinned()).await
    }
}

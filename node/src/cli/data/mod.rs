//! `put`, `get`, `delete`, `increment`, `append`, `keys` and `explain`.

mod last_context;

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_client::{Client, Context, Error, OpId, Retry, Write, tools};
use quorate_server::{
    text::{hex, parse_duration, rfc3339, show_value},
    view::data::{ExplainView, KeyView, ReadView, WriteView},
};
use quorate_wire::{
    AgreementReport, ErrorCode, Explanation, GetReply, RoundReport, Version, WriteReply,
};
use serde_json::json;

use self::last_context::LastAnswer;
use crate::cli::{
    bulk::record::still_exists,
    failure::Failure,
    help::examples::examples,
    terminal::{
        input::{Encoding, ValueInput},
        output::Out,
        quoting::{program, quote, show_key},
    },
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DataCommand {
    /// Write a value.
    #[command(alias = "set")]
    #[command(after_help = examples(&[
        "put default cart milk",
        "put default cart milk,eggs --context last",
        "put default photo --file photo.jpg --w 3",
    ]))]
    Put(PutArgs),
    /// Read a key.
    #[command(after_help = examples(&[
        "get default cart",
        "get default cart --value",
        "get default cart --r 3 --show-context",
    ]))]
    Get(GetArgs),
    /// Delete a key.
    #[command(aliases = ["del", "rm"])]
    #[command(after_help = examples(&["delete default cart", "delete default cart --blind"]))]
    Delete(DeleteArgs),
    /// Add to a number in a strong bucket.
    #[command(alias = "incr")]
    #[command(after_help = examples(&["increment counters visits", "increment counters stock -5"]))]
    Increment(IncrementArgs),
    /// Append to a value in a strong bucket.
    #[command(after_help = examples(&["append counters log more"]))]
    Append(AppendArgs),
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
            Self::Get(get) => get.run(client, out).await,
            Self::Delete(delete) => delete.run(client, out).await.map(|()| 0),
            Self::Increment(increment) => increment.run(client, out).await.map(|()| 0),
            Self::Append(append) => append.run(client, out).await.map(|()| 0),
            Self::Keys(keys) => keys.run(client, out).await.map(|()| 0),
            Self::Explain(explain) => explain.run(client, out).await.map(|()| 0),
        }
    }
}

/// The options of all writes.
#[derive(Debug, clap::Args)]
pub(crate) struct WriteOptions {
    /// The context of an earlier answer: the write replaces exactly the versions of that answer.
    /// `last` means your last get, put or delete of this key.
    #[arg(long)]
    context: Option<String>,
    /// Distinct nodes that must have the write on disk; the bucket's w if not given.
    #[arg(long)]
    w: Option<u8>,
    /// How many of the --w nodes must be primaries.
    #[arg(long)]
    pw: Option<u8>,
    /// Whether fallbacks may replace unavailable primaries.
    #[arg(long)]
    sloppy: Option<bool>,
    /// The id of this operation, 32 hex digits; a repeat with the same id is applied only once.
    #[arg(long)]
    op_id: Option<OpId>,
    /// Write only if the key's live versions are exactly those of this context. The check is exact only
    /// in strong buckets.
    #[arg(long, conflicts_with_all = ["context", "if_absent", "if_version"])]
    if_match: Option<String>,
    /// Write only if the key has no live value. The check is exact only in strong buckets.
    #[arg(long, conflicts_with_all = ["context", "if_version"])]
    if_absent: bool,
    /// Write only if the key has this version; 0 means that the key does not exist. Only in strong buckets.
    #[arg(long, value_name = "VERSION", conflicts_with = "context")]
    if_version: Option<u64>,
    /// Also print the context, which --context and --if-match take. JSON always has it.
    #[arg(long)]
    show_context: bool,
}

/// Write a value.
#[derive(Debug, clap::Args)]
pub(crate) struct PutArgs {
    /// The key's bucket; the bucket `default` exists from the start.
    bucket: String,
    /// The key, 1 to 4,096 bytes.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The value; `-` reads it from stdin.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    #[command(flatten)]
    source: ValueInput,
    #[command(flatten)]
    options: WriteOptions,
    /// Time to live, for example 1h; 0s means no expiry.
    #[arg(long, value_parser = parse_duration, allow_negative_numbers = true)]
    ttl: Option<Duration>,
}

/// Read a key.
#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    /// The key's bucket.
    bucket: String,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    #[command(flatten)]
    encoding: Encoding,
    /// Replicas that must answer; the bucket's r if not given.
    #[arg(long)]
    r: Option<u8>,
    /// How many of the --r replicas must be primaries.
    #[arg(long)]
    pr: Option<u8>,
    /// Print only the bytes of the value.
    #[arg(long)]
    value: bool,
    /// Also print the context, which --context and --if-match take. JSON always has it.
    #[arg(long, conflicts_with = "value")]
    show_context: bool,
}

/// Delete a key. Without --context or --blind, read the key first, and delete only the versions read;
/// in a strong bucket, delete the current value.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    /// The key's bucket.
    bucket: String,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    #[command(flatten)]
    encoding: Encoding,
    #[command(flatten)]
    options: WriteOptions,
    /// Write a tombstone without reading; existing values stay as siblings.
    #[arg(long, conflicts_with_all = ["context", "if_match"])]
    blind: bool,
}

/// Add to a number in a strong bucket.
#[derive(Debug, clap::Args)]
pub(crate) struct IncrementArgs {
    /// The key's bucket.
    bucket: String,
    /// The key. A key that does not exist counts as 0.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// What to add; a negative number subtracts.
    #[arg(allow_negative_numbers = true, default_value_t = 1)]
    by: i64,
    #[command(flatten)]
    encoding: Encoding,
    /// The id of this operation, 32 hex digits; a repeat with the same id is applied only once.
    #[arg(long)]
    op_id: Option<OpId>,
}

/// Append to a value in a strong bucket.
#[derive(Debug, clap::Args)]
pub(crate) struct AppendArgs {
    /// The key's bucket.
    bucket: String,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// What to append; `-` reads it from stdin.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    #[command(flatten)]
    source: ValueInput,
    /// The id of this operation, 32 hex digits; a repeat with the same id is applied only once.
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

/// Show where a key lives and what each replica holds.
#[derive(Debug, clap::Args)]
pub(crate) struct ExplainArgs {
    /// The key's bucket.
    bucket: String,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    #[command(flatten)]
    encoding: Encoding,
}

/// Parses the argument of `--context`. Returns `None` for `last` if the last answer about the key
/// had no context.
fn context(
    text: &str,
    client: &Client,
    bucket: &str,
    key: &[u8],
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
        write = write.context(&seen);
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
        if let Some(pw) = self.pw {
            write = write.pw(pw);
        }
        if let Some(sloppy) = self.sloppy {
            write = write.sloppy(sloppy);
        }
        Ok((write, seen))
    }
}

/// Sends a write, with the operation id that the user has named, if any.
async fn send<Kind>(
    mut write: Write<Kind>,
    op_id: Option<OpId>,
    seen: Option<&Context>,
) -> Result<WriteReply, Failure> {
    if let Some(id) = op_id {
        write = write.op_id(id);
    }
    tools::write(write)
        .await
        .map_err(|error| unwritten(error, seen))
}

/// Converts the error of a write. If the write may have been applied, the message shows how to repeat
/// it as the same operation. The message spells out the context, because `--context last` may mean
/// another context by then.
fn unwritten(error: Error, seen: Option<&Context>) -> Failure {
    let retry = error.retry();
    let mut failure = Failure::from(error);
    if let Retry::SameOperation(id) = retry {
        failure.details["op_id"] = json!(id.to_string());
        let context = seen.map(|seen| format!(" --context {}", seen.to_text()));
        let context = context.unwrap_or_default();
        let message = &mut failure.message;
        *message = format!(
            "{message}. Read the key, or repeat this with --op-id {id}{context}, which \
             applies it once"
        );
    }
    failure
}

/// Returns what to remember for `--context last` after a write. If the answer lists siblings of
/// other writers, its context must not be reused: it covers values that the user has not seen.
fn seen_by_writer(written: &WriteReply) -> LastAnswer {
    let ours = |version: &Version| version.op_id == written.op_id;
    if written.siblings.iter().all(ours) {
        LastAnswer::All(Context::from_bytes(written.context.clone()))
    } else {
        LastAnswer::Part
    }
}

impl PutArgs {
    /// Whether the value is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let key = self.source.encoding.bytes(&self.key)?;
        let value = self.source.value(self.value.as_deref())?;
        let put = client.put(self.bucket.as_str(), &key, value);
        let (mut put, seen) = self
            .options
            .apply(put, |text| context(text, client, &self.bucket, &key))?;
        if let Some(ttl) = self.ttl {
            put = if ttl.is_zero() {
                put.never_expires()
            } else {
                put.ttl(ttl)
            };
        }
        let written = send(put, self.options.op_id, seen.as_ref()).await?;
        last_context::remember(client, &self.bucket, &key, &seen_by_writer(&written));
        out.answer(WriteView::new(&self.bucket, &key, &written), || {
            let mut lines = written_lines(&self.bucket, &key, &written);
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
        let key = self.encoding.bytes(&self.key)?;
        let delete = client.delete(self.bucket.as_str(), &key);
        let (mut delete, mut seen) = self.options.apply(delete, |text| {
            let context = context(text, client, &self.bucket, &key)?;
            // Fail if `--context last` finds no context. The delete would otherwise read the key
            // itself, and remove versions that the user has never seen.
            context.map(Some).ok_or_else(|| {
                let key = show_key(&key);
                let message = format!("the last answer about key {key} showed nothing to delete");
                Failure::new(ErrorCode::NotFound, message)
            })
        })?;
        let options = &self.options;
        let told =
            options.context.is_some() || options.if_match.is_some() || options.if_version.is_some();
        if !told && !self.blind {
            let read = client.get(self.bucket.as_str(), &key).send().await?;
            let is_strong = read.version.is_some();
            if !is_strong && options.op_id.is_some() {
                let message = "a delete with an operation id may have been applied before, and \
                    could now delete a newer value. Add the --context of the first attempt, or \
                    --blind";
                return Err(Failure::new(ErrorCode::InvalidArgument, message));
            }
            if let Some(context) = read.context.filter(|_| !is_strong) {
                delete = delete.context(&context);
                seen = Some(context);
            }
        }
        let written = send(delete, self.options.op_id, seen.as_ref()).await?;
        last_context::remember(client, &self.bucket, &key, &seen_by_writer(&written));
        out.answer(WriteView::new(&self.bucket, &key, &written), || {
            let mut lines = written_lines(&self.bucket, &key, &written);
            lines.extend(
                self.options
                    .show_context
                    .then(|| context_line(&written.context)),
            );
            lines
        })
    }
}

impl IncrementArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let key = self.encoding.bytes(&self.key)?;
        let write = client.bucket(&self.bucket).increment(&key, self.by);
        update(&self.bucket, &key, write, self.op_id, out).await
    }
}

impl AppendArgs {
    /// Whether the value is read from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.source.reads_stdin(self.value.as_deref())
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let key = self.source.encoding.bytes(&self.key)?;
        let value = self.source.value(self.value.as_deref())?;
        let write = client.bucket(&self.bucket).append(&key, value);
        update(&self.bucket, &key, write, self.op_id, out).await
    }
}

async fn update(
    bucket: &str,
    key: &[u8],
    write: quorate_client::Put,
    named: Option<OpId>,
    out: &mut Out,
) -> Result<(), Failure> {
    let written = send(write, named, None).await?;
    out.answer(WriteView::new(bucket, key, &written), || {
        written_lines(bucket, key, &written)
    })
}

/// Returns the two commands that read the siblings of a key and replace them with one value.
fn resolving(bucket: &str, key: &[u8]) -> [String; 2] {
    let (program, bucket) = (program(), quote(bucket.as_bytes()));
    let (last, merged) = ("--context last", "'<merged value>'");
    // Make the key usable as a command-line argument: use hex if it contains a NUL byte, and put `--`
    // before it if it begins with a dash.
    let (before, key, merged) = match key {
        key if key.contains(&0) => ("--hex ", hex(key), "'<merged value in hex>'"),
        [b'-', ..] => ("-- ", quote(key), merged),
        _ => ("", quote(key), merged),
    };
    let get = format!("{program} get {before}{bucket} {key}");
    let put = match before {
        "" => format!("{program} put {bucket} {key} {last} {merged}"),
        _ => format!("{program} put {last} {before}{bucket} {key} {merged}"),
    };
    [get, put]
}

fn context_line(context: &Bytes) -> String {
    format!("context {}", Context::from_bytes(context.clone()).to_text())
}

fn written_lines(bucket: &str, key: &[u8], written: &WriteReply) -> Vec<String> {
    let durable = match &written.durable_on[..] {
        [] => format!("in the memory of {}", written.stored_on.join(", ")),
        nodes => format!("durable on {}", nodes.join(", ")),
    };
    if let Some(version) = written.version {
        let sum = written.number.map(|sum| sum.to_string());
        let mut lines: Vec<String> = sum.into_iter().collect();
        lines.push(format!("ok  version {version}  {durable}"));
        return lines;
    }
    let mut lines = vec![format!("ok  {durable}")];
    let count = written.siblings.iter().filter(|v| !v.tombstone).count();
    let is_own = |v: &&Version| v.op_id == written.op_id;
    let deletes = written
        .siblings
        .iter()
        .find(is_own)
        .is_some_and(|own| own.tombstone);
    if count > 1 || (deletes && count > 0) {
        lines.push(if deletes {
            format!("    the key still has values ({count}): this delete had not seen them")
        } else {
            format!("    {count} siblings now: this write had not seen the others")
        });
        let [get, put] = resolving(bucket, key);
        lines.push(format!("to resolve:  {get}"));
        lines.push(format!("             {put}"));
    }
    lines
}

impl GetArgs {
    async fn read(&self, client: &Client, key: &[u8]) -> Result<GetReply, Failure> {
        let mut get = client.get(self.bucket.as_str(), key);
        if let Some(r) = self.r {
            get = get.r(r);
        }
        if let Some(pr) = self.pr {
            get = get.pr(pr);
        }
        let got = tools::get(get).await?;
        let seen = match &got.context {
            Some(_) if self.value && got.siblings.len() > 1 => LastAnswer::Part,
            Some(context) => LastAnswer::All(Context::from_bytes(context.clone())),
            None => LastAnswer::Nothing,
        };
        last_context::remember(client, &self.bucket, key, &seen);
        Ok(got)
    }

    /// Runs `get`. A missing key is not an error, but the exit code is 3.
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<u8, Failure> {
        let key = self.encoding.bytes(&self.key)?;
        let got = self.read(client, &key).await?;
        if self.value {
            let key = show_key(&key);
            return match got.siblings.as_slice() {
                [] => {
                    let message = format!("there is no key {key} in bucket {:?}", self.bucket);
                    Err(Failure::new(ErrorCode::NotFound, message))
                }
                [one] => {
                    let value = one.value.as_deref().unwrap_or_default();
                    out.bytes(value).map(|()| 0)
                }
                many => {
                    let message = format!(
                        "key {key} has {} siblings and --value prints one: read it without \
                         --value, merge, and write with --context last",
                        many.len()
                    );
                    Err(Failure::new(ErrorCode::Conflict, message))
                }
            };
        }
        out.answer(ReadView::new(&self.bucket, &key, &got), || {
            let mut lines = got_lines(&self.bucket, &key, &got);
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

fn got_lines(bucket: &str, key: &[u8], got: &GetReply) -> Vec<String> {
    let answered = match got.fallbacks {
        0 => format!("{} of {} replicas answered", got.answered, got.asked),
        some => format!(
            "{} replicas answered, and {some} nodes that keep writes for those that are down",
            got.answered.saturating_sub(some)
        ),
    };
    let mut lines = vec![match got.siblings.len() {
        0 => format!("not found    {answered}"),
        1 => format!("1 value    {answered}"),
        many => format!("{many} siblings, written concurrently    {answered}"),
    }];
    // Show the siblings in the order of their write times; the order of their version ids means
    // nothing to people.
    let mut siblings: Vec<&Version> = got.siblings.iter().collect();
    siblings.sort_by_key(|sibling| sibling.written_at_ms);
    for (number, sibling) in (1..).zip(siblings) {
        let value = show_value(sibling.value.as_deref().unwrap_or_default());
        let when = rfc3339(sibling.written_at_ms);
        let end = sibling.expires_at_ms.map(rfc3339);
        let end = end.map_or_else(String::new, |end| format!("    expires {end}"));
        lines.push(format!("  {number}  {value}    {when}{end}"));
    }
    if let Some(version) = got.version {
        lines.push(format!("version {version}"));
        return lines;
    }
    if got.siblings.len() > 1 {
        lines.push(format!("to resolve:  {}", resolving(bucket, key)[1]));
    }
    lines
}

impl KeysArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let bucket = client.admin().bucket(&self.bucket).await?;
        let mut keys = client.bucket(&self.bucket).keys();
        keys = keys.prefix(self.prefix.as_bytes());
        if let Some(limit) = self.limit {
            keys = keys.limit(limit);
        }
        let mut keys = keys.stream();
        out.begin_items();
        while let Some(key) = keys.next().await {
            let key = key?;
            out.item(|| KeyView::new(&key), || show_key(&key))?;
        }
        out.flush()?;
        still_exists(client, &bucket).await
    }
}

impl ExplainArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let key = self.encoding.bytes(&self.key)?;
        let reply = client.admin().explain(&self.bucket, &key).await?;
        out.answer(ExplainView::new(&self.bucket, &key, &reply), || {
            explained_lines(&key, &reply)
        })
    }
}

fn explained_lines(key: &[u8], reply: &Explanation) -> Vec<String> {
    let (key, token, partition) = (show_key(key), reply.token, reply.partition);
    let mut lines = vec![format!(
        "key {key}   token 0x{token:016x}   partition {partition}"
    )];
    for (number, replica) in (1..).zip(&reply.replicas) {
        let versions = match (replica.versions.len(), &replica.agreement) {
            (_, Some(agreement)) => agreement_text(agreement),
            (0, None) => String::new(),
            (1, None) => format!("1 version    {}", clock_text(&replica.clock)),
            (many, None) => format!(
                "{:<12} {}",
                format!("{many} versions"),
                clock_text(&replica.clock)
            ),
        };
        let line = format!(
            "  {number} {:<8} {:<8} {:<8} {versions}",
            replica.node, "primary", replica.state,
        );
        lines.push(line.trim_end().to_owned());
    }
    for hint in &reply.hints {
        let clock = clock_text(&hint.clock);
        lines.push(format!(
            "  hint on {} for {} {clock}",
            hint.holder, hint.owner
        ));
    }
    if !reply.fallbacks.is_empty() {
        lines.push(format!("  fallbacks {}", reply.fallbacks.join(", ")));
    }
    lines
}

fn agreement_text(agreement: &AgreementReport) -> String {
    let round =
        |round: &RoundReport| format!("round {}.{} of {}", round.epoch, round.number, round.node);
    let mut text = format!(
        "version {} from {}",
        agreement.version,
        round(&agreement.round)
    );
    if !agreement.accepted {
        text.push_str(", a copy that does not count for a majority");
    }
    if agreement.promised != agreement.round {
        text = format!("{text}; promised {}", round(&agreement.promised));
    }
    text
}

/// Formats a version vector. The first characters of an actor's id suffice to tell actors apart.
fn clock_text(clock: &[(String, u64)]) -> String {
    let entries = clock
        .iter()
        .map(|(actor, count)| match actor.split_once(':') {
            Some((id, epoch)) => format!("{}:{epoch}:{count}", id.get(..8).unwrap_or(id)),
            None => format!("{actor}:{count}"),
        });
    let entries: Vec<String> = entries.collect();
    match entries.as_slice() {
        [] => String::new(),
        some => format!("clock {}", some.join(" ")),
    }
}

//! `quorate get` and `quorate keys`.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, time::Duration};

use quorate_bulk::record::check_bucket_not_dropped;
use quorate_client::{Client, Context, Sites, raw};
use quorate_view::{
    data::{NameView, ReadView},
    quoting::format_key_and_sort,
    text_formats::parse_duration,
};
use quorate_wire::{ErrorCode, GetReply, Name};

use super::{
    key_args::{KeyArgs, Target},
    saved_contexts::{self, SavedContext, parse_context},
    text_output::{context_line, format_get_reply},
};
use crate::{
    failure::Failure,
    terminal::{
        input::ArgumentEncoding,
        output::{CommandOutput, OutputFormat, print_to_stderr},
    },
};

/// Read a key.
#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    encoding: ArgumentEncoding,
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

impl GetArgs {
    async fn read(&self, client: &Client, target: &Target<'_>) -> Result<GetReply, Failure> {
        let mut get = target.get(client);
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
            None => raw::get(get).await?,
            Some(wait) => {
                let seen = self.unless.as_ref().map(|text| parse_context(text, client, target));
                let unchanged = || {
                    Failure::new(
                        ErrorCode::UnknownOutcome,
                        format!(
                            "key {} has not changed within the --wait time",
                            format_key_and_sort(&target.name)
                        ),
                    )
                };
                raw::wait(get.unless(&seen.transpose()?.flatten()).wait(wait))
                    .await?
                    .ok_or_else(unchanged)?
            }
        };
        let seen = match &got.context {
            Some(_) if self.value && got.siblings.len() > 1 => SavedContext::UnseenSiblings,
            Some(context) => SavedContext::Complete(Context::from_bytes(context.clone())),
            None => SavedContext::KeyAbsent,
        };
        saved_contexts::save_context(client, target, &seen);
        Ok(got)
    }

    /// Runs `get`. A missing key is not an error, but the exit code is 3.
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let target = &self.target.decode(&self.encoding)?;
        let (bucket, key) = (target.bucket, &target.name);
        let got = self.read(client, target).await?;
        if self.value {
            let key = format_key_and_sort(key);
            return match got.siblings.as_slice() {
                [] => {
                    let message = format!("there is no key {key} in bucket {bucket:?}");
                    Err(Failure::new(ErrorCode::NotFound, message))
                }
                [one] => {
                    if !one.conflicts.is_empty() {
                        print_to_stderr(
                            "the document has conflicts; read it without --value to see them",
                        );
                    }
                    let value = one.value.as_deref().unwrap_or_default();
                    out.write_bytes(value).map(|()| 0)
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
        out.print(ReadView::new(bucket, key, &got), || {
            let mut lines = format_get_reply(target, &got);
            lines.extend(got.context.iter().filter(|_| self.show_context).map(context_line));
            lines
        })?;
        Ok(if got.siblings.is_empty() { 3 } else { 0 })
    }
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

impl KeysArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let bucket = client.admin().bucket(&self.bucket).await?;
        let mut keys = client.bucket(&self.bucket).keys();
        keys = keys.prefix(self.prefix.as_bytes());
        let mut left = self.limit.unwrap_or(u64::MAX);
        out.begin_item_stream();
        while left > 0 {
            let page = keys.clone().limit(left).page().await?;
            left -= page.keys.len() as u64;
            for (key, sort) in page.keys.into_iter().zip(page.sorts) {
                let name = Name { key, sort };
                let json = || NameView::from_listed(&name.key, &name.sort, bucket.sorted);
                out.print_item(json, || format_key_and_sort(&name))?;
            }
            let Some(next) = page.next else { break };
            keys = keys.after(&next);
            if left == 0 && out.format() == OutputFormat::Table {
                out.flush()?;
                print_to_stderr("more keys may follow; raise --limit to see them");
            }
        }
        out.flush()?;
        Ok(check_bucket_not_dropped(client, &bucket.pinned()).await?)
    }
}

//! `quorate items` and `quorate find`: read a range of a collection or of an index.

use std::{
    ffi::OsString,
    time::{Duration, Instant},
};

use quorate_client::{Client, Cursor, Query, raw};
use quorate_view::{
    data::ItemView,
    quoting::{format_field_conflicts, format_key, format_key_and_sort},
    text_formats::format_value,
};
use quorate_wire::{Name, QueryItem, QuerySource};
use serde::Serialize;
use serde_json::json;

use crate::{
    failure::Failure,
    terminal::{
        input::{ArgumentEncoding, non_option_value_parser},
        output::{CommandOutput, OutputFormat, print_to_stderr},
    },
};

/// How often a count or a delete reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The options of all queries.
#[derive(Debug, clap::Args)]
struct QueryArgs {
    /// Match only sort keys or indexed values that begin with this prefix.
    #[arg(long, allow_hyphen_values = true, value_parser = non_option_value_parser())]
    prefix: Option<OsString>,
    /// The lower bound (inclusive). --reverse does not swap the bounds.
    #[arg(long, allow_hyphen_values = true, value_parser = non_option_value_parser())]
    from: Option<OsString>,
    /// The upper bound (exclusive).
    #[arg(long, allow_hyphen_values = true, value_parser = non_option_value_parser())]
    to: Option<OsString>,
    /// Descending order.
    #[arg(long)]
    reverse: bool,
    /// Maximum number of results. If more may follow, a cursor is printed; in JSON output, it is
    /// part of the last result.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Resume from a cursor that the same query returned earlier.
    #[arg(long, allow_hyphen_values = true, value_parser = Cursor::from_text)]
    cursor: Option<Cursor>,
    /// Read quorum: the number of replicas that must respond. Defaults to the bucket's r.
    #[arg(long)]
    r: Option<u8>,
    /// Print only the number of results. Counting takes as long as reading them all.
    #[arg(long)]
    count: bool,
    #[command(flatten)]
    encoding: ArgumentEncoding,
}

/// List, count or delete the items of a key, in the bytewise order of their sort keys.
#[derive(Debug, clap::Args)]
pub(crate) struct CollectionItemsArgs {
    /// A sorted bucket.
    bucket: String,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    #[command(flatten)]
    query: QueryArgs,
    /// Delete the matching items one by one, not atomically. Values that are written concurrently
    /// are kept. If the command fails, run it again.
    #[arg(long, conflicts_with = "count")]
    delete: bool,
}

/// Find keys by a field of their JSON values, in the order of that field.
#[derive(Debug, clap::Args)]
pub(crate) struct FindByIndexArgs {
    /// The bucket.
    bucket: String,
    /// The name of the index; `index list` shows them.
    index: String,
    /// The exact value to look for. Without a value or bounds, all keys that have the field are
    /// returned.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// List the keys that could not be fully indexed: a value is not JSON, or the field has the
    /// wrong type.
    #[arg(long, conflicts_with_all = ["value", "prefix", "from", "to"])]
    skipped: bool,
    #[command(flatten)]
    query: QueryArgs,
}

impl CollectionItemsArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let key = self.query.encoding.decode_argument(&self.key)?;
        let query = self.query.apply_options(client.bucket(&self.bucket).items(&key))?;
        if !self.delete {
            return self
                .query
                .print_items_or_count(query, &QuerySource::Items(key.into()), true, out)
                .await;
        }
        self.query.reject_empty_bounds()?;
        if self.query.cursor.as_ref().is_some_and(|cursor| cursor.as_bytes().is_empty()) {
            return Err(empty_option_error("cursor"));
        }
        let mut progress = QueryProgressPrinter::new("deleted");
        let deleted =
            query.delete_with(|count| progress.update_progress(count)).await.map_err(|error| {
                let advice = format!(
                    "at least {} items were deleted; repeat the command to delete the rest",
                    progress.count
                );
                Failure { advice: Some(advice), ..error.into() }
            })?;
        out.print(json!({ "deleted": deleted }), || vec![format!("deleted {deleted} items")])
    }
}

impl FindByIndexArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        self.query.reject_empty_bounds()?;
        let mut query = self.query.apply_options(client.bucket(&self.bucket).find(&self.index))?;
        if let Some(value) = &self.value {
            query = query.eq(self.query.encoding.decode_argument(value)?);
        }
        if self.skipped {
            query = query.unindexed();
        }
        let is_sorted = client.admin().bucket(&self.bucket).await?.sorted;
        self.query
            .print_items_or_count(query, &QuerySource::Index(self.index.clone()), is_sorted, out)
            .await?;
        if !self.skipped
            && out.format() == OutputFormat::Table
            && self.has_unindexed_keys(client).await
        {
            print_to_stderr(
                "the index has skipped some values, so keys may be missing from the result; use \
                 --skipped to list them",
            );
        }
        Ok(())
    }

    async fn has_unindexed_keys(&self, client: &Client) -> bool {
        let mut query = client.bucket(&self.bucket).find(&self.index).unindexed().limit(1);
        if let Some(r) = self.query.r {
            query = query.r(r);
        }
        query.next().await.is_some_and(|item| item.is_ok())
    }
}

fn empty_option_error(name: &str) -> Failure {
    Failure::usage(format!(
        "--{name} is empty, so nothing was done. Give it a value, or leave it out"
    ))
}

impl QueryArgs {
    /// An empty bound usually comes from a shell variable that is not set, and could select everything.
    fn reject_empty_bounds(&self) -> Result<(), Failure> {
        for (name, bound) in [("prefix", &self.prefix), ("from", &self.from), ("to", &self.to)] {
            if bound.as_ref().is_some_and(|bound| bound.is_empty()) {
                return Err(empty_option_error(name));
            }
        }
        Ok(())
    }

    fn apply_options(&self, mut query: Query) -> Result<Query, Failure> {
        if let Some(prefix) = &self.prefix {
            query = query.prefix(self.encoding.decode_argument(prefix)?);
        }
        if let Some(from) = &self.from {
            query = query.from(self.encoding.decode_argument(from)?);
        }
        if let Some(to) = &self.to {
            query = query.to(self.encoding.decode_argument(to)?);
        }
        if let Some(cursor) = &self.cursor {
            query = query.after(cursor);
        }
        if let Some(r) = self.r {
            query = query.r(r);
        }
        if self.reverse {
            query = query.reverse();
        }
        Ok(query.limit(self.limit.unwrap_or(u64::MAX)))
    }

    /// Prints the items page by page, or their number.
    async fn print_items_or_count(
        &self,
        mut query: Query,
        source: &QuerySource,
        is_sorted: bool,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let limit = self.limit.unwrap_or(u64::MAX);
        let mut progress = QueryProgressPrinter::new("counted");
        let mut count = 0;
        out.begin_item_stream();
        let resume = loop {
            let page = raw::query(&query).await?;
            count += page.items.len() as u64;
            let next = page.cursor.map(Cursor::from_bytes);
            let resume = next.as_ref().filter(|_| count >= limit).map(Cursor::to_text);
            if self.count {
                progress.update_progress(count);
            } else {
                print_page(source, is_sorted, &page.items, resume.as_deref(), out)?;
            }
            match next.filter(|_| resume.is_none()) {
                Some(next) => query = query.after(&next).limit(limit - count),
                None => break resume,
            }
        };
        if self.count {
            out.print(json!({ "count": count, "cursor": resume }), || vec![count.to_string()])?;
        }
        if let Some(cursor) = resume.filter(|_| out.format() == OutputFormat::Table) {
            print_to_stderr(&format!("more may follow: --cursor {cursor}"));
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct QueryItemJsonView<'a> {
    #[serde(flatten)]
    item: ItemView<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<&'a str>,
}

/// Prints a line for each item. `resume` is the cursor to continue from, if `--limit` was reached.
fn print_page(
    source: &QuerySource,
    is_sorted: bool,
    items: &[QueryItem],
    resume: Option<&str>,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    for (number, item) in (1..).zip(items) {
        let json = || QueryItemJsonView {
            item: ItemView::new(source, item, is_sorted),
            cursor: resume.filter(|_| number == items.len()),
        };
        out.print_item(json, || format_item(source, item))?;
    }
    out.flush()
}

/// Returns the name of an item, its values and conflicts, separated by tabs. A set's member has no value.
fn format_item(source: &QuerySource, item: &QueryItem) -> String {
    let name = match source {
        QuerySource::Items(_) => format_key(&item.sort),
        QuerySource::Index(_) => {
            format_key_and_sort(&Name::new(item.key.clone(), item.sort.clone()))
        }
    };
    let values = item.siblings.iter().filter_map(|version| version.value.as_deref());
    let values = values.filter(|value| !value.is_empty()).map(format_value);
    [name]
        .into_iter()
        .chain(values)
        .chain(item.siblings.iter().flat_map(format_field_conflicts))
        .collect::<Vec<_>>()
        .join("\t")
}

/// Periodically prints the progress of a long count or delete.
struct QueryProgressPrinter {
    verb: &'static str,
    count: u64,
    printed_at: Instant,
}

impl QueryProgressPrinter {
    fn new(verb: &'static str) -> Self {
        Self { verb, count: 0, printed_at: Instant::now() }
    }

    fn update_progress(&mut self, count: u64) {
        self.count = count;
        if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            self.printed_at = Instant::now();
            print_to_stderr(&format!("{count} {} so far", self.verb));
        }
    }
}

//! The Redis commands that read a range of a hash or set, in a sorted bucket. None of them is atomic.

use bytes::Bytes;
use quorate_redis::{
    ScanOptions,
    command::{
        ArgumentGrouping, CommandHandler, CommandSpec, DEL, ReplyCombiner,
        SortedBucketRangeCommand, SortedBucketSupport, combine_replies,
    },
    command_plan::{HASH_FIELD_SORT_KEY_PREFIX, SET_MEMBER_SORT_KEY_PREFIX},
    key_queue::{NODE_REQUEST_TIMEOUT_MS, error_if_siblings_conflict, error_reply},
    resp::Reply,
    value::Value,
};
use quorate_wire::{
    Mode, Name, QueryItem, QueryRange, QueryReply, QueryRequest, QuerySource, Request, Response,
    record_name,
};

use super::{
    key_queues::{Database, unexpected_response},
    session::RedisSession,
};

const PAGE_ITEMS: u32 = 1_000;
/// The maximum bytes of members and values in the reply to a command that reads a whole collection.
const COLLECTION_BYTES_MAX: usize = 16 << 20;

/// Pages through the items of one key whose sort keys have a given prefix.
struct ItemPager<'a> {
    session: &'a RedisSession,
    request: QueryRequest,
    is_finished: bool,
}

impl ItemPager<'_> {
    async fn next_item_page(&mut self) -> Result<Option<Vec<QueryItem>>, Reply> {
        if self.is_finished {
            return Ok(None);
        }
        self.session.check_command_may_continue()?;
        let response = self
            .session
            .frontend
            .key_queues
            .send_request(&self.session.caller, Request::Query(self.request.clone()))
            .await;
        let Response::Query(QueryReply { items, cursor, .. }) =
            response.map_err(|error| error_reply(&error))?
        else {
            return Err(unexpected_response());
        };
        self.is_finished = cursor.is_none();
        self.request.cursor = cursor.unwrap_or_default();
        Ok(Some(items))
    }
}

/// Copies the name of a field or member, because a slice would keep its whole page alive.
fn member_name(item: &QueryItem) -> Bytes {
    Bytes::copy_from_slice(&item.sort[1..])
}

fn hash_value_reply(item: &QueryItem) -> Result<Reply, Reply> {
    error_if_siblings_conflict(&item.sort, &item.siblings).map_or(Ok(()), Err)?;
    let stored = item
        .siblings
        .first()
        .and_then(|first| first.value.as_deref().map(Bytes::copy_from_slice))
        .unwrap_or_default();
    Ok(Reply::Bulk(
        if Value::stored_element_count(&stored) == 0
            && let Some(Value::String(text)) = Value::decode(&stored)
        {
            text
        } else {
            stored
        },
    ))
}

impl RedisSession {
    /// Runs a command on the keys among its arguments. The connection's earlier commands must have finished.
    pub(super) async fn run_multi_collection_command(
        &self,
        database: &Database,
        command: &CommandSpec,
        operands: &[Bytes],
    ) -> Result<Reply, Reply> {
        let CommandHandler::Key(_, ArgumentGrouping::Each(_, joined)) = command.handler else {
            return self
                .run_collection_command(database, command, &operands[0], &operands[1..])
                .await;
        };
        let replies = self.run_on_each_key(database, command, operands).await;
        Ok(combine_replies(replies, joined, command.may_write()))
    }

    /// Runs a command on one collection.
    pub(super) async fn run_collection_command(
        &self,
        database: &Database,
        command: &CommandSpec,
        key: &Bytes,
        args: &[Bytes],
    ) -> Result<Reply, Reply> {
        let pages = |prefix| self.new_item_pager(database, key, prefix, PAGE_ITEMS);
        let SortedBucketSupport::Range(command) = command.sorted_support else {
            return Err(Reply::error("this command is not a range read"));
        };
        match command {
            SortedBucketRangeCommand::Del => self.delete_collection(database, key).await,
            SortedBucketRangeCommand::Exists => {
                Ok(Reply::from_bool(self.first_sort_key(database, key).await?.is_some()))
            }
            SortedBucketRangeCommand::Type => {
                Ok(Reply::Simple(match self.first_sort_key(database, key).await? {
                    None => "none",
                    Some(_) if database.kind.mode == Mode::Document => "hash",
                    Some(sort) if sort.starts_with(HASH_FIELD_SORT_KEY_PREFIX) => "hash",
                    Some(sort) if sort.starts_with(SET_MEMBER_SORT_KEY_PREFIX) => "set",
                    Some(_) => "string",
                }))
            }
            SortedBucketRangeCommand::HLen => count_items(pages(HASH_FIELD_SORT_KEY_PREFIX)).await,
            SortedBucketRangeCommand::SCard => count_items(pages(SET_MEMBER_SORT_KEY_PREFIX)).await,
            SortedBucketRangeCommand::HScan => {
                self.on_hscan_or_sscan(pages(HASH_FIELD_SORT_KEY_PREFIX), args, true).await
            }
            SortedBucketRangeCommand::SScan => {
                self.on_hscan_or_sscan(pages(SET_MEMBER_SORT_KEY_PREFIX), args, false).await
            }
            SortedBucketRangeCommand::SMembers => {
                collect_items(pages(SET_MEMBER_SORT_KEY_PREFIX), |item| {
                    Ok(Reply::Bulk(member_name(item)))
                })
                .await
                .map(Reply::Set)
            }
            SortedBucketRangeCommand::HKeys => {
                collect_items(pages(HASH_FIELD_SORT_KEY_PREFIX), |item| {
                    Ok(Reply::Bulk(member_name(item)))
                })
                .await
                .map(Reply::Array)
            }
            SortedBucketRangeCommand::HVals => {
                collect_items(pages(HASH_FIELD_SORT_KEY_PREFIX), hash_value_reply)
                    .await
                    .map(Reply::Array)
            }
            SortedBucketRangeCommand::HGetAll => {
                collect_items(pages(HASH_FIELD_SORT_KEY_PREFIX), |item| {
                    Ok((Reply::Bulk(member_name(item)), hash_value_reply(item)?))
                })
                .await
                .map(Reply::Map)
            }
        }
    }

    /// Returns the key of the collection that a listing's `cursor` points into, unless it has no items.
    pub(super) async fn nonempty_key_at_cursor(
        &self,
        database: &Database,
        cursor: Option<&Bytes>,
    ) -> Result<Option<Bytes>, Reply> {
        let Some(cursor) = cursor.filter(|cursor| cursor.len() > 8) else {
            return Ok(None);
        };
        let (key, _) = record_name::split_key_and_sort(&cursor.slice(8..));
        Ok(self.first_sort_key(database, &key).await?.map(|_| key))
    }

    fn new_item_pager(
        &self,
        database: &Database,
        key: &Bytes,
        prefix: &'static [u8],
        limit: u32,
    ) -> ItemPager<'_> {
        let request = QueryRequest {
            bucket: database.bucket.clone(),
            source: QuerySource::Items(key.clone()),
            range: QueryRange { prefix: Some(Bytes::from_static(prefix)), ..QueryRange::default() },
            reverse: false,
            cursor: Bytes::new(),
            limit,
            r: None,
            timeout_ms: NODE_REQUEST_TIMEOUT_MS,
        };
        ItemPager { session: self, request, is_finished: false }
    }

    /// Returns the lowest sort key of a collection.
    async fn first_sort_key(
        &self,
        database: &Database,
        key: &Bytes,
    ) -> Result<Option<Bytes>, Reply> {
        let mut pages = self.new_item_pager(database, key, b"", 1);
        while let Some(mut items) = pages.next_item_page().await? {
            if let Some(item) = items.pop() {
                return Ok(Some(item.sort));
            }
        }
        Ok(None)
    }

    async fn delete_collection(&self, database: &Database, key: &Bytes) -> Result<Reply, Reply> {
        let mut pages = self.new_item_pager(database, key, b"", PAGE_ITEMS);
        let mut has_deleted = false;
        let error = loop {
            let items = match pages.next_item_page().await {
                Ok(Some(items)) => items.into_iter().map(|item| Name::new(key.clone(), item.sort)),
                Ok(None) => return Ok(Reply::from_bool(has_deleted)),
                Err(error) => break error,
            };
            let replies = self.run_command_per_record(database, &DEL, items.collect()).await;
            let joined = combine_replies(replies, ReplyCombiner::Sum, true);
            let Reply::Integer(count) = joined else {
                break joined;
            };
            has_deleted |= count > 0;
        };
        let done = has_deleted.then_some(Reply::Integer(1));
        Err(combine_replies(done.into_iter().chain([error]).collect(), ReplyCombiner::Sum, true))
    }

    /// `HSCAN` or `SSCAN`: one page.
    async fn on_hscan_or_sscan(
        &self,
        mut pages: ItemPager<'_>,
        args: &[Bytes],
        has_values: bool,
    ) -> Result<Reply, Reply> {
        let options = ScanOptions::parse(args)?;
        pages.request.limit =
            u32::try_from(options.count).unwrap_or(PAGE_ITEMS).clamp(PAGE_ITEMS / 10, PAGE_ITEMS);
        if options.cursor != 0 {
            pages.request.cursor = self.frontend.cursors.find(&self.caller.user, options.cursor)?;
        }
        let mut items = pages.next_item_page().await?.unwrap_or_default();
        if let Some(pattern) = options.pattern {
            let _lease =
                self.charge_response_memory(items.iter().map(QueryItem::estimated_size).sum());
            let matching = move || {
                items.retain(|item| pattern.matches(&member_name(item)));
                items
            };
            items = self.frontend.key_queues.quotas.run_blocking(&self.caller.user, matching).await;
        }
        let mut found = Vec::new();
        for item in &items {
            found.push(Reply::Bulk(member_name(item)));
            found.extend(
                (has_values && !options.names_only).then(|| hash_value_reply(item)).transpose()?,
            );
        }
        let next = (!pages.is_finished).then(|| {
            self.frontend.cursors.insert(
                &self.caller.user,
                self.frontend.key_queues.random_u64(),
                pages.request.cursor,
            )
        });
        Ok(Reply::Array(vec![Reply::bulk_text(next.unwrap_or(0).to_string()), Reply::Array(found)]))
    }
}

async fn count_items(mut pages: ItemPager<'_>) -> Result<Reply, Reply> {
    let mut count = 0;
    while let Some(items) = pages.next_item_page().await? {
        count += items.len();
    }
    Ok(Reply::from_count(count))
}

/// Reads all items and maps them with `convert`. Fails beyond `COLLECTION_BYTES_MAX`.
async fn collect_items<T>(
    mut pages: ItemPager<'_>,
    convert: impl Fn(&QueryItem) -> Result<T, Reply>,
) -> Result<Vec<T>, Reply> {
    let mut all = Vec::new();
    let mut lease = pages.session.charge_response_memory(0);
    while let Some(items) = pages.next_item_page().await? {
        for item in &items {
            all.push(convert(item)?);
        }
        lease.grow_without_waiting(items.iter().map(QueryItem::estimated_size).sum());
        if lease.bytes() > COLLECTION_BYTES_MAX {
            let most = COLLECTION_BYTES_MAX >> 20;
            return Err(Reply::error(&format!(
                "the collection exceeds {most} MiB; read it with HSCAN or SSCAN"
            )));
        }
    }
    Ok(all)
}

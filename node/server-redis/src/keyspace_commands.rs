//! The Redis commands that work on several keys, or on all keys of a database.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quorate_client::Context;
use quorate_model::cursor::{CursorScope, unverified_cursor_position};
use quorate_redis::{
    command::{
        CommandSpec, DEL, KeyCommand, KeyspaceCommand, ReplyCombiner, SMEMBERS, SetOperation, TYPE,
        combine_replies,
    },
    command_plan::check_key_length,
    glob::Glob,
    key_queue::{NODE_REQUEST_TIMEOUT_MS, error_reply, key_siblings_error},
    resp::{Reply, argv_memory_bytes},
};
use quorate_runtime::message::Role;
use quorate_server::front_end::{
    ByteLease, MEMORY_WAIT_TIMEOUT, REDIS_DATABASES, reserve_with_default_timeout,
};
use quorate_wire::{
    GetReply, GetRequest, KeysRequest, Name, Request, Response,
    record_name::{self, KEY_BYTES_MAX},
};
use tokio::time::timeout;

use super::{
    key_queues::{Database, unexpected_response},
    reply_queue::{PendingReply, await_single_reply},
    script_limits::try_reserve_reply_memory,
    session::RedisSession,
};

/// The maximum number of keys in one page of a listing.
const PAGE_KEYS_MAX: u32 = 1_000;
/// The smallest page size for listing keys. Each page costs a request to every node, however small it is.
const PAGE_KEYS_MIN: u32 = 100;

/// The number of low bits of a ring token that a `SCAN` cursor omits. Many clients store the cursor in a
/// float, which has 53 exact bits, and 16 of those identify the bucket.
const CURSOR_OMITTED_RING_TOKEN_BITS: u32 = 27;
/// A `SCAN` cursor is congruent to its bucket generation's id modulo this prime.
const CURSOR_GENERATION_MODULUS: u64 = 65_521;

/// One page of keys in the order of their ring tokens, and the token at which the next page begins
/// (zero after the last page).
struct ScanPage {
    keys: Vec<Bytes>,
    next_token: u64,
    /// The key after which the page has ended, if it has not ended between two tokens.
    last_key: Option<Bytes>,
    /// The memory of the keys.
    _lease: ByteLease,
}

/// Compiles a glob pattern. Returns `None` for `*`, which matches all keys.
fn compile_glob(pattern: &[u8]) -> Result<Option<Glob>, Reply> {
    (pattern != b"*").then(|| Glob::new(pattern)).transpose()
}

fn syntax_error() -> Reply {
    Reply::error("syntax error")
}

fn parse_u64(text: &Bytes) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn matches_keyword(option: &[u8], word: &str) -> bool {
    option.eq_ignore_ascii_case(word.as_bytes())
}

/// Returns true for the options `SYNC` and `ASYNC` of `FLUSHDB`, which have no effect here.
fn is_sync_or_async_option(option: &Bytes) -> bool {
    matches_keyword(option, "async") || matches_keyword(option, "sync")
}

impl RedisSession {
    /// Runs a Redis command on several or all keys. The connection's earlier commands must have finished.
    pub(super) async fn on_keyspace_command(
        &self,
        command: KeyspaceCommand,
        args: &[Bytes],
    ) -> Result<PendingReply, Reply> {
        let database = self.selected_database().await?;
        let reply = match command {
            KeyspaceCommand::DbSize => self.count_keys(&database).await,
            KeyspaceCommand::Keys => return self.list_matching_keys(&database, &args[0]).await,
            KeyspaceCommand::Scan => self.on_scan(&database, args).await,
            KeyspaceCommand::RandomKey => self.random_key(&database).await,
            KeyspaceCommand::FlushDb | KeyspaceCommand::FlushAll
                if !matches!(args, [] | [_]) || !args.iter().all(is_sync_or_async_option) =>
            {
                Err(syntax_error())
            }
            KeyspaceCommand::FlushDb => self.flush_database(&database).await,
            KeyspaceCommand::FlushAll => {
                for number in self.frontend.key_queues.existing_databases(&self.caller).await? {
                    let database = self.database_by_number(number, Role::Write).await?;
                    self.flush_database(&database).await?;
                }
                Ok(Reply::OK)
            }
            KeyspaceCommand::Copy => self.on_copy(&database, args).await,
            KeyspaceCommand::Combine(operation) => {
                self.combine_sets(&database, operation, args, usize::MAX).await
            }
            KeyspaceCommand::SInterCard => self.on_sintercard(&database, args).await,
        };
        reply.map(PendingReply::Ready)
    }

    /// Returns the bucket generation in which the scan with this cursor began, and its id modulo
    /// `CURSOR_GENERATION_MODULUS`. Cursor 0 selects the current generation.
    async fn bucket_generation_of_cursor(
        &self,
        database: &Database,
        cursor: u64,
    ) -> Result<(Database, u64), Reply> {
        let ids = self.frontend.key_queues.bucket_generation_ids(&self.caller, database).await?;
        let matches = |id: &u64| {
            cursor == 0 || id % CURSOR_GENERATION_MODULUS == cursor % CURSOR_GENERATION_MODULUS
        };
        let message =
            "invalid cursor: it belongs to another or an earlier database; start again with 0";
        let id = ids.into_iter().find(matches).ok_or_else(|| Reply::error(message))?;
        Ok((database.pinned_to_generation(id), id % CURSOR_GENERATION_MODULUS))
    }

    async fn list_key_page(
        &self,
        database: &Database,
        from: u64,
        limit: u32,
    ) -> Result<ScanPage, Reply> {
        self.check_command_may_continue()?;
        let limit = limit.clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX);
        let expected = reserve_with_default_timeout(
            &self.frontend.page_pool.sub_pool_for_user(&self.caller.user),
            limit as usize * KEY_BYTES_MAX,
        )
        .await;
        let _expected = expected.ok_or_else(|| self.frontend.no_memory_error())?;
        let request = Request::Keys(KeysRequest {
            bucket: database.bucket.clone(),
            cursor: CursorScope::AnyListing.encode_cursor(&from.to_be_bytes()),
            limit,
            timeout_ms: NODE_REQUEST_TIMEOUT_MS,
            ..KeysRequest::default()
        });
        let response = self.frontend.key_queues.send_request(&self.caller, request).await;
        let Response::Keys(mut reply) = response.map_err(|error| error_reply(&error))? else {
            return Err(unexpected_response());
        };
        reply.cursor = reply.cursor.as_ref().map(unverified_cursor_position);
        // A listing resumes after the cursor's key, or at the cursor's ring token if it has no key.
        let next = |cursor: &Bytes| {
            let token = u64::from_be_bytes(*cursor.first_chunk()?);
            Some(if cursor.len() == 8 { token } else { token.wrapping_add(1) })
        };
        // A sorted bucket lists individual items, and the next page skips the rest of the last collection.
        // That key would be missed if its first items are all deleted, so check it separately.
        let mut keys: Vec<Bytes> = reply.items.into_iter().map(|item| item.key).collect();
        if database.kind.is_sorted {
            keys.extend(self.nonempty_key_at_cursor(database, reply.cursor.as_ref()).await?);
        }
        keys.dedup();
        Ok(ScanPage {
            _lease: self.charge_response_memory(argv_memory_bytes(&keys)),
            next_token: reply.cursor.as_ref().and_then(next).unwrap_or(0),
            keys,
            last_key: reply.cursor.filter(|cursor| cursor.len() > 8).map(|cursor| {
                let stored = cursor.slice(8..);
                if database.kind.is_sorted {
                    record_name::split_key_and_sort(&stored).0
                } else {
                    stored
                }
            }),
        })
    }

    async fn filter_by_glob(&self, mut keys: Vec<Bytes>, pattern: Option<Glob>) -> Vec<Bytes> {
        let Some(pattern) = pattern else {
            return keys;
        };
        let matching = move || {
            keys.retain(|key| pattern.matches(key));
            keys
        };
        self.frontend.key_queues.quotas.run_blocking(&self.caller.user, matching).await
    }

    /// Returns all keys of the database that match a glob pattern.
    async fn list_matching_keys(
        &self,
        database: &Database,
        pattern: &[u8],
    ) -> Result<PendingReply, Reply> {
        let pattern = compile_glob(pattern)?;
        let (database, _) = &self.bucket_generation_of_cursor(database, 0).await?;
        let mut found = Vec::new();
        let mut from = 0;
        // Wait for memory only before holding any, or concurrent listings could deadlock. If the wait times
        // out, a small reply still fits.
        let pool = &self.caller.reply_pool;
        let reserved = timeout(MEMORY_WAIT_TIMEOUT, pool.reserve(0)).await;
        let mut lease = reserved.unwrap_or_else(|_| pool.reserve_without_waiting(0));
        loop {
            let page = self.list_key_page(database, from, PAGE_KEYS_MAX).await?;
            let keys = self.filter_by_glob(page.keys, pattern.clone()).await;
            let bytes = argv_memory_bytes(&keys) + keys.len() * size_of::<Reply>();
            self.frontend.check_reply_size(lease.bytes() + bytes)?;
            if !lease.try_grow(bytes) {
                return Err(self.frontend.no_memory_error());
            }
            // Copy, because a slice would keep its whole page alive.
            found.extend(keys.iter().map(|key| Reply::Bulk(Bytes::copy_from_slice(key))));
            if page.next_token == 0 {
                return Ok(PendingReply::Leased(Reply::Array(found), lease));
            }
            from = page.next_token;
        }
    }

    async fn count_keys(&self, database: &Database) -> Result<Reply, Reply> {
        let (database, _) = &self.bucket_generation_of_cursor(database, 0).await?;
        let mut count = 0;
        let mut from = 0;
        loop {
            let page = self.list_key_page(database, from, PAGE_KEYS_MAX).await?;
            count += page.keys.len();
            from = page.next_token;
            if from == 0 {
                return Ok(Reply::from_count(count));
            }
        }
    }

    /// Returns the keys from a cursor of `SCAN` on, and the next cursor.
    ///
    /// A cursor denotes a small token range, and the next call resumes at the start of the range in which
    /// this call ended. The last key is omitted, because the next call returns it.
    async fn keys_from_cursor(
        &self,
        database: &Database,
        cursor: u64,
        limit: u32,
    ) -> Result<(Vec<Bytes>, u64), Reply> {
        let mut keys = Vec::new();
        let mut from = cursor << CURSOR_OMITTED_RING_TOKEN_BITS;
        loop {
            let page = self.list_key_page(database, from, limit).await?;
            keys.extend(page.keys);
            if page.next_token == 0 {
                return Ok((keys, 0));
            }
            let next = (page.next_token - u64::from(page.last_key.is_some()))
                >> CURSOR_OMITTED_RING_TOKEN_BITS;
            if cursor < next {
                keys.retain(|key| Some(key) != page.last_key.as_ref());
                return Ok((keys, next));
            }
            from = page.next_token;
        }
    }

    async fn on_scan(&self, database: &Arc<Database>, args: &[Bytes]) -> Result<Reply, Reply> {
        let given = parse_u64(&args[0]).filter(|given| {
            (given / CURSOR_GENERATION_MODULUS).leading_zeros() >= CURSOR_OMITTED_RING_TOKEN_BITS
        });
        let given = given.ok_or_else(|| Reply::error("invalid cursor"))?;
        let (database, remainder) = &self.bucket_generation_of_cursor(database, given).await?;
        let from = given / CURSOR_GENERATION_MODULUS;
        let mut limit = 10;
        let mut pattern = None;
        let mut kind = None;
        for option in args[1..].chunks(2) {
            let [name, value] = option else {
                return Err(syntax_error());
            };
            if matches_keyword(name, "match") {
                pattern = Some(value);
            } else if matches_keyword(name, "count") {
                let count = parse_u64(value).filter(|count| *count != 0);
                let invalid = || Reply::error("value is not an integer or out of range");
                limit = u32::try_from(count.ok_or_else(invalid)?).unwrap_or(PAGE_KEYS_MAX);
            } else if matches_keyword(name, "type") {
                kind = Some(value.to_ascii_lowercase());
            } else {
                return Err(syntax_error());
            }
        }
        let pattern = compile_glob(pattern.map_or(b"*", |pattern| pattern))?;
        let (keys, next) = self.keys_from_cursor(database, from, limit).await?;
        let mut keys = self.filter_by_glob(keys, pattern).await;
        if let Some(kind) = kind {
            let kinds = self.run_on_each_key(database, &TYPE, &keys).await;
            if let Some(error) = kinds.iter().find(|kind| matches!(kind, Reply::Error(_))) {
                return Err(error.clone());
            }
            let has_type =
                |reply: &Reply| matches!(reply, Reply::Simple(found) if found.as_bytes() == kind);
            let mut kinds = kinds.iter().map(has_type);
            keys.retain(|_| kinds.next() == Some(true));
        }
        let next = if next == 0 { 0 } else { next * CURSOR_GENERATION_MODULUS + remainder };
        let next = Reply::bulk_text(next.to_string());
        Ok(Reply::Array(vec![next, Reply::bulk_array(&keys)]))
    }

    /// Runs a command on each key, with the key as its only argument. Stops at an error.
    pub(super) async fn run_on_each_key(
        &self,
        database: &Database,
        command: &CommandSpec,
        keys: &[Bytes],
    ) -> Vec<Reply> {
        if !database.kind.is_sorted {
            return self
                .run_command_per_record(
                    database,
                    command,
                    keys.iter().cloned().map(Name::from_key).collect(),
                )
                .await;
        }
        let mut replies = Vec::with_capacity(keys.len());
        for key in keys {
            match self.run_collection_command(database, command, key, &[]).await {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    replies.push(error);
                    break;
                }
            }
        }
        replies
    }

    async fn random_key(&self, database: &Arc<Database>) -> Result<Reply, Reply> {
        let random_token = self.frontend.key_queues.random_u64();
        for mut from in [random_token, 0] {
            // Keep fetching pages: a page can be empty although keys follow, if other buckets have
            // many records.
            loop {
                let page = self.list_key_page(database, from, PAGE_KEYS_MAX).await?;
                let any =
                    usize::try_from(random_token % page.keys.len().max(1) as u64).unwrap_or(0);
                match (page.keys.get(any), page.next_token) {
                    (Some(key), _) => return Ok(Reply::Bulk(key.clone())),
                    (None, 0) => break,
                    (None, next) => from = next,
                }
            }
        }
        Ok(Reply::Nil)
    }

    async fn flush_database(&self, database: &Arc<Database>) -> Result<Reply, Reply> {
        let entry = self.begin_audit_entry(format!("flush {}", database.bucket))?;
        let outcome = self.delete_all_keys(database).await;
        if let Err(Reply::Error(why)) = &outcome {
            entry.log_outcome(Some(why));
        } else {
            entry.log_outcome(None);
        }
        outcome
    }

    async fn delete_all_keys(&self, database: &Arc<Database>) -> Result<Reply, Reply> {
        // Carry each page's result over, so that a later error reports that some keys may have been deleted.
        let mut replies = Vec::new();
        let mut from = 0;
        loop {
            match self.list_key_page(database, from, PAGE_KEYS_MAX).await {
                Ok(page) => {
                    replies.extend(self.run_on_each_key(database, &DEL, &page.keys).await);
                    from = page.next_token;
                }
                Err(error) => replies.push(error),
            }
            let joined = combine_replies(replies, ReplyCombiner::Ok, true);
            if joined != Reply::OK {
                return Err(joined);
            }
            if from == 0 {
                return Ok(joined);
            }
            replies = vec![joined];
        }
    }

    pub(super) async fn read_key(
        &self,
        database: &Database,
        key: Bytes,
    ) -> Result<GetReply, Reply> {
        let get = Request::Get(GetRequest {
            bucket: database.bucket.clone(),
            key,
            sort: Some(Bytes::new()),
            timeout_ms: NODE_REQUEST_TIMEOUT_MS,
            ..GetRequest::default()
        });
        let response = self.frontend.key_queues.send_request(&self.caller, get).await;
        let Response::Got(reply) = response.map_err(|error| error_reply(&error))? else {
            return Err(unexpected_response());
        };
        Ok(reply)
    }

    /// `COPY FROM TO [DB N] [REPLACE]`: one atomic step on each of the two keys.
    async fn on_copy(&self, database: &Arc<Database>, args: &[Bytes]) -> Result<Reply, Reply> {
        database.kind.check_plain_value_bucket("copy")?;
        let mut target = self.client.database;
        let mut replaces = false;
        let mut options = args[2..].iter();
        while let Some(option) = options.next() {
            if matches_keyword(option, "replace") {
                replaces = true;
            } else if matches_keyword(option, "db") {
                let number = options.next().and_then(parse_u64);
                let number = number.and_then(|number| u32::try_from(number).ok());
                let invalid = || Reply::error("value is not an integer or out of range");
                let number = number.ok_or_else(invalid)?;
                if number >= REDIS_DATABASES {
                    return Err(Reply::error("DB index is out of range"));
                }
                target = number;
            } else {
                return Err(syntax_error());
            }
        }
        let target = self.database_by_number(target, Role::Write).await?;
        target.kind.check_plain_value_bucket("copy")?;
        if args[0] == args[1] && target.bucket == database.bucket {
            return Err(Reply::error("source and destination objects are the same"));
        }
        let found = self.read_key(database, args[0].clone()).await?.siblings;
        let version = match &found[..] {
            [] => return Ok(Reply::Integer(0)),
            [version] => version,
            more => return Err(key_siblings_error(more.len())),
        };
        let _lease = self.charge_response_memory(version.value.as_ref().map_or(0, Bytes::len));
        let step = KeyCommand::for_copy_destination(version.clone(), replaces);
        let destination = Name::from_key(args[1].clone());
        Ok(await_single_reply(self.frontend.key_queues.submit_key_commands(
            &self.caller,
            &target,
            destination,
            vec![step],
            None,
        ))
        .await)
    }

    /// `MEMORY USAGE KEY`: the bytes that each replica stores for a key.
    pub(super) async fn on_memory_usage(&self, args: &[Bytes]) -> Result<Reply, Reply> {
        let database = &self.selected_database().await?;
        let Some(key) = args.get(1).filter(|_| matches_keyword(&args[0], "usage")) else {
            return Err(Reply::error("only MEMORY USAGE is supported"));
        };
        let found = self.read_key(database, key.clone()).await?.siblings;
        let bytes = |value: Bytes| Reply::from_count(key.len() + value.len());
        let mut values = found.into_iter().filter_map(|version| version.value);
        Ok(values.next().map_or(Reply::Nil, bytes))
    }

    pub(super) async fn on_object(&self, args: &[Bytes]) -> Result<Reply, Reply> {
        let database = &self.selected_database().await?;
        let [subcommand, key] = args else {
            return Err(Reply::wrong_arity_error("object"));
        };
        if !matches_keyword(subcommand, "encoding") && !matches_keyword(subcommand, "refcount") {
            let message = "only OBJECT ENCODING and OBJECT REFCOUNT are supported";
            return Err(Reply::error(message));
        }
        let kind = self.run_on_each_key(database, &TYPE, std::slice::from_ref(key)).await;
        let encoding = match kind.first() {
            None | Some(Reply::Simple("none")) => return Ok(Reply::Nil),
            Some(Reply::Simple("string")) => "raw",
            Some(Reply::Simple("hash" | "set")) => "hashtable",
            Some(Reply::Simple("zset")) => "skiplist",
            Some(Reply::Simple(_)) => "quicklist",
            Some(error) => return Err(error.clone()),
        };
        Ok(if matches_keyword(subcommand, "encoding") {
            Reply::bulk_text(encoding)
        } else {
            Reply::Integer(1)
        })
    }

    async fn combine_sets(
        &self,
        database: &Arc<Database>,
        operation: SetOperation,
        keys: &[Bytes],
        members_max: usize,
    ) -> Result<Reply, Reply> {
        // A repeated key changes nothing, unless it repeats the first key of a difference.
        let mut seen = BTreeSet::new();
        let (first, rest) = keys.split_at(usize::from(operation == SetOperation::Difference));
        let rest = rest.iter().filter(|key| seen.insert(*key));
        let keys: Vec<_> = first.iter().chain(rest).cloned().collect();
        drop(seen);
        // Combine the sets one at a time, so that only the partial result and one more set are in memory.
        let mut sets: Vec<Reply> = Vec::new();
        let quotas = &self.frontend.key_queues.quotas;
        let pool = quotas.partial_set_pool.sub_pool_for_user(&self.caller.user);
        let mut lease = pool.reserve_without_waiting(0);
        let mut count = 0;
        while let Some(key) = keys.get(count).map(std::slice::from_ref) {
            count += 1;
            self.check_command_may_continue()?;
            sets.extend(self.run_on_each_key(database, &SMEMBERS, key).await);
            let members_max = if count == keys.len() { members_max } else { usize::MAX };
            let new_set = self.charge_response_memory(sets.last().map_or(0, Reply::memory_bytes));
            let work = move || operation.apply_set_operation(sets, members_max);
            let combined = quotas.run_blocking(&self.caller.user, work).await?;
            drop(new_set);
            let bytes = combined.memory_bytes();
            self.frontend.check_reply_size(bytes)?;
            if count == keys.len() {
                return Ok(combined);
            }
            sets = vec![combined];
            if !try_reserve_reply_memory(&mut lease, bytes) {
                // Start again, because operations that hold memory while waiting for more could deadlock.
                // The lease at least doubles, which limits the number of attempts.
                let needed = bytes.max(2 * lease.bytes()).min(self.frontend.reply_bytes_max());
                sets.clear();
                count = 0;
                drop(lease);
                lease = pool.reserve(needed).await;
            }
        }
        Err(unexpected_response())
    }

    /// `SINTERCARD COUNT KEY... [LIMIT N]`: counts the members that all the sets have in common.
    async fn on_sintercard(
        &self,
        database: &Arc<Database>,
        args: &[Bytes],
    ) -> Result<Reply, Reply> {
        let count = parse_u64(&args[0]).and_then(|count| usize::try_from(count).ok());
        let positive = || Reply::error("numkeys should be greater than 0");
        let count = count.filter(|count| *count > 0).ok_or_else(positive)?;
        if args.len() - 1 < count {
            let message = "Number of keys can't be greater than number of args";
            return Err(Reply::error(message));
        }
        let (keys, options) = args[1..].split_at(count);
        let members_max = match options {
            [] => usize::MAX,
            [name, limit] if matches_keyword(name, "limit") => {
                let limit = parse_u64(limit).and_then(|limit| usize::try_from(limit).ok());
                match limit.ok_or_else(|| Reply::error("LIMIT can't be negative"))? {
                    0 => usize::MAX,
                    limit => limit,
                }
            }
            _ => return Err(syntax_error()),
        };
        let common =
            self.combine_sets(database, SetOperation::Intersection, keys, members_max).await?;
        let Reply::Set(members) = common else {
            return Err(unexpected_response());
        };
        Ok(Reply::from_count(members.len()))
    }

    /// `QUORATE.GET KEY`: all values, and the context that a write needs to replace them.
    pub(super) async fn get_siblings(&self, key: &Bytes) -> Result<Reply, Reply> {
        let database = &self.selected_database().await?;
        let found = self.read_key(database, key.clone()).await?;
        let values: Vec<Bytes> = found.siblings.into_iter().filter_map(|v| v.value).collect();
        let context = found.context.map(|context| Context::from_bytes(context).to_text());
        let context = context.map(Bytes::from);
        let context = context.as_ref();
        Ok(Reply::Array(vec![Reply::bulk_array(&values), Reply::bulk_or_nil(context)]))
    }

    /// `QUORATE.PUT KEY VALUE [CONTEXT]`: replaces the values that the context covers.
    pub(super) async fn causal_put(&self, args: &[Bytes]) -> Result<Reply, Reply> {
        let database = &self.selected_database().await?;
        let (key, value, context) = match args {
            [key, value] => (key, value, None),
            [key, value, text] => {
                let context =
                    std::str::from_utf8(text).ok().and_then(|t| Context::from_text(t).ok());
                let context = context.ok_or_else(|| Reply::error("invalid context"))?;
                (key, value, Some(context.as_bytes().clone()))
            }
            _ => return Err(syntax_error()),
        };
        check_key_length(key)?;
        let name = Name::from_key(key.clone());
        let steps = vec![KeyCommand::put_with_causal_context(value.clone(), context)];
        let receiver =
            self.frontend.key_queues.submit_key_commands(&self.caller, database, name, steps, None);
        Ok(await_single_reply(receiver).await)
    }
}

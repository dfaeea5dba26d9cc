//! Finds the keys for an incremental backup in the change feed, which avoids listing the whole bucket.

use std::{
    collections::BTreeSet,
    iter,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_client::{Client, Cursor, raw};
use quorate_model::cursor::ListingCursors;
use quorate_ring::Token;
use quorate_wire::{BucketInfo, KeyItem, Mode, Name};

use super::{
    manifest::KeySortPosition,
    read::{BackupChain, DELETION_MARKER_HASH},
    series::elapsed_since_timestamp,
};
use crate::{environment::Environment, record::ClusterTimeAtStart};

/// Above this many changed keys, listing the whole bucket is no slower and needs less memory.
const CHANGED_KEYS_MAX: usize = 1_000_000;
/// After this many consecutive stalled feed pages, the backup lists the whole bucket instead.
const STALLED_FEED_PAGES_MAX: u32 = 20;

/// Returns a feed cursor for all future changes. `None` if the bucket has no feed, or the request fails.
pub(super) async fn current_feed_cursor(client: &Client, bucket: &BucketInfo) -> Option<Cursor> {
    if bucket.feed_ms == 0 {
        return None;
    }
    let mut feed = client.bucket(&bucket.name).feed().from_now().wait(Duration::ZERO);
    Some(feed.next().await.ok()?.cursor)
}

/// Returns the keys that have changed since the newest backup of `chain`, and the new feed cursor. Returns
/// `None` if the change feed is unusable, in which case the caller must list the whole bucket.
pub(super) async fn keys_changed_since_backup(
    env: &dyn Environment,
    client: &Client,
    chain: &BackupChain,
    bucket: &BucketInfo,
) -> Option<(BTreeSet<KeySortPosition>, Cursor)> {
    // A counter changes when increments expire. The feed reports that late, and the base has only the total.
    if bucket.mode == Mode::Counter {
        return None;
    }
    let manifest = chain.newest_manifest();
    let name = &bucket.name;
    let earlier =
        manifest.bucket(name).filter(|part| part.unreadable.is_empty() && bucket.feed_ms > 0)?;
    let cursor = Cursor::from_text(earlier.feed_cursor.as_ref()?).ok()?;
    let mut feed = client.bucket(name).feed().cursor(Some(&cursor)).wait(Duration::ZERO);
    let mut changed = BTreeSet::new();
    let mut stalled = 0;
    let why = loop {
        let page = match raw::feed(&mut feed).await {
            Ok(page) => page,
            Err(error) => break error.code().to_string(),
        };
        // An unresponsive node may hold a write that the base backup missed and that is now acknowledged.
        if !page.unresponsive.is_empty() {
            break format!("no response from {}", page.unresponsive.join(", "));
        }
        stalled = if page.stalled { stalled + 1 } else { 0 };
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let names =
            page.changes.iter().map(|change| Name::new(copy(&change.key), copy(&change.sort)));
        changed.extend(names.map(|key| manifest.key_sort_position(name, key)));
        if page.current && !has_run_since(client, &manifest.began).await {
            break "all nodes have restarted since the last backup".to_owned();
        } else if page.current {
            return Some((changed, Cursor::from_bytes(page.cursor)));
        } else if changed.len() > CHANGED_KEYS_MAX || stalled > STALLED_FEED_PAGES_MAX {
            break "the backup could not catch up with it".to_owned();
        }
    };
    env.note(&format!(
        "the change feed of bucket {name} cannot be used ({why}); listing all its keys instead"
    ));
    None
}

/// True if some node has been running since the RFC 3339 time `began`.
///
/// Otherwise all nodes may have been restored from snapshots and started without `--from-snapshot`. No node
/// could notice that, so the feed would omit the changes that were rolled back.
async fn has_run_since(client: &Client, began: &str) -> bool {
    let time = ClusterTimeAtStart::fetch_from_cluster(client, Instant::now(), None).await.ok();
    let Some(elapsed) = time.and_then(|time| elapsed_since_timestamp(began, time.now_ms())) else {
        return false;
    };
    let nodes = client.admin().status().await.map_or_default(|status| status.nodes);
    nodes.iter().any(|node| node.version.is_some() && elapsed.as_secs() <= node.uptime_seconds)
}

/// Emulates a bucket listing by merging the base backups' keys with the `changed` keys. Changed keys get the
/// digest 0 (no values), which forces a read. Each item comes with the listing cursor that resumes after it.
pub(super) fn merge_with_base_backup_keys<'a>(
    chain: &'a BackupChain,
    bucket: &'a BucketInfo,
    cursors: ListingCursors,
    changed: BTreeSet<KeySortPosition>,
) -> impl Iterator<Item = (KeyItem, Bytes)> + 'a {
    let mut indexed = chain
        .index_entries(&bucket.name)
        .filter(|(_, indexed)| indexed.hash != DELETION_MARKER_HASH)
        .peekable();
    let mut changed = changed.into_iter().peekable();
    let listed = iter::from_fn(move || {
        let unchanged =
            indexed.next_if(|(position, _)| changed.peek().is_none_or(|next| position < next));
        let unchanged = unchanged
            .map(|(position, indexed)| (position, indexed.summary.map(|summary| summary.digest)));
        unchanged.or_else(|| {
            let position = changed.next()?;
            indexed.next_if(|(there, _)| *there == position);
            Some((position, Some(0)))
        })
    });
    listed.map(move |(((token, _), name), digest): (((Token, _), Name), _)| {
        let cursor = cursors.after_key(token.get(), &name);
        (KeyItem { key: name.key, sort: name.sort, digest, values: None }, cursor)
    })
}

//! Uses a bucket's feed for incremental backups, so that the cluster's work follows what has changed.

use std::{collections::BTreeSet, iter, time::Duration};

use bytes::Bytes;
use quorate_client::{Client, Cursor, raw};
use quorate_core::{listing_cursor, message::BucketId, storage::RecordKey};
use quorate_ring::Token;
use quorate_wire::{BucketInfo, KeyItem, Mode, Name, name};

use super::{
    manifest::KeyPosition,
    read::{BackupChain, DELETED_HASH},
};
use crate::cli::terminal::output::note;

/// With more changed keys than this, a listing is no dearer, and needs less memory.
const CHANGED_KEYS_MAX: usize = 1_000_000;
/// The feed is given up after this many pages in a row that are stalled.
const STALLED_PAGES_MAX: u32 = 20;

/// Returns a cursor for all that changes from now on. `None` if the bucket has no feed, or that fails.
pub(super) async fn cursor_now(client: &Client, bucket: &BucketInfo) -> Option<Cursor> {
    let mut feed = Some(client.feed(&bucket.name))
        .filter(|_| bucket.feed_ms > 0)?
        .from_now()
        .wait(Duration::ZERO);
    Some(feed.next().await.ok()?.cursor)
}

/// Returns the keys that have changed since the newest backup of `chain`, and the cursor after them. `None`
/// if the feed cannot tell. The bucket must then be listed.
pub(super) async fn since_backup(
    client: &Client,
    chain: &BackupChain,
    bucket: &BucketInfo,
) -> Option<(BTreeSet<KeyPosition>, Cursor)> {
    // The feed reports late that a part of a counter has expired, and the earlier backup has only the sum.
    if bucket.mode == Mode::Counter {
        return None;
    }
    let manifest = chain.newest();
    let name = &bucket.name;
    let earlier = manifest
        .bucket(name)
        .filter(|part| part.unreadable.is_empty() && bucket.feed_ms > 0)?;
    let cursor = Cursor::from_text(earlier.feed_cursor.as_ref()?).ok()?;
    let mut feed = client.feed(name).cursor(Some(&cursor)).wait(Duration::ZERO);
    let mut changed = BTreeSet::new();
    let mut stalled = 0;
    let why = loop {
        let page = match raw::feed(&mut feed).await {
            Ok(page) => page,
            Err(error) => break error.code().to_string(),
        };
        // A silent node may have a write that the earlier backup has missed, and that is acknowledged by now.
        if !page.unresponsive.is_empty() {
            break format!("no response from {}", page.unresponsive.join(", "));
        }
        stalled = if page.stalled { stalled + 1 } else { 0 };
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let names = page
            .changes
            .iter()
            .map(|change| Name::new(copy(&change.key), copy(&change.sort)));
        changed.extend(names.map(|key| manifest.position(name, key)));
        if page.current {
            return Some((changed, Cursor::from_bytes(page.cursor)));
        } else if changed.len() > CHANGED_KEYS_MAX || stalled > STALLED_PAGES_MAX {
            break "the backup could not catch up with it".to_owned();
        }
    };
    note(&format!(
        "the change feed of bucket {name} cannot be used ({why}); listing all its keys instead"
    ));
    None
}

/// Returns what a listing would: the keys of the earlier backups, and the changed ones, whose digest is that
/// of no values. Each comes with the cursor of a listing that has stopped there.
pub(super) fn listing<'a>(
    chain: &'a BackupChain,
    bucket: &'a BucketInfo,
    id: BucketId,
    changed: BTreeSet<KeyPosition>,
) -> impl Iterator<Item = (KeyItem, Bytes)> + 'a {
    let mut indexed = chain
        .index_entries(&bucket.name)
        .filter(|(_, indexed)| indexed.hash != DELETED_HASH)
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
    listed.map(
        move |(((token, _), Name { key, sort }), digest): (((Token, _), _), _)| {
            let stored = if bucket.sorted {
                name::encode_item(&key, &sort)
            } else {
                key.clone()
            };
            let cursor = listing_cursor(
                chain.newest().seed,
                &RecordKey::new(token.get(), id, stored),
            );
            (
                KeyItem {
                    key,
                    sort,
                    digest,
                    values: None,
                },
                cursor,
            )
        },
    )
}

//! Remembers which versions of each key a session has seen. Pure.
//!
//! For each key it keeps the contexts that the next read must cover. The context of that read then
//! replaces them. The context of a write replaces the one that the write was sent with. If there
//! are too many keys, the least recently used ones are forgotten.

use std::num::NonZeroUsize;

use bytes::Bytes;
use lru::LruCache;

use crate::ids::{Context, OpId};
use quorate_wire::{SeenKey, request::SEEN_MAX};

/// A bucket, a key and a sort key.
pub(crate) type BucketKey = (String, Bytes, Bytes);

/// A causal context that the session has seen. Later reads of the key must be at least as new.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) context: Context,
    /// True if the key's replicas have the versions in this context; false if perhaps only fallbacks do.
    pub(crate) settled: bool,
    /// True if the context covers values that the application has not seen. No write may replace them.
    pub(crate) unread: bool,
}

/// The causal contexts that a session has seen for one key: the lower bound for its later reads.
#[derive(Debug, Default)]
struct Floor {
    marks: Vec<Mark>,
    /// The number of writes to this key in progress. Each will add a causal context when it is acknowledged.
    writing: usize,
}

/// The error of a read that misses versions which the session has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StaleRead;

/// The error of a write to a key for which the session holds too many causal contexts. A read must
/// merge them first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full;

/// All keys and contexts of a session.
#[derive(Debug)]
pub(crate) struct Seen {
    floors: LruCache<BucketKey, Floor>,
    /// By operation id, the causal context of a write's first attempt. A repeat must send the same context.
    attempts: LruCache<OpId, Option<Context>>,
}

impl Seen {
    pub(crate) fn new(keys_max: NonZeroUsize) -> Self {
        // `LruCache::new` would allocate for all keys at once, and most sessions see few.
        let mut floors = LruCache::unbounded();
        let mut attempts = LruCache::unbounded();
        floors.resize(keys_max);
        attempts.resize(keys_max);
        Self { floors, attempts }
    }

    /// Returns the causal context of the first attempt with this operation id. If this is the first
    /// attempt, stores `context` and returns it.
    pub(crate) fn first_context(&mut self, id: OpId, context: Option<Context>) -> Option<Context> {
        self.attempts.get_or_insert(id, || context).clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.floors.len()
    }

    /// Returns the causal contexts seen for a key. The next read must be at least as new as each of them.
    pub(crate) fn marks(&mut self, name: &BucketKey) -> Vec<Mark> {
        let floor = self.floors.get(name);
        floor.map(|floor| floor.marks.clone()).unwrap_or_default()
    }

    /// Records the causal context that a read returned. It replaces `sent`, the contexts that were
    /// sent with that read.
    pub(crate) fn read(
        &mut self,
        name: &BucketKey,
        sent: &[Mark],
        context: Option<&Context>,
    ) -> Result<(), StaleRead> {
        let Some(context) = context else {
            if sent.iter().any(|mark| !mark.settled) {
                return Err(StaleRead);
            }
            // All replicas agree that the key is unknown: it was deleted, and its tombstone
            // collected.
            self.replace(name, sent, None);
            return Ok(());
        };
        let mark = Mark {
            context: context.clone(),
            settled: true,
            unread: false,
        };
        self.replace(name, sent, Some(mark));
        Ok(())
    }

    /// Records that the application never saw the values that this causal context covers.
    pub(crate) fn unread(&mut self, name: &BucketKey, context: Option<&Bytes>) {
        let marks = self
            .floors
            .get_mut(name)
            .into_iter()
            .flat_map(|floor| &mut floor.marks);
        for mark in marks {
            mark.unread |= Some(mark.context.as_bytes()) == context;
        }
    }

    /// Returns true if one more write keeps the key's causal contexts within the number that a read
    /// may carry.
    pub(crate) fn has_room(&self, name: &BucketKey) -> bool {
        let floor = self.floors.peek(name);
        floor.is_none_or(|floor| floor.marks.len() + floor.writing < SEEN_MAX)
    }

    /// Counts a write to this key as in progress, and returns the causal context to send with it, if any.
    pub(crate) fn register_write(&mut self, name: &BucketKey) -> Result<Option<Context>, Full> {
        if !self.has_room(name) {
            return Err(Full);
        }
        let floor = self.touch(name);
        floor.writing += 1;
        let read = floor.marks.iter().rfind(|mark| !mark.unread);
        Ok(read.map(|mark| mark.context.clone()))
    }

    /// Stops counting a write to this key as in progress, whatever its outcome.
    pub(crate) fn end_write(&mut self, name: &BucketKey) {
        if let Some(floor) = self.floors.get_mut(name) {
            floor.writing = floor.writing.saturating_sub(1);
            if floor.marks.is_empty() && floor.writing == 0 {
                self.forget(name);
            }
        }
    }

    /// Records the acknowledgement of a write: the new context replaces the one that was sent.
    pub(crate) fn wrote(&mut self, name: &BucketKey, sent: Option<&Context>, mark: Mark) {
        let old = self.floors.get(name).map(|floor| &floor.marks[..]);
        let old = old.unwrap_or_default().iter();
        let replaced: Vec<Mark> = old
            .filter(|mark| Some(&mark.context) == sent)
            .cloned()
            .collect();
        self.replace(name, &replaced, Some(mark));
    }

    pub(crate) fn forget(&mut self, name: &BucketKey) {
        self.floors.pop(name);
    }

    fn replace(&mut self, name: &BucketKey, old: &[Mark], new: Option<Mark>) {
        if new.is_none() && !self.floors.contains(name) {
            return;
        }
        let floor = self.touch(name);
        floor.marks.retain(|mark| !old.contains(mark));
        if let Some(new) = new
            && !floor.marks.contains(&new)
        {
            floor.marks.push(new);
        }
        if floor.marks.is_empty() && floor.writing == 0 {
            self.forget(name);
        }
    }

    /// Returns the session's state for a key, and marks the key as the most recently used.
    fn touch(&mut self, name: &BucketKey) -> &mut Floor {
        self.floors.get_or_insert_mut(name.clone(), Floor::default)
    }

    /// Returns every key with its causal contexts, the most recently used key last.
    pub(crate) fn to_keys(&self) -> Vec<SeenKey> {
        let floors = self.floors.iter().rev();
        floors
            .filter(|(_, floor)| !floor.marks.is_empty())
            .map(|((bucket, key, sort), floor)| SeenKey {
                bucket: bucket.clone(),
                key: key.clone(),
                sort: sort.clone(),
                settled: floor.marks.iter().all(|mark| mark.settled),
                unread: floor.marks.iter().any(|mark| mark.unread),
                contexts: floor
                    .marks
                    .iter()
                    .map(|mark| mark.context.as_bytes().clone())
                    .collect(),
            })
            .collect()
    }

    /// Adds the keys and causal contexts that another session has seen.
    pub(crate) fn add(&mut self, keys: Vec<SeenKey>) {
        for seen in keys {
            let name = (seen.bucket, seen.key, seen.sort);
            for context in seen.contexts {
                let mark = Mark {
                    context: Context::from_bytes(context),
                    settled: seen.settled,
                    unread: seen.unread,
                };
                self.replace(&name, &[], Some(mark));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(key: &'static str) -> BucketKey {
        (
            "b".to_owned(),
            Bytes::from_static(key.as_bytes()),
            Bytes::new(),
        )
    }

    fn context(text: &'static str) -> Context {
        Context::from_bytes(Bytes::from_static(text.as_bytes()))
    }

    fn mark(text: &'static str) -> Mark {
        Mark {
            context: context(text),
            settled: true,
            unread: false,
        }
    }

    #[test]
    fn a_read_has_to_cover_what_was_read_and_written_before() {
        let mut seen = Seen::new(10.try_into().unwrap());
        let k = name("k");
        assert!(seen.marks(&k).is_empty());
        seen.read(&k, &[], Some(&context("1"))).unwrap();
        assert_eq!(seen.marks(&k), [mark("1")]);
        // A write replaces the context that it was sent with, and no other.
        assert_eq!(seen.register_write(&k), Ok(Some(context("1"))));
        seen.wrote(&k, Some(&context("1")), mark("2"));
        seen.end_write(&k);
        assert_eq!(seen.marks(&k), [mark("2")]);
        seen.wrote(&k, None, mark("3"));
        assert_eq!(seen.marks(&k), [mark("2"), mark("3")]);
        let sent = seen.marks(&k);
        // A read does not cover a write that was acknowledged while the read was in progress.
        seen.wrote(&k, None, mark("4"));
        seen.read(&k, &sent, Some(&context("5"))).unwrap();
        assert_eq!(seen.marks(&k), [mark("4"), mark("5")]);
    }

    #[test]
    fn nothing_on_any_replica_is_believed_unless_only_fallbacks_had_it() {
        let mut seen = Seen::new(10.try_into().unwrap());
        let k = name("k");
        seen.wrote(&k, None, mark("1"));
        let sent = seen.marks(&k);
        assert_eq!(seen.read(&k, &sent, None), Ok(()));
        assert_eq!(seen.len(), 0);
        let hinted = Mark {
            context: context("2"),
            settled: false,
            unread: false,
        };
        seen.wrote(&k, None, hinted);
        let sent = seen.marks(&k);
        assert_eq!(seen.read(&k, &sent, None), Err(StaleRead));
        assert_eq!(seen.marks(&k), sent);
        seen.read(&k, &sent, Some(&context("3"))).unwrap();
        assert_eq!(seen.marks(&k), [mark("3")]);
    }

    #[test]
    fn the_key_that_was_not_used_for_longest_is_forgotten() {
        let mut seen = Seen::new(2.try_into().unwrap());
        for key in ["a", "b"] {
            seen.wrote(&name(key), None, mark("1"));
        }
        assert_eq!(seen.marks(&name("a")), [mark("1")]);
        seen.wrote(&name("c"), None, mark("1"));
        assert!(seen.marks(&name("b")).is_empty());
        assert_eq!(seen.marks(&name("a")), [mark("1")]);
        assert_eq!(seen.len(), 2);
    }

    #[test]
    fn no_more_writes_of_a_key_begin_than_a_read_can_cover() {
        let mut seen = Seen::new(10.try_into().unwrap());
        let k = name("k");
        for _ in 0..SEEN_MAX {
            assert_eq!(seen.register_write(&k), Ok(None));
        }
        assert_eq!(seen.register_write(&k), Err(Full));
        for _ in 0..SEEN_MAX {
            seen.end_write(&k);
        }
        assert_eq!(seen.len(), 0);
    }

    #[test]
    fn what_was_seen_can_be_handed_on() {
        let mut seen = Seen::new(10.try_into().unwrap());
        for (key, text) in [("a", "1"), ("b", "2"), ("a", "3")] {
            seen.wrote(&name(key), None, mark(text));
        }
        let mut other = Seen::new(10.try_into().unwrap());
        other.add(seen.to_keys());
        for key in ["a", "b", "c"] {
            assert_eq!(other.marks(&name(key)), seen.marks(&name(key)));
        }
    }
}

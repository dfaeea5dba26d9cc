//! Tracks which versions of each key a session has seen. Performs no I/O.
//!
//! For each key it keeps the contexts that the next read must cover. The context of that read then
//! replaces them. The context of a write replaces the one that the write was sent with. If there
//! are too many keys, the least recently used ones are forgotten.

use std::num::NonZeroUsize;

use bytes::Bytes;
use lru::LruCache;

use crate::contexts_and_ids::{Context, OpId};
use quorate_wire::{KeyContexts, request::SESSION_CONTEXTS_MAX};

/// A bucket, a key and a sort key.
pub(crate) type BucketKey = (String, Bytes, Bytes);

/// A causal context that the session has seen. Later reads of the key must be at least as new.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObservedContext {
    pub(crate) context: Context,
    /// True if the key's replicas have the versions in this context; false if perhaps only fallbacks do.
    pub(crate) on_owners: bool,
    /// True if the context covers values that the application has not seen. No write may replace them.
    pub(crate) has_unread_values: bool,
}

/// The causal contexts that a session has seen for one key: the lower bound for its later reads.
#[derive(Debug, Default)]
struct CachedKeyContexts {
    contexts: Vec<ObservedContext>,
    /// The number of writes to this key in progress. Each will add a causal context when it is acknowledged.
    writes_in_flight: usize,
}

/// The error of a read that misses versions which the session has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StaleReadError;

/// The error of a write to a key for which the session holds too many causal contexts. A read must
/// merge them first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooManyContexts;

/// All keys and contexts of a session.
#[derive(Debug)]
pub(crate) struct ContextCache {
    keys: LruCache<BucketKey, CachedKeyContexts>,
    /// By operation id, the causal context of a write's first attempt. A repeat must send the same context.
    contexts_by_op_id: LruCache<OpId, Option<Context>>,
}

impl ContextCache {
    pub(crate) fn new(keys_max: NonZeroUsize) -> Self {
        // `LruCache::new` would allocate for all keys at once, and most sessions see few.
        let mut keys = LruCache::unbounded();
        let mut contexts_by_op_id = LruCache::unbounded();
        keys.resize(keys_max);
        contexts_by_op_id.resize(keys_max);
        Self { keys, contexts_by_op_id }
    }

    /// Returns the causal context of the first attempt with this operation id. If this is the first
    /// attempt, stores `context` and returns it.
    pub(crate) fn get_or_store_op_id_context(
        &mut self,
        id: OpId,
        context: Option<Context>,
    ) -> Option<Context> {
        self.contexts_by_op_id.get_or_insert(id, || context).clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the causal contexts seen for a key. The next read must be at least as new as each of them.
    pub(crate) fn contexts_for_key(&mut self, name: &BucketKey) -> Vec<ObservedContext> {
        let state = self.keys.get(name);
        state.map_or_default(|state| state.contexts.clone())
    }

    /// Records the causal context that a read returned. It replaces `sent`, the contexts that were
    /// sent with that read.
    pub(crate) fn record_read(
        &mut self,
        name: &BucketKey,
        sent: &[ObservedContext],
        context: Option<&Context>,
    ) -> Result<(), StaleReadError> {
        let Some(context) = context else {
            if sent.iter().any(|observed| !observed.on_owners) {
                return Err(StaleReadError);
            }
            // No replica has the key, so it was deleted and its tombstone has been purged.
            self.replace_contexts(name, sent, None);
            return Ok(());
        };
        let observed =
            ObservedContext { context: context.clone(), on_owners: true, has_unread_values: false };
        self.replace_contexts(name, sent, Some(observed));
        Ok(())
    }

    /// Records that the application never saw the values that this causal context covers.
    pub(crate) fn mark_context_unseen_by_app(&mut self, name: &BucketKey, context: Option<&Bytes>) {
        let contexts = self.keys.get_mut(name).into_iter().flat_map(|state| &mut state.contexts);
        for observed in contexts {
            observed.has_unread_values |= Some(observed.context.as_bytes()) == context;
        }
    }

    /// Returns true if one more write keeps the key's causal contexts within the number that a read
    /// may carry.
    pub(crate) fn is_below_context_limit(&self, name: &BucketKey) -> bool {
        let state = self.keys.peek(name);
        state.is_none_or(|state| {
            state.contexts.len() + state.writes_in_flight < SESSION_CONTEXTS_MAX
        })
    }

    /// Counts a write to this key as in progress, and returns the causal context to send with it, if any.
    pub(crate) fn register_pending_write(
        &mut self,
        name: &BucketKey,
    ) -> Result<Option<Context>, TooManyContexts> {
        if !self.is_below_context_limit(name) {
            return Err(TooManyContexts);
        }
        let state = self.get_or_insert_key(name);
        state.writes_in_flight += 1;
        let read = state.contexts.iter().rfind(|observed| !observed.has_unread_values);
        Ok(read.map(|observed| observed.context.clone()))
    }

    /// Stops counting a write to this key as in progress, whatever its outcome.
    pub(crate) fn unregister_pending_write(&mut self, name: &BucketKey) {
        if let Some(state) = self.keys.get_mut(name) {
            state.writes_in_flight = state.writes_in_flight.saturating_sub(1);
            if state.contexts.is_empty() && state.writes_in_flight == 0 {
                self.forget(name);
            }
        }
    }

    /// Records the acknowledgement of a write: the new context replaces the one that was sent.
    pub(crate) fn record_write_ack(
        &mut self,
        name: &BucketKey,
        sent: Option<&Context>,
        observed: ObservedContext,
    ) {
        let old = self.keys.get(name).map(|state| &state.contexts[..]);
        let old = old.unwrap_or_default().iter();
        let replaced: Vec<ObservedContext> =
            old.filter(|observed| Some(&observed.context) == sent).cloned().collect();
        self.replace_contexts(name, &replaced, Some(observed));
    }

    /// Forgets what the session has seen of a key, but not its writes in progress.
    pub(crate) fn forget_contexts(&mut self, name: &BucketKey) {
        let all = self.contexts_for_key(name);
        self.replace_contexts(name, &all, None);
    }

    pub(crate) fn forget(&mut self, name: &BucketKey) {
        self.keys.pop(name);
    }

    fn replace_contexts(
        &mut self,
        name: &BucketKey,
        old: &[ObservedContext],
        new: Option<ObservedContext>,
    ) {
        if new.is_none() && !self.keys.contains(name) {
            return;
        }
        let state = self.get_or_insert_key(name);
        state.contexts.retain(|observed| !old.contains(observed));
        if let Some(new) = new
            && !state.contexts.contains(&new)
        {
            state.contexts.push(new);
        }
        if state.contexts.is_empty() && state.writes_in_flight == 0 {
            self.forget(name);
        }
    }

    /// Returns the session's state for a key, and marks the key as the most recently used.
    fn get_or_insert_key(&mut self, name: &BucketKey) -> &mut CachedKeyContexts {
        self.keys.get_or_insert_mut(name.clone(), CachedKeyContexts::default)
    }

    /// Returns every key with its causal contexts, the most recently used key last.
    pub(crate) fn export(&self) -> Vec<KeyContexts> {
        let keys = self.keys.iter().rev();
        keys.filter(|(_, state)| !state.contexts.is_empty())
            .map(|((bucket, key, sort), state)| KeyContexts {
                bucket: bucket.clone(),
                key: key.clone(),
                sort: sort.clone(),
                on_owners: state.contexts.iter().all(|observed| observed.on_owners),
                has_unread_values: state.contexts.iter().any(|observed| observed.has_unread_values),
                contexts: state
                    .contexts
                    .iter()
                    .map(|observed| observed.context.as_bytes().clone())
                    .collect(),
            })
            .collect()
    }

    /// Adds the keys and causal contexts that another session has seen.
    pub(crate) fn import(&mut self, keys: Vec<KeyContexts>) {
        for key in keys {
            let name = (key.bucket, key.key, key.sort);
            for context in key.contexts {
                let observed = ObservedContext {
                    context: Context::from_bytes(context),
                    on_owners: key.on_owners,
                    has_unread_values: key.has_unread_values,
                };
                self.replace_contexts(&name, &[], Some(observed));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(key: &'static str) -> BucketKey {
        ("b".to_owned(), Bytes::from_static(key.as_bytes()), Bytes::new())
    }

    fn context(text: &'static str) -> Context {
        Context::from_bytes(Bytes::from_static(text.as_bytes()))
    }

    fn observed(text: &'static str) -> ObservedContext {
        ObservedContext { context: context(text), on_owners: true, has_unread_values: false }
    }

    #[test]
    fn session_tracks_contexts_of_earlier_reads_and_writes() {
        let mut cache = ContextCache::new(10.try_into().unwrap());
        let k = name("k");
        assert!(cache.contexts_for_key(&k).is_empty());
        cache.record_read(&k, &[], Some(&context("1"))).unwrap();
        assert_eq!(cache.contexts_for_key(&k), [observed("1")]);
        // A write replaces the context that it was sent with, and no other.
        assert_eq!(cache.register_pending_write(&k), Ok(Some(context("1"))));
        cache.record_write_ack(&k, Some(&context("1")), observed("2"));
        cache.unregister_pending_write(&k);
        assert_eq!(cache.contexts_for_key(&k), [observed("2")]);
        cache.record_write_ack(&k, None, observed("3"));
        assert_eq!(cache.contexts_for_key(&k), [observed("2"), observed("3")]);
        let sent = cache.contexts_for_key(&k);
        // A read does not cover a write that was acknowledged while the read was in progress.
        cache.record_write_ack(&k, None, observed("4"));
        cache.record_read(&k, &sent, Some(&context("5"))).unwrap();
        assert_eq!(cache.contexts_for_key(&k), [observed("4"), observed("5")]);
    }

    #[test]
    fn session_treats_missing_key_as_stale_only_if_its_write_was_stored_as_hint() {
        let mut cache = ContextCache::new(10.try_into().unwrap());
        let k = name("k");
        cache.record_write_ack(&k, None, observed("1"));
        let sent = cache.contexts_for_key(&k);
        assert_eq!(cache.record_read(&k, &sent, None), Ok(()));
        assert_eq!(cache.len(), 0);
        let hinted =
            ObservedContext { context: context("2"), on_owners: false, has_unread_values: false };
        cache.record_write_ack(&k, None, hinted);
        let sent = cache.contexts_for_key(&k);
        assert_eq!(cache.record_read(&k, &sent, None), Err(StaleReadError));
        assert_eq!(cache.contexts_for_key(&k), sent);
        cache.record_read(&k, &sent, Some(&context("3"))).unwrap();
        assert_eq!(cache.contexts_for_key(&k), [observed("3")]);
    }

    #[test]
    fn session_evicts_least_recently_used_key() {
        let mut cache = ContextCache::new(2.try_into().unwrap());
        for key in ["a", "b"] {
            cache.record_write_ack(&name(key), None, observed("1"));
        }
        assert_eq!(cache.contexts_for_key(&name("a")), [observed("1")]);
        cache.record_write_ack(&name("c"), None, observed("1"));
        assert!(cache.contexts_for_key(&name("b")).is_empty());
        assert_eq!(cache.contexts_for_key(&name("a")), [observed("1")]);
        assert_eq!(cache.len(), 2);
    }

    #[test]
    fn session_limits_concurrent_writes_to_one_key() {
        let mut cache = ContextCache::new(10.try_into().unwrap());
        let k = name("k");
        for _ in 0..SESSION_CONTEXTS_MAX {
            assert_eq!(cache.register_pending_write(&k), Ok(None));
        }
        assert_eq!(cache.register_pending_write(&k), Err(TooManyContexts));
        for _ in 0..SESSION_CONTEXTS_MAX {
            cache.unregister_pending_write(&k);
        }
        assert_eq!(cache.len(), 0);
    }

    #[test]
    fn session_contexts_survive_export_and_import() {
        let mut cache = ContextCache::new(10.try_into().unwrap());
        for (key, text) in [("a", "1"), ("b", "2"), ("a", "3")] {
            cache.record_write_ack(&name(key), None, observed(text));
        }
        let mut other = ContextCache::new(10.try_into().unwrap());
        other.import(cache.export());
        for key in ["a", "b", "c"] {
            assert_eq!(other.contexts_for_key(&name(key)), cache.contexts_for_key(&name(key)));
        }
    }
}

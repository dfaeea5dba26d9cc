//! A cache in which one user cannot evict the entries of a user who has fewer.

use std::{collections::BTreeMap, hash::Hash};

use lru::LruCache;

/// A per-user LRU cache. When full, it evicts from the user whose entries have the highest total weight.
pub(super) struct FairCache<K, V> {
    users: BTreeMap<String, UserEntries<K, V>>,
    weight_max: usize,
}

struct UserEntries<K, V> {
    /// Each value, with its weight.
    entries: LruCache<K, (V, usize)>,
    weight: usize,
}

impl<K: Hash + Eq, V: Clone> FairCache<K, V> {
    pub(super) const fn new(weight_max: usize) -> Self {
        Self { users: BTreeMap::new(), weight_max }
    }

    /// Looks up one of this user's entries. Other users' entries are invisible, as they may hold secrets.
    pub(super) fn get(&mut self, user: &str, key: &K) -> Option<V> {
        let (value, _) = self.users.get_mut(user)?.entries.get(key)?;
        Some(value.clone())
    }

    pub(super) fn put(&mut self, user: &str, key: K, value: V, weight: usize) {
        let own = self
            .users
            .entry(user.to_owned())
            .or_insert_with(|| UserEntries { entries: LruCache::unbounded(), weight: 0 });
        own.weight += weight;
        own.weight -= own.entries.put(key, (value, weight)).map_or(0, |(_, replaced)| replaced);
        while self.users.values().map(|one| one.weight).sum::<usize>() > self.weight_max
            && let Some(largest) = self.users.values_mut().max_by_key(|one| one.weight)
            && let Some((_, (_, freed))) = largest.entries.pop_lru()
        {
            largest.weight -= freed;
        }
        self.users.retain(|_, one| !one.entries.is_empty());
    }

    /// Drops the entries of one user.
    pub(super) fn remove_user(&mut self, user: &str) {
        self.users.remove(user);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_flood_evicts_only_flooding_users_entries() {
        let mut cache = FairCache::new(10);
        cache.put("shop", 0, (), 4);
        assert!(cache.get("flood", &0).is_none());
        for key in 1..=100 {
            cache.put("flood", key, (), 1);
        }
        assert!(cache.get("flood", &94).is_none() && cache.get("flood", &95).is_some());
        cache.remove_user("flood");
        assert!(cache.get("shop", &0).is_some() && cache.get("flood", &100).is_none());
    }
}

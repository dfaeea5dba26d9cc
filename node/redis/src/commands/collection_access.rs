//! Lets a command read or change a hash, set, sorted set or list without copying it.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem::take,
    ops::{Deref, DerefMut},
};

use bytes::Bytes;

use super::wrong_type_error;
use crate::{
    resp::Reply,
    value::{KeyState, Value},
};

/// The container inside a hash, set, sorted set or list [`Value`].
pub(super) trait Collection: Clone + Default {
    fn of(value: &Value) -> Option<&Self>;
    fn of_mut(value: &mut Value) -> Option<&mut Self>;
    fn into_value(self) -> Value;
}

macro_rules! collection {
    ($variant:ident, $contents:ty) => {
        impl Collection for $contents {
            fn of(value: &Value) -> Option<&Self> {
                let Value::$variant(contents) = value else {
                    return None;
                };
                Some(contents)
            }

            fn of_mut(value: &mut Value) -> Option<&mut Self> {
                let Value::$variant(contents) = value else {
                    return None;
                };
                Some(contents)
            }

            fn into_value(self) -> Value {
                Value::$variant(self)
            }
        }
    };
}

collection!(Hash, BTreeMap<Bytes, Bytes>);
collection!(Set, BTreeSet<Bytes>);
collection!(Zset, BTreeMap<Bytes, f64>);
collection!(List, VecDeque<Bytes>);

/// Returns the key's collection, or an empty one if the key does not exist. Fails with `WRONGTYPE` if the
/// key has another type.
pub(super) fn borrow_collection<T: Collection>(entry: &KeyState) -> Result<Cow<'_, T>, Reply> {
    match &entry.value {
        None => Ok(Cow::default()),
        Some(value) => T::of(value).map(Cow::Borrowed).ok_or_else(wrong_type_error),
    }
}

/// A collection that is temporarily moved out of its key. A command that changes it must call
/// [`commit_edit`](Self::commit_edit). Otherwise it is moved back on drop, and the key counts as unchanged.
pub(super) struct EditGuard<'a, T: Collection> {
    entry: Option<&'a mut KeyState>,
    contents: T,
}

/// Like [`borrow_collection`], for a command that may change the collection.
pub(super) fn edit_collection<T: Collection>(
    entry: &mut KeyState,
) -> Result<EditGuard<'_, T>, Reply> {
    let contents = match &mut entry.value {
        None => T::default(),
        Some(value) => take(T::of_mut(value).ok_or_else(wrong_type_error)?),
    };
    let entry = Some(entry);
    Ok(EditGuard { entry, contents })
}

impl<T: Collection> EditGuard<'_, T> {
    pub(super) fn commit_edit(mut self) {
        if let Some(entry) = self.entry.take() {
            entry.replace_value_keep_expiry(take(&mut self.contents).into_value());
        }
    }
}

impl<T: Collection> Drop for EditGuard<'_, T> {
    fn drop(&mut self) {
        if let Some(value) = self.entry.take().and_then(|entry| entry.value.as_mut()) {
            *value = take(&mut self.contents).into_value();
        }
    }
}

impl<T: Collection> Deref for EditGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.contents
    }
}

impl<T: Collection> DerefMut for EditGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.contents
    }
}

//! Sets: a member is there if an add was seen by no remove. An add replaces no value, and is never refused
//! for its siblings. A renewal loses no value, and leaves one that stays like an add.

use super::{Broken, Ruling};

pub(crate) const PROMISE: &str = "sets (P1, P2)";

/// What a write leaves in an item.
#[derive(Clone, Copy, Debug)]
pub enum Left {
    /// An add leaves the empty value.
    Member,
    /// A put leaves another one.
    Value,
    /// A renewal leaves the value that it has found.
    Either,
}

/// An add, a put of a value, or a renewal, of one item.
#[derive(Clone, Debug)]
pub struct Added {
    /// When it was first sent.
    pub began: u64,
    /// What it leaves.
    pub left: Left,
    /// Since when every read of two replicas must see it.
    pub owed_since: Option<u64>,
}

/// The history of one item.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// Its adds, puts and renewals.
    pub added: Vec<Added>,
    /// When the newest read ended whose context a remove has used. Later adds are certainly unseen.
    pub removed_until: u64,
}

impl Member {
    /// Checks the values that a read has shown. It must reflect what was established before `sure_before`.
    pub fn check(&self, values: &[&[u8]], sure_before: u64, at: u64) -> Ruling {
        let is_owed = |added: &&Added| {
            self.removed_until < added.began
                && added.owed_since.is_some_and(|since| since < sure_before)
        };
        let is_shown = |added: &&Added| {
            values.iter().any(|value| match added.left {
                Left::Member => value.is_empty(),
                Left::Value => !value.is_empty(),
                Left::Either => true,
            })
        };
        match self
            .added
            .iter()
            .filter(is_owed)
            .find(|added| !is_shown(added))
        {
            Some(added) => Err(Broken::new(
                PROMISE,
                at,
                format!("{added:?} is missing in {values:?}"),
            )),
            None => Ok(()),
        }
    }
}

//! Sets: a member is there if an add was seen by no remove. An add replaces no value, and is never refused
//! for its siblings.

use super::{Broken, Ruling};

pub(crate) const PROMISE: &str = "sets (P1, P2)";

/// An add, or a put of a value, to one item.
#[derive(Clone, Debug)]
pub struct Added {
    /// When it was first sent.
    pub began: u64,
    /// True for a put.
    pub has_value: bool,
    /// Since when every read of two replicas must see it.
    pub owed_since: Option<u64>,
}

/// The history of one item.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// Its adds and puts.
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
            values
                .iter()
                .any(|value| value.is_empty() != added.has_value)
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

//! Combines the replies for several keys into the reply to their command.

use std::collections::BTreeSet;

use crate::resp::Reply;

/// How a multi-key command combines the replies for its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyCombiner {
    /// The sum of the keys' replies.
    Sum,
    /// An array of the keys' replies.
    Array,
    /// A single `OK`.
    Ok,
}

/// Combines the replies for the keys of a multi-key command. The first error wins. If other keys may
/// have been written, it is reported as `UNKNOWN`.
#[must_use]
pub fn combine_replies(mut replies: Vec<Reply>, joined: ReplyCombiner, writes: bool) -> Reply {
    let is_error = |reply: &Reply| matches!(reply, Reply::Error(_));
    if let Some(first) = replies.iter().position(is_error) {
        let some_changed = replies.iter().any(|r| !is_error(r) || r.is_unknown_outcome());
        let error = replies.swap_remove(first);
        if let Reply::Error(error) = &error
            && writes
            && some_changed
        {
            let message =
                format!("UNKNOWN some of the keys may have changed. One key failed with: {error}");
            return Reply::Error(message);
        }
        return error;
    }
    match joined {
        ReplyCombiner::Array => Reply::Array(replies),
        ReplyCombiner::Ok => Reply::OK,
        ReplyCombiner::Sum => {
            let number = |reply| {
                if let Reply::Integer(number) = reply { number } else { 0 }
            };
            Reply::Integer(replies.into_iter().map(number).sum())
        }
    }
}

/// An operation on several sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetOperation {
    /// `SDIFF`
    Difference,
    /// `SINTER`
    Intersection,
    /// `SUNION`
    Union,
}

impl SetOperation {
    /// Computes the result from the members of each set; at most `limit` members.
    ///
    /// # Errors
    ///
    /// If one of the sets could not be read.
    pub fn apply_set_operation(self, sets: Vec<Reply>, limit: usize) -> Result<Reply, Reply> {
        let text = |reply| {
            if let Reply::Bulk(bytes) = reply { Some(bytes) } else { None }
        };
        let mut all = Vec::with_capacity(sets.len());
        for set in sets {
            let Reply::Set(members) = set else {
                return Err(set);
            };
            all.push(members.into_iter().filter_map(text).collect::<BTreeSet<_>>());
        }
        let mut all = all.into_iter();
        let mut result = all.next().unwrap_or_default();
        for set in all {
            match self {
                // Going through `result` for each set would be quadratic if they remove nothing.
                Self::Difference => set.iter().for_each(|member| _ = result.remove(member)),
                Self::Intersection => result.retain(|member| set.contains(member)),
                Self::Union => result.extend(set),
            }
        }
        Ok(Reply::Set(result.into_iter().take(limit).map(Reply::Bulk).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_multi_key_write_reports_unknown_outcome() {
        let error = || Reply::Error("CLUSTERDOWN nothing was applied".to_owned());
        let some = combine_replies(vec![Reply::OK, error()], ReplyCombiner::Ok, true);
        assert!(some.is_unknown_outcome(), "{some:?}");
        assert_eq!(combine_replies(vec![error(), error()], ReplyCombiner::Ok, true), error());
        let read = vec![Reply::Nil, error()];
        assert_eq!(combine_replies(read, ReplyCombiner::Array, false), error());
    }
}

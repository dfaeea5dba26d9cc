//! Argument parsing and non-blocking attempts for `BLPOP`, `BRPOP`, `BZPOPMIN` and `BZPOPMAX`. The server
//! implements the waiting between attempts.

use std::time::Duration;

use bytes::Bytes;

use super::key_command::KeyCommand;
use crate::{
    commands::{CommandFn, lists, parse_float, zsets},
    resp::Reply,
};

/// A blocking command that pops one element from the first of its keys that is not empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockingPop {
    /// The first element of a list.
    Left,
    /// The last element of a list.
    Right,
    /// The member of a sorted set with the lowest score.
    Min,
    /// The member of a sorted set with the highest score.
    Max,
}

impl BlockingPop {
    /// True if the command pops from a sorted set.
    #[must_use]
    pub const fn is_zset(self) -> bool {
        matches!(self, Self::Min | Self::Max)
    }

    /// Splits the arguments into the keys and the timeout. `None` means no timeout.
    ///
    /// # Errors
    ///
    /// If the last argument is not a valid, non-negative number of seconds.
    pub fn parse_args(args: &[Bytes]) -> Result<(&[Bytes], Option<Duration>), Reply> {
        let no_number = || Reply::error("timeout is not a float or out of range");
        let (seconds, keys) = args.split_last().ok_or_else(no_number)?;
        let seconds = parse_float(seconds).ok_or_else(no_number)?;
        if seconds < 0.0 {
            return Err(Reply::error("timeout is negative"));
        }
        let wait = Duration::try_from_secs_f64(seconds).ok();
        let wait = wait.filter(|wait| i64::try_from(wait.as_millis()).is_ok());
        let wait = wait.ok_or_else(|| Reply::error("timeout is out of range"))?;
        Ok((keys, (seconds > 0.0).then_some(wait)))
    }

    /// Returns a non-blocking pop on `key`, which replies with the key and the element, or with `NilArray`.
    #[must_use]
    pub fn non_blocking_pop(self, key: Bytes) -> KeyCommand {
        let pop: CommandFn = match self {
            Self::Left => lists::lpop,
            Self::Right => lists::rpop,
            Self::Min => zsets::zpopmin,
            Self::Max => zsets::zpopmax,
        };
        KeyCommand::from_closure(true, key.len(), move |entry, env| {
            if entry.value.is_none() {
                return Reply::NilArray;
            }
            let mut reply = vec![Reply::Bulk(key.clone())];
            match pop(entry, &[], env) {
                Ok(Reply::Array(member_and_score)) => reply.extend(member_and_score),
                Ok(element) => reply.push(element),
                Err(error) => return error,
            }
            Reply::Array(reply)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        CommandEnv,
        value::{KeyState, Value},
    };

    #[test]
    fn pop_attempt_returns_key_and_checks_type() {
        let mut entry = KeyState::default();
        entry.replace_value_keep_expiry(Value::List(["a".into()].into()));
        let mut run = |pop: BlockingPop| {
            let attempt = pop.non_blocking_pop("k".into());
            attempt.run(&mut entry, &mut CommandEnv::new(0))
        };
        assert!(
            matches!(run(BlockingPop::Min), Reply::Error(error) if error.starts_with("WRONGTYPE"))
        );
        assert_eq!(run(BlockingPop::Left), Reply::bulk_array(&["k".into(), "a".into()]));
        assert_eq!(run(BlockingPop::Left), Reply::NilArray);
    }

    #[test]
    fn timeout_is_infinite_only_when_zero() {
        let wait =
            |text: &'static str| BlockingPop::parse_args(&[text.into()]).map(|(_, wait)| wait);
        assert_eq!(wait("0"), Ok(None));
        assert_eq!(wait("0.5"), Ok(Some(Duration::from_millis(500))));
        assert_eq!(wait("1e-30"), Ok(Some(Duration::ZERO)));
        for bad in ["-1", "inf", "1e18", "soon"] {
            assert!(wait(bad).is_err(), "{bad}");
        }
    }
}

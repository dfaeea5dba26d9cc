//! Queues the commands between `MULTI` and `EXEC`, and checks which of them may be combined.
//!
//! Commands on one key are one atomic step. Commands without a key, such as `PUBLISH`, may be among them.
//! Anything else makes the transaction a batch, which is not atomic and needs `redis_multi = "in-order"`.

use bytes::Bytes;
use quorate_redis::{
    command::{CommandFlag, CommandHandler, CommandSpec},
    resp::{Argv, Reply, argv_memory_bytes, deep_copy_argv},
};
use quorate_server::front_end::{ALWAYS_GRANTED_LEASE_BYTES, MultiKeyTransactionPolicy};

/// The memory of a queued command and its step, in addition to its arguments.
const QUEUED_OVERHEAD_BYTES: usize = 256;

/// The memory that the commands queued since `MULTI` occupy.
#[derive(Clone, Copy, Default)]
pub(super) struct QueuedBytes {
    pub(super) total: usize,
    /// The bytes of the small commands within `total`. Each large command has its own lease.
    pub(super) small_commands: usize,
}

/// The condition that `WATCH` has set for the next `EXEC`.
#[derive(Default)]
pub(super) enum WatchState {
    #[default]
    Unwatched,
    /// If the version of the key changes, `EXEC` applies nothing.
    Key {
        database: u32,
        key: Bytes,
        version: u64,
        /// Detects a replaced bucket, which `version` cannot: an absent key has version 0 in every bucket.
        bucket_id: u64,
    },
    /// `WATCH` failed. Many clients do not look at its reply, so `EXEC` must fail too.
    Failed,
}

/// A command of a transaction.
pub(super) struct QueuedCommand {
    pub(super) command: &'static CommandSpec,
    pub(super) argv: Argv,
    /// The key, if the command is one step in the queue of a key.
    pub(super) key: Option<Bytes>,
}

/// The commands queued since `MULTI`.
#[derive(Default)]
pub(super) struct Transaction {
    pub(super) queued: Vec<QueuedCommand>,
    /// The first key.
    pub(super) key: Option<Bytes>,
    pub(super) is_multi_key: bool,
    pub(super) bytes: QueuedBytes,
    /// True if a command was rejected while queuing, so that `EXEC` must fail.
    pub(super) is_aborted: bool,
}

/// Returns the error for an operation that needs atomicity across keys. It avoids `CROSSSLOT`, which would
/// wrongly suggest hash tags as a fix.
pub(super) fn cross_key_atomicity_error(why: &str) -> Reply {
    Reply::error(&format!("only one key changes at a time, {why}; nothing was applied"))
}

/// Returns the error for a command that changes several keys atomically in Redis.
pub(super) fn cross_key_command_error(command: &CommandSpec) -> Reply {
    cross_key_atomicity_error(&format!("and '{}' changes several", command.name))
}

pub(super) fn forbidden_in_multi_error(command: &CommandSpec) -> Reply {
    Reply::error(&format!("'{}' is not possible in a transaction", command.name))
}

impl Transaction {
    /// Queues a command, or says why it cannot be in this transaction.
    pub(super) fn queue_command(
        &mut self,
        command: &'static CommandSpec,
        argv: Argv,
        watch: &WatchState,
        setting: MultiKeyTransactionPolicy,
    ) -> Result<(), Reply> {
        if command.has_flag(CommandFlag::NoMulti) {
            return Err(forbidden_in_multi_error(command));
        }
        if let CommandHandler::CrossKey = command.handler {
            return Err(cross_key_command_error(command));
        }
        let bytes = argv_memory_bytes(&argv);
        let argv = if bytes <= ALWAYS_GRANTED_LEASE_BYTES { deep_copy_argv(&argv) } else { argv };
        let key = command.sole_key(&argv).cloned();
        if let WatchState::Key { key: watched, .. } = watch {
            self.key.get_or_insert_with(|| watched.clone());
        }
        self.is_multi_key |= match &key {
            Some(key) => self.key.get_or_insert_with(|| key.clone()) != key,
            None => !command.has_flag(CommandFlag::NoData),
        };
        match (self.is_multi_key, watch, setting) {
            (false, ..) | (true, WatchState::Unwatched, MultiKeyTransactionPolicy::InOrder) => {}
            (true, WatchState::Unwatched, MultiKeyTransactionPolicy::Reject) => {
                return Err(cross_key_atomicity_error(
                    "and this transaction has several. If it need not be atomic, set \
                     redis_multi = \"in-order\" in node.toml to run it as an ordered batch",
                ));
            }
            (true, ..) => {
                return Err(cross_key_atomicity_error(
                    "so a transaction after WATCH may use only the watched key",
                ));
            }
        }
        self.bytes.total += bytes + QUEUED_OVERHEAD_BYTES;
        self.bytes.small_commands +=
            QUEUED_OVERHEAD_BYTES + if bytes <= ALWAYS_GRANTED_LEASE_BYTES { bytes } else { 0 };
        self.queued.push(QueuedCommand { command, argv, key });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_redis::command::lookup_and_check_arity;

    use super::*;

    /// Returns whether the commands are a batch, or the first rejection.
    fn queue(
        commands: &str,
        watch: &WatchState,
        setting: MultiKeyTransactionPolicy,
    ) -> Result<bool, String> {
        let mut transaction = Transaction::default();
        for command in commands.split(", ") {
            let argv: Argv = command.split(' ').map(|word| word.to_owned().into()).collect();
            let pushed = transaction.queue_command(
                lookup_and_check_arity(&argv).unwrap(),
                argv,
                watch,
                setting,
            );
            pushed.map_err(|rejection| format!("{rejection:?}"))?;
        }
        Ok(transaction.is_multi_key)
    }

    #[test]
    fn multi_key_transaction_needs_in_order_setting_and_no_watch() {
        let watch = WatchState::Key { database: 0, key: "a".into(), version: 1, bucket_id: 1 };
        let atomic = "set a 1, publish c m, eval x 1 a, blpop a 0, mget a, eval x 0";
        assert_eq!(queue(atomic, &watch, MultiKeyTransactionPolicy::Reject), Ok(false));
        for batch in
            ["set a 1, set b 1", "mset a 1 b 1", "blpop a b 0", "get a, dbsize", "sunion a"]
        {
            let rejection = queue(batch, &WatchState::Unwatched, MultiKeyTransactionPolicy::Reject)
                .unwrap_err();
            assert!(rejection.contains("redis_multi") && !rejection.contains("CROSSSLOT"));
            assert_eq!(
                queue(batch, &WatchState::Unwatched, MultiKeyTransactionPolicy::InOrder),
                Ok(true)
            );
            assert!(
                queue(batch, &watch, MultiKeyTransactionPolicy::InOrder)
                    .unwrap_err()
                    .contains("WATCH")
            );
        }
        assert!(queue("set b 1", &watch, MultiKeyTransactionPolicy::InOrder).is_err());
        assert!(
            queue("rename a b", &WatchState::Unwatched, MultiKeyTransactionPolicy::InOrder)
                .is_err()
        );
    }
}

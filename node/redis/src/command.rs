//! The table of Redis commands, and the steps into which a command is translated.
//!
//! Each command is fully described by its row in [`COMMANDS`]. No other code matches on command names.
//!
//! - To add a command on a key's value, write its function in `commands/`, and add its row. Pipelines,
//!   transactions, scripts, access control and `COMMAND` then support it automatically.
//! - A command that needs the connection or the cluster gets a row, and a variant of [`ServerCommand`] or
//!   [`KeyspaceCommand`]. The compiler then reports the missing match arm in the server.

mod blocking_pop;
mod handler_kinds;
mod key_command;
mod multi_key_replies;
mod spec;
mod table;

pub use self::{
    blocking_pop::BlockingPop,
    handler_kinds::{
        ArgumentGrouping, CommandHandler, KeyspaceCommand, ScriptSource, ServerCommand,
        SortedBucketItemCommand, SortedBucketRangeCommand, SortedBucketSupport, SubscriptionChange,
        SubscriptionKind,
    },
    key_command::KeyCommand,
    multi_key_replies::{ReplyCombiner, SetOperation, combine_replies},
    spec::{CommandFlag, CommandSpec, KeyPositions, PermissionScope},
    table::{COMMANDS, DEL, SMEMBERS, TYPE, lookup, lookup_and_check_arity},
};
pub(crate) use self::{
    key_command::{EffectOnValue, PutWithCausalContext},
    spec::CpuCostModel,
};

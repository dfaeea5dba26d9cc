//! The table of Redis commands, and the steps into which a command is translated.
//!
//! Each command is fully described by its row in [`COMMANDS`]. No other code matches on command names.
//!
//! - To add a command on a key's value, write its function in `commands/`, and add its row. Pipelines,
//!   transactions, scripts, access control and `COMMAND` then support it automatically.
//! - A command that needs the connection or the cluster gets a row, and a variant of [`ServerCommand`] or
//!   [`KeyspaceCommand`]. The compiler then reports the missing match arm in the server.

mod blocking;
mod handler;
mod key_command;
mod multi_key;
mod spec;
mod table;

pub use self::{
    blocking::BlockingPop,
    handler::{
        ArgSplit, Handler, ItemCommand, KeyspaceCommand, RangeCommand, ScriptSource, ServerCommand,
        SortedSupport, SubscriptionChange, Topic,
    },
    key_command::KeyCommand,
    multi_key::{ReplyJoin, SetOperation, join},
    spec::{AccessScope, CommandSpec, Flag, KeyPositions},
    table::{COMMANDS, DEL, SMEMBERS, TYPE, find, lookup},
};
pub(crate) use self::{
    key_command::{CausalPut, KeyEffect},
    spec::CostModel,
};

//! The table of Redis commands, and the steps into which a command is translated.
//!
//! All that is known of a command is in its row of [`COMMANDS`]. No other code compares a command's name.
//!
//! - To add a command on a key's value, write its function in `commands/`, and add its row. Pipelines,
//!   transactions, scripts, access control and `COMMAND` then know it.
//! - A command that needs the connection or the cluster gets a row, and a variant of [`ServerCommand`] or
//!   [`KeyspaceCommand`]. The compiler then asks for its arm in the server.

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

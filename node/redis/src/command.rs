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
mod multi_key;
mod spec;
mod key_command;
mod table;

pub use self::{
    blocking::BlockingPop,
    handler::{
        Handler, SortedSupport, ItemCommand, KeyspaceCommand, RangeCommand, ScriptSource, ServerCommand,
        ArgSplit, SubscriptionChange, Topic,
    },
    multi_key::{ReplyJoin, SetOperation, join},
    spec::{CommandSpec, Flag, KeyPositions, AccessScope},
    key_command::KeyCommand,
    table::{COMMANDS, DEL, SMEMBERS, TYPE, find, lookup},
};
pub(crate) use self::{
    spec::CostModel,
    key_command::{CausalPut, KeyEffect},
};

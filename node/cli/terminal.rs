//! Input and output that all commands share: arguments, results and tables.

pub(crate) mod bulk_environment;
pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod program;
pub(crate) mod signals;
pub(crate) mod table;
pub(crate) mod watch;

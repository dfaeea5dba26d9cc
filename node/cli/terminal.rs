//! Input and output that all commands share: arguments, results, tables and quoting.

pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod quoting;
pub(crate) mod signals;
pub(crate) mod table;
pub(crate) mod watch;

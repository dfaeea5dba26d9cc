//! Input and output that all commands share: arguments, results, tables and quoting.

pub(super) mod input;
pub(super) mod output;
pub(super) mod quoting;
pub(super) mod signals;
pub(super) mod table;
pub(super) mod watch;

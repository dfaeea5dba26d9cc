//! The commands that set up and run nodes: `tls`, `serve` and `dev`.

pub(super) mod dev;
pub(super) mod serve;
pub(super) mod tls;

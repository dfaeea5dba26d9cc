//! The commands that read or write whole buckets: `import`, `export`, `backup` and `restore`.

pub(super) mod backup;
pub(super) mod export;
pub(super) mod import;
mod progress;
pub(super) mod record;
mod tally;

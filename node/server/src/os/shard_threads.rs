//! Names threads after their shard, such as `store/3`, so that `top -H` and the log can tell shards apart.
//!
//! A thread belongs to the shard of the thread that has started it. With one shard, names have no suffix.

use std::{io, thread};

use quorate_redis::script::RUN_STACK_BYTES;
use quorate_ring::Shard;

/// Returns the number of the shard for which the current thread works, if the node has several.
pub(crate) fn current_shard() -> Option<u8> {
    thread::current().name()?.rsplit_once('/')?.1.parse().ok()
}

/// Returns the name for a new thread that works for the same shard as the current one.
pub(crate) fn thread_name(role: &str) -> String {
    current_shard().map_or_else(|| role.to_owned(), |shard| format!("{role}/{shard}"))
}

/// Starts a thread that works for one of several shards.
pub(crate) fn spawn_for_shard<'scope, T: Send + 'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    shard: Shard,
    work: impl FnOnce() -> T + Send + 'scope,
) -> io::Result<thread::ScopedJoinHandle<'scope, T>> {
    let builder = thread::Builder::new().name(format!("node/{}", shard.get()));
    builder.stack_size(RUN_STACK_BYTES).spawn_scoped(scope, work)
}

//! The client's counters, and the snapshot of them that applications see.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// A snapshot of a client's counters and of its nodes, from [`Client::stats`](crate::Client::stats).
///
/// Counters start at zero, never decrease, and are shared by all clones of the client. A *request* is one
/// read or write with all its retries, so an update makes at least two. It is counted when it ends, unless
/// its future is dropped before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// The requests that have ended, in any way.
    pub requests: u64,
    /// The requests that ended with any error, including expected ones such as a conflict.
    pub errors: u64,
    /// The errors that were `unavailable` or `overloaded`. Nothing was applied.
    pub unavailable: u64,
    /// The errors that left the outcome of a write unknown.
    pub unknown_outcomes: u64,
    /// The times that a request was sent again, after a failure or because a read was slow.
    pub retries: u64,
    /// The operations that timed out in the client's own queue. They are not among the `requests`.
    pub queue_timeouts: u64,
    /// The connections that were opened.
    pub connections_opened: u64,
    /// The members of the client's site. Until the client knows them, or if it is restricted to certain
    /// addresses, those addresses.
    pub nodes: Vec<NodeStats>,
}

/// One node, as a client sees it. [`Admin::status`](crate::admin::Admin::status) has the cluster's own view.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStats {
    /// The node's name, if the client knows it from the ring.
    pub name: Option<String>,
    /// The node's `HOST:PORT`.
    pub address: String,
    /// Whether the client can reach the node.
    pub state: Reachability,
    /// The gets, puts and deletes that are waiting for this node's response.
    pub in_flight: usize,
    /// The response time that the client expects of a get, put or delete. It is zero before the first one,
    /// and decays towards zero while the node is not used.
    pub latency: Duration,
}

/// Whether a client can reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reachability {
    /// The client has not needed this node yet, or is connecting for the first time.
    NotTried,
    /// The connection is open. A dead node is noticed within a second of a request to it, and otherwise
    /// within about 40 seconds.
    Connected,
    /// The connection was lost or cannot be opened, for this reason. The client keeps trying.
    Down(String),
}

/// A counter of [`Stats`].
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u32) {
        if count > 0 {
            self.0.fetch_add(count.into(), Ordering::Relaxed);
        }
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The live counters of a client. [`Stats`] describes them.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) requests: Counter,
    pub(crate) errors: Counter,
    pub(crate) unavailable: Counter,
    pub(crate) unknown_outcomes: Counter,
    pub(crate) retries: Counter,
    pub(crate) connections_opened: Counter,
}

//! The Rust client for Quorate, a leaderless, Dynamo-style key-value store.
//!
//! The client connects over QUIC and sends each request directly to a replica of its key, like the
//! partition-aware client in section 4.5 of the Dynamo paper (2007). To try this example, start a local
//! cluster with `quorate dev`.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::{Client, Profile, Update};
//!
//! let client = Client::connect(&Profile::find()?).await?;
//! let scores = client.bucket("default").json::<u32>().merge_with(u32::max);
//!
//! scores.update("anna", |best| Update::Put(best.unwrap_or(0).max(17))).await?;
//! println!("the best score is {:?}", scores.get("anna").await?.value);
//! # Ok(())
//! # }
//! ```
//!
//! [`Profile::find`] looks for addresses and certificates where the command line does. A [`TypedBucket`]
//! reads and writes the application's own types, a [`Bucket`] bytes, and [`Admin`](admin::Admin) manages
//! buckets and the ring. The manual's guide "Build an application in Rust" develops a small service with its
//! tests.
//!
//! An operation on keys is a builder: set the options that differ from the bucket's settings, then `.await`
//! it. A builder does not borrow its bucket, so `tokio::spawn(builder.into_future())` works. Dropping a
//! future cancels its request, but a write may have been applied by then.
//!
//! # Documents
//!
//! In a bucket with the mode `document`, each value is a JSON object, and concurrent writes merge field by
//! field. [`TypedBucket::patch`] changes fields without a read, and [`TypedBucket::update`] after one. See
//! [which types are safe](TypedBucket#documents) to merge in this way.
//!
//! # Siblings
//!
//! Two writers that have not seen each other's value create *siblings*. A write replaces only the values that
//! its [`Context`] covers, so **a put without a context adds a sibling**, if the bucket has the default mode.
//! A typed read combines siblings with the bucket's [merge function](TypedBucket::merge_with), and an update
//! replaces them. An untyped get returns all of them, and [`Got::value`] fails if there are several.
//!
//! A context works with serde and has a text form, so that a web application can send it to a browser along
//! with the value, and use it when the edited value comes back:
//!
//! ```no_run
//! # async fn example(pages: quorate_client::TypedBucket<String>) -> Result<(), Box<dyn std::error::Error>> {
//! let form_field = serde_json::to_string(&pages.get("home").await?.context)?;
//!
//! let context: Option<quorate_client::Context> = serde_json::from_str(&form_field)?;
//! pages.put("home", "the edited text").context(&context).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Such a put keeps [the fields that its type does not know](TypedBucket#unknown-fields), as an update does.
//!
//! A [`Session`] keeps the contexts for you. Its reads show its own writes, whatever `r` and `w` are.
//!
//! # Waiting, feeds and locks
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! let mut limits = client.bucket("config").watch("limits");
//! while let Some(got) = limits.next().await {
//!     println!("{:?}", got?.value()?);
//! }
//!
//! let lock = client.bucket("locks").lock("report").acquire().await?;
//! let page = client.bucket("carts").feed().next().await?;
//! lock.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Feed::mirror`] keeps a copy of a whole bucket.
//!
//! # Collections, sets, counters and indexes
//!
//! In a sorted bucket, each key is a collection of *items* in the order of their sort keys. An item is
//! read and written like any key. A set is a collection of empty values.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! client.bucket("chat").put("room7", "hello").sort("2026-12-27T10:00").await?;
//! let mut newest = client.bucket("chat").items("room7").prefix("2026").reverse().limit(50);
//! while let Some(item) = newest.next().await {
//!     let item = item?;
//!     println!("{:?}: {:?}", item.sort, item.value()?);
//! }
//! client.bucket("tags").add("post1", "rust").await?;
//! client.bucket("likes").increment("post1", 1).await?;
//! let in_oslo = client.bucket("users").find("by-city").eq("Oslo").count().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Errors and retries
//!
//! If a node does not respond or is overloaded, the client tries other nodes, with jittered backoff, until
//! the operation's timeout: five seconds by default. If the nodes that it reaches report that too few
//! replicas are up, it fails after three attempts instead of waiting. Retries draw on a budget that completed
//! requests refill. When the budget is empty, a request to an overloaded cluster is retried at most once a
//! second. A retried write keeps its operation id, so it is applied once.
//!
//! An [`Error`] says whether the write was applied ([`Error::outcome`]), and whether another attempt
//! makes sense ([`Error::retry`]). If the outcome is unknown, [`Client::resolve`] settles it.
//!
//! # Backpressure
//!
//! You can start any number of operations: [256 are in flight](ClientBuilder::max_in_flight), and the others
//! are queued. An operation that times out in the queue was not applied. Long polls and feeds have a separate
//! queue and retry budget. Lock renewals and releases bypass the queue.
//!
//! # Slow links
//!
//! The default timeout does not end a request while its connection is moving data, for up to ten minutes. So
//! large values and batches need no tuning on a slow link. An [explicit timeout](ClientBuilder::timeout) is a
//! strict limit, except for the pages that feeds and the iterators of listings, scans and queries fetch.
//!
//! # Runtimes and threads
//!
//! A client has one thread for its connections and locks. So any thread and any tokio runtime may use it,
//! and it outlives the runtime that made it. Like tokio, it does not survive a `fork` without `exec`.
//!
//! # Routing
//!
//! The client caches the ring, and nodes push updates to it. It sends each request to a replica of the key,
//! avoiding slow or distant replicas. An unusually slow read is also sent to a second node. Each request is a
//! `tracing` span.
//!
//! # Monitoring
//!
//! The client logs through `tracing`: a warning when it loses a node or requests fail, at most once in 30
//! seconds each, and a line when the node is back. [`Client::stats`] returns its counters and the state of
//! each node. [`ClientBuilder::trace_parent`] passes the application's trace context to the nodes.
//!
//! A service that must start while the cluster is down uses [`ClientBuilder::connect_lazy`]. [`Certificates`]
//! can come from memory, and [`Client::reload_certificates`] replaces them. The crate `quorate-test` runs a
//! cluster inside a test.
//!
//! Programs without async code use [`blocking::Client`].

#![warn(clippy::missing_errors_doc)]

// The layers, lowest first: `policy`, `connection`, `routing`, `api`.

pub mod admin;
mod api;
pub mod blocking;
mod connection;
mod contexts_and_ids;
mod error;
mod policy;
mod profile;
#[doc(hidden)]
pub mod raw;
mod routing;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod transport;

pub use bytes::Bytes;
pub use quorate_wire::{
    BadContentType, Cause, Conflicts, ContentType, ErrorCode, Limit, Sites, TraceParent,
};

pub use crate::{
    api::{
        bucket::Bucket,
        client::{Client, ClientBuilder},
        document_enums::Whole,
        format::Codec,
        ops::{
            batch::{Batch, BatchError, Mixed, Operation, Reply},
            feed::{Change, Feed, FeedPage, Sink},
            get::{Get, Got, WaitingGet},
            list_keys::{KeyPage, Keys},
            lock::{Lock, LockGuard},
            query::{Item, ItemPage, Query},
            resolve::Resolved,
            scan::Scan,
            update::{Update, UpdateBuilder},
            watch::Watch,
            write::{Delete, Put, Write, Written, kind},
        },
        session::Session,
        sibling::{Conflict, Sibling},
        typed::{Entry, TypedBucket, Versioned},
        values::{AsValue, IntoBytes},
    },
    contexts_and_ids::{Context, Cursor, OpId, TextError},
    error::{BoxError, ConnectError, Error, Outcome, Result, Retry},
    profile::{Profile, ProfileError},
    routing::stats::{NodeStats, Reachability, Stats},
    tls::{Certificates, TlsError},
};

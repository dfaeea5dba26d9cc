//! The Rust client for Quorate, a leaderless, Dynamo-style key-value store.
//!
//! The client connects over QUIC and sends each request directly to a replica of its key, like the
//! partition-aware client in section 4.5 of the Dynamo paper (2007). To try this example, start a local
//! cluster with `quorate dev`.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::{Client, Profile};
//!
//! let client = Client::connect(&Profile::find()?).await?;
//! let bucket = client.bucket("default");
//!
//! let got = bucket.get("greeting").send().await?;
//! println!("it was {:?}", got.value()?);
//! bucket.put("greeting", "hello").context(&got.context).send().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Profile::find`] looks for addresses and certificates where the command line does. A [`Bucket`]
//! has the operations on keys, and [`Admin`](admin::Admin) those on buckets and the ring. The folder
//! `examples` has three programs: a cart, a lock and a listing.
//!
//! An operation on keys is a builder: set the options that differ from the bucket's settings, then call
//! `send`. Builders borrow nothing, so they can move into a task. Dropping a future cancels its request,
//! but a write may have been applied by then.
//!
//! # Documents
//!
//! In a bucket with the mode `document`, each value is a JSON object, and concurrent writes merge field by
//! field. [`Bucket::patch`] changes fields without a read, and [`Bucket::edit_json`] after one.
//!
//! ```no_run
//! # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
//! users.patch("anna", r#"{"city":"Oslo","phone":null}"#).send().await?;
//! let got = users.get("anna").send().await?;
//! println!("{:?}", got.value()?);
//! for (field, values) in got.conflicts() {
//!     println!("{field} was also set to {values:?}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Siblings
//!
//! Two writers that have not seen each other's value create *siblings*, and a get returns both. A
//! write replaces only the values that its [`Context`] covers. So **a put without a context adds a
//! sibling**, if the bucket has the default mode. [`Got::value`] fails if there are
//! siblings. [`Bucket::update`] and [`Bucket::update_json`] read, merge and write in one call:
//!
//! ```no_run
//! # use std::collections::BTreeSet;
//! # async fn example(carts: quorate_client::Bucket) -> quorate_client::Result<()> {
//! let add_milk = |siblings: Vec<BTreeSet<String>>| {
//!     let mut cart: BTreeSet<_> = siblings.into_iter().flatten().collect();
//!     cart.insert("milk".to_owned());
//!     cart
//! };
//! carts.update_json("anna", add_milk).send().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A context also has a text form, so that a web application can send it to a browser along with the value
//! and use it when the edited value comes back:
//!
//! ```
//! use quorate_client::Context;
//!
//! # let context = Context::from_text("AAEC_w")?;
//! let form_field = context.to_text();
//! assert_eq!(Context::from_text(&form_field)?, context);
//! # Ok::<(), quorate_client::TextError>(())
//! ```
//!
//! A [`Session`] keeps the contexts for you. Its reads show its own writes, whatever `r` and `w` are.
//!
//! # Waiting, feeds and locks
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
//! # use std::time::Duration;
//! let got = client.get("config", "limits").send().await?;
//! let next = client.get("config", "limits").unless(&got.context).wait(Duration::from_secs(60));
//! if let Some(changed) = next.send().await? {
//!     println!("{:?}", changed.value()?);
//! }
//!
//! let lock = client.lock("locks", "report").acquire().await?;
//! let page = client.feed("carts").next().await?;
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
//! client.put("chat", "room7", "hello").sort("2026-12-27T10:00").send().await?;
//! let mut newest = client.items("chat", "room7").prefix("2026").reverse().limit(50);
//! while let Some(item) = newest.next().await {
//!     let item = item?;
//!     println!("{:?}: {:?}", item.sort(), item.value()?);
//! }
//! client.add("tags", "post1", "rust").send().await?;
//! client.bucket("likes").increment("post1", 1).send().await?;
//! let in_oslo = client.find("users", "by-city").eq("Oslo").count().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Errors and retries
//!
//! The client retries on other nodes, with jittered backoff, until the operation's timeout: five seconds by
//! default. Retries draw on a budget that completed requests refill. When the budget is empty, a request to
//! an overloaded cluster is retried at most once a second. A retried write keeps its operation id, so it is
//! applied once.
//!
//! An [`Error`] says whether the write was applied ([`Error::outcome`]), and whether another attempt
//! makes sense ([`Error::retry`]).
//!
//! # Backpressure
//!
//! You can start any number of operations: [256 are in flight](ClientBuilder::max_in_flight), and the others
//! are queued. An operation that times out in the queue was not applied. Long polls and feeds have a separate
//! queue and retry budget. Lock renewals and releases bypass the queue.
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
        ops::{
            batch::{Batch, Operation},
            feed::{Change, Feed, FeedPage, Sink},
            get::{Get, Got, WaitingGet},
            list_keys::{KeyPage, Keys},
            lock::{Lock, LockGuard},
            query::{Item, ItemPage, Query},
            update::Update,
            write::{Delete, Put, Write, Written, kind},
        },
        session::Session,
        sibling::{Conflict, Sibling},
    },
    contexts_and_ids::{Context, Cursor, OpId, TextError},
    error::{ConnectError, Error, Outcome, Result, Retry},
    profile::{Profile, ProfileError},
    routing::stats::{NodeStats, Reachability, Stats},
    tls::{Certificates, TlsError},
};

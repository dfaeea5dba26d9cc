//! The Rust client of Quorate.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::{Client, Profile};
//!
//! let client = Client::connect(&Profile::find()?).await?;
//! client.put("default", "greeting", "hello").send().await?;
//! let got = client.get("default", "greeting").send().await?;
//! println!("{} value(s), first {:?}", got.siblings.len(), got.siblings[0].value);
//! # Ok(())
//! # }
//! ```
//!
//! [`Profile::find`] looks for the addresses and certificates where the command line does: in
//! `QUORATE_PROFILE`, in `./quorate-dev`, and in the user's configuration.
//!
//! # Siblings
//!
//! Two writers that have not seen each other's value create siblings: a get returns both. To replace
//! what a get has returned, pass its context to the next write. [`Client::update`] reads, merges and
//! writes in one call:
//!
//! ```no_run
//! # use quorate_client::*;
//! # async fn example(client: Client) -> Result<(), UpdateError> {
//! client.update("default", "longest", |siblings| {
//!     let values = siblings.iter().filter_map(|sibling| sibling.value.clone());
//!     values.max_by_key(|value| value.len()).unwrap_or_default()
//! }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Sessions
//!
//! A [`Session`] remembers what it has read and written. Its reads show its own writes, and never go
//! back to an older value, whatever `r` and `w` are:
//!
//! ```no_run
//! # use quorate_client::*;
//! # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! let session = client.session();
//! session.put("default", "k", "v").w(1).send().await?;
//! session.get("default", "k").r(1).send().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Errors and retries
//!
//! The client retries by itself until the timeout of the operation (five seconds by default), on other
//! nodes, after random pauses. A budget that only successes refill limits the retries. A retried write
//! keeps its operation id, so it is applied once.
//!
//! An error says what is known. `error.outcome()` is [`Outcome::NotApplied`] or [`Outcome::Unknown`],
//! and `error.retry()` says whether another attempt makes sense.
//!
//! # Routing
//!
//! The client knows the ring, and the nodes tell it when the ring changes. It sends a request to a
//! replica of the key: of two random ones, the one that it expects to answer sooner. Gets that begin
//! together go to the same replica where they can, up to 48 in one batch; no get waits for others. If a
//! read takes longer than 98 % of reads do, the client asks a second replica, for at most 5 % of all
//! requests.
//!
//! Dropping a future cancels its request: the node drops what it has not begun. Deadlines travel with
//! requests.
//!
//! # Many keys, and programs without async
//!
//! [`Client::put_many`] and [`Client::get_many`] send many operations at once, and each has its own
//! outcome. [`blocking::Client`] offers the same operations to programs without async. Each request is
//! a `tracing` span.

pub mod blocking;
mod call;
mod client;
mod clock;
mod dial;
mod error;
mod lane;
mod latency;
mod link;
mod ops;
mod options;
mod pending;
mod pool;
mod profile;
mod retry;
mod routing;
mod session;
mod table;
pub mod tls;
pub mod transport;
mod value;

pub use crate::{
    client::{Client, RingInfo},
    error::{ConnectError, Outcome, ReadError, Retry, UpdateError, WriteError},
    ops::{
        Delete, Explain, Get, GetMany, Got, Keys, Page, Put, PutItem, PutMany, PutOutcome, Written,
    },
    options::{Options, Routing, TIMEOUT},
    profile::{Profile, ProfileError},
    session::Session,
    value::{Context, OpId, TextError},
};

//! Decides which nodes are up.
//!
//! SWIM membership as a pure state machine: its inputs are the time and messages, its outputs are
//! messages and events. The set of members is given; this crate finds out which of them are alive.

mod config;
mod distance;
mod gossip;
mod health;
mod member;
mod message;
pub mod time;

pub use config::Config;
pub use gossip::{Event, Gossip, Output};
pub use member::{State, Update};
pub use message::{Kind, Message, PAGE_MAX, UPDATES_MAX};
pub use time::Instant;

//! Gossip-based failure detection: determines which members of a cluster are up.
//!
//! The protocol is SWIM (Das, Gupta and Motivala, 2002), with the local health score from Lifeguard
//! (Dadgar, Phillips and Currey, 2018). Members probe each other and piggyback state changes on the
//! probes. An unresponsive member is first suspected, and is declared down unless it refutes the
//! suspicion in time.
//!
//! [`Gossip`] is a state machine without IO. The caller supplies the member list, the time and incoming
//! messages, and sends the messages that it produces.
//!
//! # Example
//!
//! ```
//! use quorate_gossip::{Config, Gossip, Instant, MemberState};
//! use quorate_ring::{MemberId, NodeUuid};
//!
//! let (me, peer) = (MemberId::from_name("n1"), MemberId::from_name("n2"));
//! let (process, seed) = ((NodeUuid::new(1), 1), 7);
//! let mut gossip = Gossip::new(Config::for_lan(), me, process, [peer], seed, Instant::START);
//! assert_eq!(gossip.member_state(peer), Some(MemberState::Up));
//!
//! // Advance the time, but discard all outgoing messages, so that the peer never responds.
//! for _ in 0..1_000 {
//!     gossip.handle_timeout(gossip.poll_timeout());
//!     while gossip.poll_output().is_some() {}
//! }
//! assert_eq!(gossip.member_state(peer), Some(MemberState::Down));
//! ```

mod config;
mod gossip;
mod local_health;
mod member;
mod message;
mod round_trip;
pub mod time;

pub use config::Config;
pub use gossip::{Event, Gossip, Output};
pub use member::{MemberState, MemberUpdate};
pub use message::{Message, MessageKind, PIGGYBACKED_UPDATES_MAX, SYNC_UPDATES_MAX};
pub use time::Instant;

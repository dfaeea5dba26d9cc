//! The simulator: a whole cluster in one thread, driven by one seed.
//!
//! It runs the product's own state machines, never a mock of them, in a discrete-event world. That
//! world loses, delays, duplicates and reorders messages, kills nodes between any two inputs,
//! discards writes that were not synced, and sets clocks wrong. Clients outside the cluster work
//! throughout, and one oracle for each promise checks every answer. A run is a function of its
//! seed: a failure prints one line, and that line repeats the run.

#![allow(
    clippy::missing_panics_doc,
    reason = "a panic here is a defect of the simulator, or a broken promise of the product"
)]

mod aimed;
pub mod answers;
mod bucket_changes;
mod client_behaviour;
pub mod clock;
pub mod course;
pub mod disk;
mod disk_loss;
pub mod event_queue;
mod fault_injection;
pub mod history;
pub mod kept;
pub mod knobs;
pub mod layout;
mod listings;
mod maintenance;
pub mod message_oracle;
pub mod nemesis;
pub mod net;
mod node_loss;
pub mod observe;
pub mod operator;
pub mod options;
pub mod oracle;
pub mod process;
pub mod reach;
pub mod redis_clients;
pub mod replay;
pub mod rng;
pub mod search;
pub mod shrink;
pub mod soak;
pub mod steer;
mod storage;
pub mod story;
pub mod strength;
pub mod strong_clients;
pub mod trace;
pub mod workload;
pub mod world;

pub use course::{Report, run};
pub use options::Options;

//! The command line while nodes, disks and its own processes fail, and with large inputs.

mod accept_loss;
mod activity;
mod advice;
mod backup;
mod data;
mod disks;
mod feed;
mod hardship;
mod loads;
mod lock;
mod process;
mod repeats;
mod round_trip;
mod stolen;
mod swap;
mod unopenable;

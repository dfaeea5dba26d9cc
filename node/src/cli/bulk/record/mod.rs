//! Keys with all their values: as lines of JSON, read from a bucket, and written into one.

mod apply;
mod line;
mod pages;

pub(crate) use self::{
    apply::{Apply, Began, Outcome, Policy, check_limits},
    line::{Record, bytes},
    pages::{Outline, Pages, Read, still_exists},
};

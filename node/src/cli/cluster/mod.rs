//! The commands that show and change buckets, the cluster and its ring.

pub(super) mod admin;
pub(super) mod check;
pub(super) mod ring;

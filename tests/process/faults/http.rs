//! The HTTP interface at its limits, and on a disk that hangs.

mod abandoned_requests;
mod capacity;
mod floods;
mod hanging_reads;

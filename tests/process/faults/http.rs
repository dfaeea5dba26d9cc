//! The HTTP interface at its limits, and on a disk that hangs.

mod abandoned_requests;
mod connection_limits;
mod floods;
mod hanging_disk_reads;

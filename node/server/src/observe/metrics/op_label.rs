//! The values of the metric label `op`, which classifies requests.

use quorate_wire::Request;

/// The kinds of requests that metrics distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Get = 0,
    Put = 1,
    Delete = 2,
    Keys = 3,
    Query = 4,
    Admin = 5,
    Wait = 6,
    Feed = 7,
}

pub(super) const OP_LABELS: [(Op, &str); 8] = [
    (Op::Get, "get"),
    (Op::Put, "put"),
    (Op::Delete, "delete"),
    (Op::Keys, "keys"),
    (Op::Query, "query"),
    (Op::Admin, "admin"),
    (Op::Wait, "wait"),
    (Op::Feed, "feed"),
];

impl Op {
    pub(crate) const fn for_request(request: &Request) -> Self {
        match request {
            Request::Get(_) => Self::Get,
            Request::Put(_) | Request::Restore(_) | Request::WriteBatch(_) => Self::Put,
            Request::Delete(_) => Self::Delete,
            Request::Keys(_) => Self::Keys,
            Request::Query(_) => Self::Query,
            Request::Wait(_) => Self::Wait,
            Request::Feed(_) => Self::Feed,
            Request::Explain(_)
            | Request::Bucket(_)
            | Request::Ring
            | Request::Status
            | Request::Maintenance(_)
            | Request::Access(_)
            | Request::RingChange(_) => Self::Admin,
        }
    }
}

//! The tracer of a build without the feature `otlp`.

use axum::http::HeaderMap;
use quorate_runtime::{effect::request_tracking::timeline::Timeline, message::TraceParent};

use crate::os::clock::Clock;

/// An uninhabited placeholder. Without `otlp`, a node that is configured to export traces does not start.
pub(crate) enum Tracer {}

impl Tracer {
    pub(crate) fn from_environment(_: &str) -> Option<Self> {
        None
    }

    pub(crate) fn export(&self, _: &Timeline, _: Vec<String>, _: Clock) {
        match *self {}
    }

    pub(crate) fn close(&self) {
        match *self {}
    }
}

pub(crate) fn parse_traceparent(_: &HeaderMap) -> Option<TraceParent> {
    None
}

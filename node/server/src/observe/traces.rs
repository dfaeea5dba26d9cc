//! Distributed tracing. Exporting spans requires the Cargo feature `otlp`.

#[cfg(not(feature = "otlp"))]
mod disabled;
#[cfg(feature = "otlp")]
mod otlp;

use std::env;

use quorate_runtime::message::TraceParent;
use quorate_view::text_formats::missing_feature_message;

#[cfg(not(feature = "otlp"))]
pub(crate) use self::disabled::{Tracer, parse_traceparent};
#[cfg(feature = "otlp")]
pub(crate) use self::otlp::{Tracer, parse_traceparent};
use crate::config::error::ServeError;

tokio::task_local! {
    static PARENT: TraceParent;
}

/// Runs `work`. The requests that it passes to the node become children of `parent`.
pub(crate) fn with_parent_span<F: Future>(
    parent: TraceParent,
    work: F,
) -> impl Future<Output = F::Output> {
    PARENT.scope(parent, work)
}

pub(crate) fn current_parent_span() -> Option<TraceParent> {
    PARENT.try_with(|parent| *parent).ok()
}

/// Returns the name of the environment variable that names a collector, if one is set and tracing is enabled.
fn collector_env_var() -> Option<&'static str> {
    if env::var_os("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return None;
    }
    ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"]
        .into_iter()
        .find(|name| env::var_os(name).is_some_and(|value| !value.is_empty()))
}

/// Fails if the environment asks for traces that this build cannot export.
pub(crate) fn check_otlp_compiled_in() -> Result<(), ServeError> {
    match collector_env_var() {
        Some(name) if cfg!(not(feature = "otlp")) => Err(ServeError::invalid_config(&format!(
            "{name} is set, but {}. To run without traces, unset the variable",
            missing_feature_message("trace export", "otlp")
        ))),
        Some(_) | None => Ok(()),
    }
}

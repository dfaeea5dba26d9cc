//! Exports the timelines of traced requests as OpenTelemetry spans, by OTLP over HTTP.
//!
//! A request is a span, with a child for each call to a replica or to the disk. The spans are made when the
//! request has ended. They go into a bounded queue, which a thread of the SDK empties. So a dead collector
//! costs spans, and nothing else. Like the log, spans hold no keys and no values.

use std::{
    env,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use axum::http::HeaderMap;
use bytes::Bytes;
use opentelemetry::{
    Context, InstrumentationScope, KeyValue,
    propagation::TextMapPropagator as _,
    trace::{SpanContext, SpanKind, Status, TraceContextExt as _, TraceFlags, TraceState},
};
use opentelemetry_http::{HeaderExtractor, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    trace::{BatchSpanProcessor, SpanData, SpanEvents, SpanLinks, SpanProcessor as _},
};
use quorate_gossip::Instant;
use quorate_runtime::{
    effect::request_tracking::timeline::{CallKind, Timeline},
    message::TraceParent,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::os::clock::Clock;

/// How long the collector may take for one batch.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping node tries to export its last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum bytes of a collector's response.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Parses the `traceparent` header. Returns `None` if it is absent, malformed or not sampled.
pub(crate) fn parse_traceparent(headers: &HeaderMap) -> Option<TraceParent> {
    let header = headers.get("traceparent")?.to_str().ok()?;
    let context = TraceContextPropagator::new()
        .extract_with_context(&Context::new(), &HeaderExtractor(headers));
    let span = context.span();
    let span = span.span_context();
    // Check the field widths, because the SDK accepts fields with too few digits.
    let ids = format!("-{}-{}-", span.trace_id(), span.span_id());
    let flags = header.get(2..)?.strip_prefix(&ids)?.split('-').next()?;
    (span.is_sampled() && flags.len() == 2).then(|| TraceParent {
        trace_id: u128::from_be_bytes(span.trace_id().to_bytes()),
        span_id: u64::from_be_bytes(span.span_id().to_bytes()),
    })
}

/// Queues spans for the collector.
pub(crate) struct Tracer {
    processor: BatchSpanProcessor,
    scope: InstrumentationScope,
}

impl Tracer {
    /// Returns `None` unless the environment names a usable endpoint.
    pub(crate) fn from_environment(node: &str) -> Option<Self> {
        super::collector_env_var()?;
        let exporter = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_http_client(CollectorClient::new())
            .build()
            .inspect_err(|error| tracing::warn!(%error, "no traces are exported"))
            .ok()?;
        let service = env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "quorate".to_owned());
        let resource = Resource::builder()
            .with_service_name(service)
            .with_attribute(KeyValue::new("service.instance.id", node.to_owned()))
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .build();
        let mut processor = BatchSpanProcessor::builder(exporter).build();
        processor.set_resource(&resource);
        Some(Self { processor, scope: InstrumentationScope::builder("quorate").build() })
    }

    /// Queues the spans of a traced request. `names` has the name of the node of each call. Never waits.
    pub(crate) fn export(&self, timeline: &Timeline, names: Vec<String>, clock: Clock) {
        let Some(trace) = timeline.trace else {
            return;
        };
        let started = SystemTime::now() - clock.monotonic_now().since(Instant::START);
        let time = |instant: Instant| started + instant.since(Instant::START);
        let context = |span_id: u64| {
            let trace_id = trace.parent.trace_id.into();
            SpanContext::new(trace_id, span_id.into(), TraceFlags::SAMPLED, false, TraceState::NONE)
        };
        let mut attributes = vec![
            KeyValue::new("db.system.name", "quorate"),
            KeyValue::new("db.operation.name", timeline.operation_name()),
            KeyValue::new("db.collection.name", timeline.bucket()),
            KeyValue::new("user.name", timeline.user()),
        ];
        attributes.extend(timeline.error().map(|code| KeyValue::new("error.type", code)));
        let failure = timeline.error().filter(|_| timeline.has_failed());
        let request = SpanData {
            span_context: context(trace.span_id),
            parent_span_id: trace.parent.span_id.into(),
            parent_span_is_remote: true,
            span_kind: SpanKind::Server,
            name: format!("{} {}", timeline.operation_name(), timeline.bucket()).into(),
            start_time: time(timeline.began.mono),
            end_time: time(timeline.ended),
            attributes: Vec::new(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: self.scope.clone(),
        };
        self.processor.on_end(SpanData {
            attributes,
            status: failure.map_or(Status::Unset, Status::error),
            ..request.clone()
        });
        for (number, (call, node)) in timeline.calls.iter().zip(names).enumerate() {
            // Skip calls sent together with the response, such as read repairs: they outlive the request.
            if call.responded_at.is_none() && call.sent_at == timeline.ended {
                continue;
            }
            let (label, span_kind) = match call.kind {
                CallKind::Disk => ("disk", SpanKind::Internal),
                CallKind::Read => ("read", SpanKind::Client),
                CallKind::Write => ("write", SpanKind::Client),
                CallKind::Forward => ("forward", SpanKind::Client),
                CallKind::Vote => ("vote", SpanKind::Client),
                CallKind::RangeRead => ("page", SpanKind::Client),
            };
            self.processor.on_end(SpanData {
                span_context: context(
                    xxh3_64_with_seed(&number.to_le_bytes(), trace.span_id).max(1),
                ),
                parent_span_id: trace.span_id.into(),
                parent_span_is_remote: false,
                span_kind,
                name: format!("{label} {node}").into(),
                start_time: time(call.sent_at),
                end_time: time(call.responded_at.unwrap_or(timeline.ended)),
                attributes: vec![
                    KeyValue::new("quorate.replica", node),
                    KeyValue::new("quorate.answered", call.responded_at.is_some()),
                ],
                ..request.clone()
            });
        }
    }

    /// Exports the queued spans, and ends. Blocks for at most [`FLUSH_TIMEOUT`].
    pub(crate) fn close(&self) {
        // Ignore the result: `CollectorClient` has already logged any failure.
        drop(self.processor.shutdown_with_timeout(FLUSH_TIMEOUT));
    }
}

/// Posts batches to the collector. It may block, because the SDK calls it on a thread of its own.
#[derive(Debug)]
struct CollectorClient {
    agent: ureq::Agent,
    is_failing: AtomicBool,
}

impl CollectorClient {
    fn new() -> Self {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(EXPORT_TIMEOUT))
            .http_status_as_error(false)
            .proxy(None);
        Self { agent: config.build().into(), is_failing: AtomicBool::new(false) }
    }

    fn post(&self, request: Request<Bytes>) -> Result<Response<Bytes>, ureq::Error> {
        let (head, mut body) = self.agent.run(request.map(Vec::from))?.into_parts();
        let body = body.with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok(Response::from_parts(head, body.into()))
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.post(request);
        let failure = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(response.status().to_string()),
            Err(error) => Some(error.to_string()),
        };
        let was_failing = self.is_failing.swap(failure.is_some(), Ordering::Relaxed);
        match failure {
            Some(error) if !was_failing => {
                tracing::warn!(error, "the collector is not accepting traces");
            }
            None if was_failing => tracing::info!("the collector is accepting traces again"),
            Some(_) | None => {}
        }
        Ok(result?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parent(header: &str) -> Option<TraceParent> {
        let header = ("traceparent".parse().unwrap(), header.as_bytes().try_into().unwrap());
        parse_traceparent(&HeaderMap::from_iter([header]))
    }

    #[test]
    fn traceparent_is_used_only_if_valid_and_sampled() {
        let trace = format!("{:032x}", 10);
        let span = format!("{:016x}", 11);
        let expected = TraceParent { trace_id: 10, span_id: 11 };
        assert_eq!(parent(&format!("00-{trace}-{span}-01")), Some(expected));
        assert_eq!(parent(&format!("01-{trace}-{span}-03-later")), Some(expected));
        for broken in [
            String::new(),
            "00-a-b-01".to_owned(),
            "€€".to_owned(),
            format!("00-{trace}-{span}-00"),
            format!("00-{trace}-{span}-1"),
            format!("00-{trace}-{span}-01-more"),
            format!("ff-{trace}-{span}-01"),
            format!("00-{:032x}-{span}-01", 0),
            format!("00-{trace}-{:016x}-01", 0),
            format!("00-{:032X}-{span}-01", 10),
        ] {
            assert_eq!(parent(&broken), None, "{broken}");
        }
    }
}

//! Exports sampled traces over OTLP: a `tracing` span for each request, and a child span for each step.
//!
//! The spans have their own subscriber, so log filters do not affect them and no log line is exported. A request never
//! waits for the collector: another thread sends from a bounded queue. Spans hold no keys, values or tokens.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use http::{HeaderMap, Method, StatusCode};
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanKind, Status, TraceContextExt as _, Tracer as _, TracerProvider as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::HttpError;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracer, SdkTracerProvider,
};
use tokio::time::Instant;
use torc_client::api::Trace;
use torc_protocol::shard_io::View;
use tracing::{Dispatch, Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;

use super::collector::Collector;
use super::{Recording, WAIT_MAX};
use crate::config::{Otlp, Settings};
use crate::log_rate_limiter::LogRateLimiter;
use crate::logs::warn;

/// Maximum number of queued spans, each of at most 2 KiB. Further ones are dropped.
const QUEUE_MAX: usize = 4_096;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping node waits for the last export.
const FLUSH_MAX: Duration = Duration::from_secs(1);
/// A longer `tracestate` is dropped, because each span holds a copy.
const HEADER_BYTES_MAX: usize = 512;

/// A node's exporter.
#[derive(Debug)]
pub struct Exporter {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    subscriber: Dispatch,
    collector: Collector,
    sample_millionths: u32,
    rate: LogRateLimiter,
    /// Replaces `rate` while exports fail. Its few traces find out when the collector is back.
    probe_rate: LogRateLimiter,
    /// Limits the warning about `rate` to one per minute.
    warnings: LogRateLimiter,
    started: Instant,
}

impl Exporter {
    /// Starts the exporter's thread. It does not connect yet.
    pub(crate) fn start(settings: &Settings, otlp: &Otlp) -> Result<Self, HttpError> {
        let collector = Collector::new(otlp)?;
        let base = otlp
            .endpoint
            .trim_end_matches('/')
            .trim_end_matches("/v1/traces");
        let exporter = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(format!("{base}/v1/traces"))
            .with_http_client(collector.clone())
            .build()?;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUE_MAX)
            .with_scheduled_delay(EXPORT_INTERVAL);
        let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batches.build());
        let service = std::env::var("OTEL_SERVICE_NAME").unwrap_or_else(|_| "torc".to_owned());
        let resource = Resource::builder()
            .with_service_name(service)
            .with_attributes([
                KeyValue::new("service.instance.id", settings.name.clone()),
                KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            ]);
        let provider = SdkTracerProvider::builder()
            // `sample` decides before any span exists.
            .with_sampler(Sampler::AlwaysOn)
            .with_resource(resource.build())
            .with_span_processor(processor.build())
            .build();
        let tracer = provider.tracer("torc");
        let layer = tracing_opentelemetry::layer()
            .with_tracer(tracer.clone())
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false);
        // Without a filter, this subscriber would make every disabled log statement in the process more expensive.
        let filter = Targets::new().with_target(module_path!(), Level::INFO);
        Ok(Self {
            provider,
            tracer,
            subscriber: Dispatch::new(tracing_subscriber::registry().with(layer).with(filter)),
            collector,
            sample_millionths: otlp.sample_millionths,
            rate: LogRateLimiter::new(otlp.rate),
            probe_rate: LogRateLimiter::new(1),
            warnings: LogRateLimiter::new(1),
            started: Instant::now(),
        })
    }

    /// Decides whether to export a request. `wanted` is its caller's decision, if there is one.
    pub fn sample(&self, wanted: Option<bool>) -> bool {
        if !wanted.unwrap_or_else(|| rand::random_ratio(self.sample_millionths, 1_000_000)) {
            return false;
        }
        let second = self.started.elapsed().as_secs();
        if self.collector.is_failing() {
            return self.probe_rate.admits(second).is_some();
        }
        let is_admitted = self.rate.admits(second).is_some();
        if !is_admitted && let Some(others) = self.warnings.admits(second / 60) {
            warn!(
                dropped = others + 1,
                "traces exceed `otlp.rate`, and are not exported"
            );
        }
        is_admitted
    }

    /// Starts the span of an HTTP request, as a child of its `traceparent`.
    pub fn begin(
        &self,
        (method, route): (&Method, &str),
        headers: &HeaderMap,
        recording: Arc<Recording>,
        view: Arc<View>,
    ) -> RequestSpan {
        let span = tracing::dispatcher::with_default(&self.subscriber, || {
            tracing::info_span!(
                parent: None,
                "request",
                otel.name = format!("{method} {route}"),
                otel.kind = "server",
                http.request.method = method.as_str(),
                http.route = route,
            )
        });
        let header = |name: &str| {
            let value = headers
                .get(name)
                .filter(|it| it.len() <= HEADER_BYTES_MAX)?;
            Some((name.to_owned(), value.to_str().ok()?.to_owned()))
        };
        let carrier: HashMap<_, _> = ["traceparent", "tracestate"]
            .into_iter()
            .filter_map(header)
            .collect();
        // This fails only for a span that has been entered.
        let _ = span.set_parent(TraceContextPropagator::new().extract(&carrier));
        RequestSpan {
            span,
            tracer: self.tracer.clone(),
            started: SystemTime::now() - recording.elapsed(),
            status: OnceLock::new(),
            recording,
            view,
        }
    }

    /// Sends the queued spans, unless the collector is failing.
    pub(crate) async fn stop(&self) {
        let provider = self.provider.clone();
        let timeout = if self.collector.is_failing() {
            Duration::ZERO
        } else {
            FLUSH_MAX
        };
        // The collector logs a failure.
        let _ = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(timeout)).await;
    }
}

/// The span of a request. It ends when this is dropped; its steps follow once slow replicas have responded.
#[derive(Debug)]
pub struct RequestSpan {
    span: Span,
    tracer: SdkTracer,
    started: SystemTime,
    status: OnceLock<StatusCode>,
    recording: Arc<Recording>,
    view: Arc<View>,
}

impl RequestSpan {
    pub fn set(&self, name: &'static str, value: &str) {
        self.span.set_attribute(name, value.to_owned());
    }

    pub fn on_response(&self, status: StatusCode) {
        self.status.get_or_init(|| status);
        self.span
            .set_attribute("http.response.status_code", i64::from(status.as_u16()));
        if status.is_server_error() {
            self.span.set_status(Status::error(status.to_string()));
        }
    }

    /// Keeps the span from being an error if it ends without a response.
    pub fn allow_leaving(&self) {
        self.status.get_or_init(StatusCode::default);
    }

    pub fn on_failed_line(&self, status: u16) {
        self.span
            .set_attribute("torc.line_status", i64::from(status));
        if status >= 500 {
            self.span
                .set_status(Status::error(format!("a line failed with {status}")));
        }
    }
}

impl Drop for RequestSpan {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        if self.status.get().is_none() {
            self.span
                .set_status(Status::error("the client left before the response"));
        }
        let ids = self.span.context().span().span_context().clone();
        let parent = Context::new().with_remote_span_context(ids);
        let (tracer, started) = (self.tracer.clone(), self.started);
        let (recording, view) = (Arc::clone(&self.recording), Arc::clone(&self.view));
        runtime.spawn(async move {
            recording.wait(WAIT_MAX).await;
            export_steps(
                &tracer,
                &parent,
                started,
                recording.render("", Some(&view.config)),
            );
        });
    }
}

/// Uses the tracer directly, because `tracing` cannot create spans in the past.
fn export_steps(tracer: &SdkTracer, parent: &Context, started: SystemTime, trace: Trace) {
    let at = |micros| started + Duration::from_micros(micros);
    for step in trace.steps.into_iter().filter(|it| it.action != "reply") {
        let kind = if step.node.is_some() {
            SpanKind::Client
        } else {
            SpanKind::Internal
        };
        let texts = [
            ("torc.node", step.node),
            ("torc.for", step.target),
            ("torc.version", step.version),
            ("torc.result", Some(step.result.clone())),
        ];
        let texts = texts
            .into_iter()
            .filter_map(|(name, it)| Some(KeyValue::new(name, it?)));
        let mut span = tracer
            .span_builder(step.action)
            .with_kind(kind)
            .with_start_time(at(step.start_us))
            .with_attributes(texts.chain(step.hedge.then(|| KeyValue::new("torc.hedge", true))))
            .start_with_context(tracer, parent);
        if step.failed || step.end_us.is_none() {
            span.set_status(Status::error(step.result));
        }
        span.end_with_timestamp(step.end_us.map_or_else(SystemTime::now, at));
    }
}

//! Exports a node's spans to an OpenTelemetry collector (OTLP as JSON over HTTP).
//!
//! ```text
//!   spans of `phalanx_actors` ──▶ Recorder ──▶ a bounded queue ──▶ Sender ──▶ POST URL/v1/traces
//! ```
//! Recording never blocks: spans are dropped when the queue is full or the retries fail. The SDK's batch processor
//! is not used, because it starts a thread and a rootless node must be single-threaded until it has entered its user
//! namespace.

mod collector;
mod environment;
mod span;

use std::time::Duration;

use opentelemetry_http::HttpError;
use opentelemetry_otlp::{Protocol, RetryPolicy, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use phalanx_actors::{MESSAGE_SPANS, STEP_SPANS};
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::warn;
use reqwest::Url;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use self::collector::Collector;
use self::environment::Sampler;
use self::span::OpenSpan;

/// Capacity of the queue. Further spans are dropped.
const QUEUE_SPANS: usize = 8_192;
/// Maximum number of spans in one request.
const BATCH_SPANS: usize = 1_024;
/// How long a partial batch waits for more spans.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// How long process exit waits for the last batch.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The OTLP path for traces, relative to the collector's URL.
const PATH: &str = "v1/traces";
const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// Includes the path, unlike [`ENDPOINT`].
const TRACES_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";

/// Returns the value of an environment variable.
type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Queues spans as they close.
pub struct Recorder {
    queue: mpsc::Sender<SpanData>,
    sampler: Sampler,
}

/// Exports the queued spans in batches.
pub struct Sender {
    spans: mpsc::Receiver<SpanData>,
    to: Url,
    node: String,
}

/// A running [`Sender`].
pub struct Sending {
    over: CancellationToken,
    task: JoinHandle<()>,
}

/// Creates the recorder and the sender that export the spans of `node` to the collector at `url`.
///
/// # Errors
/// `url` is not an HTTP or HTTPS URL.
pub fn open(url: &str, node: &str) -> Result<(Recorder, Sender), CliError> {
    Ok(open_endpoint(parse(url, PATH)?, node))
}

/// Like [`open`], for a URL from [`endpoint`].
pub fn open_endpoint(to: Url, node: &str) -> (Recorder, Sender) {
    let (queue, spans) = mpsc::channel(QUEUE_SPANS);
    (Recorder { queue, sampler: Sampler::from_env(&variable) }, Sender { spans, to, node: node.to_owned() })
}

/// The URL to which spans are posted, from the value of `--traces` or from the environment. An invalid variable only
/// causes a warning, because it may be meant for other programs, which export over gRPC.
///
/// # Errors
/// The option is not an HTTP or HTTPS URL.
pub fn endpoint(option: Option<&str>) -> Result<Option<Url>, CliError> {
    select_endpoint(option, &variable)
}

fn select_endpoint(option: Option<&str>, env: Env<'_>) -> Result<Option<Url>, CliError> {
    if environment::is_disabled(env) {
        return Ok(None);
    }

    let general = env(ENDPOINT);
    let (name, url) = match (option, env(TRACES_ENDPOINT), general.as_deref()) {
        // clap fills the option from the general variable.
        (Some(url), _, general) if !url.is_empty() && Some(url) != general => return parse(url, PATH).map(Some),
        (_, Some(url), _) => (TRACES_ENDPOINT, parse(&url, "")),
        (Some(url), None, _) if !url.is_empty() => (ENDPOINT, parse(url, PATH)),
        _ => return Ok(None),
    };
    Ok(url.inspect_err(|error| warn(&format!("ignoring {name}: {error}"))).ok())
}

fn parse(url: &str, path: &str) -> Result<Url, CliError> {
    let to = if path.is_empty() { url.to_owned() } else { format!("{}/{path}", url.trim_end_matches('/')) };
    Url::parse(&to).ok().filter(|to| ["http", "https"].contains(&to.scheme())).ok_or_else(|| {
        CliError::new(format!("cannot send traces to {url:?}: expected a URL such as http://127.0.0.1:4318"))
    })
}

/// An empty variable counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl Recorder {
    /// Returns the recorder as a subscriber layer. With `messages`, it also records messages between actors.
    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(self, messages: bool) -> impl Layer<S> {
        let is_wanted = move |of: &Metadata<'_>| {
            of.is_span() && (of.target() == STEP_SPANS || messages && of.target() == MESSAGE_SPANS)
        };
        Layer::<S>::with_filter(self, filter_fn(is_wanted).with_max_level_hint(LevelFilter::DEBUG))
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(of) = context.span(id) else { return };
        let mut span = OpenSpan::start(attributes.metadata().name());
        attributes.record(&mut span);
        of.extensions_mut().insert(span);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(of) = context.span(id) else { return };
        if let Some(span) = of.extensions_mut().get_mut::<OpenSpan>() {
            values.record(span);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(of) = context.span(&id) else { return };
        let span = of.extensions_mut().remove::<OpenSpan>();
        if let Some(span) = span.and_then(OpenSpan::end)
            && self.sampler.selects(span.span_context.trace_id())
        {
            // A full queue drops the span.
            let _ = self.queue.try_send(span);
        }
    }
}

impl Sender {
    /// Starts exporting. Must be called within a Tokio runtime.
    pub fn begin(self) -> Sending {
        let over = CancellationToken::new();
        Sending { task: phalanx_sys::spawn(self.run(over.clone())), over }
    }

    fn exporter(&self) -> Result<opentelemetry_otlp::SpanExporter, HttpError> {
        let mut exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpJson)
            .with_endpoint(self.to.as_str())
            .with_http_client(Collector::new(self.to.clone(), &variable)?)
            .with_retry_policy(RetryPolicy::recommended())
            .build()?;
        exporter.set_resource(&environment::resource(&self.node, &variable));
        Ok(exporter)
    }

    async fn run(mut self, over: CancellationToken) {
        let exporter = match self.exporter() {
            Ok(exporter) => exporter,
            Err(error) => return tracing::warn!(%error, "cannot export traces"),
        };
        let mut is_last = false;
        while !is_last {
            let mut spans = Vec::new();
            is_last = tokio::select! {
                biased;
                () = over.cancelled() => true,
                // Zero means that the recorder was dropped.
                count = self.spans.recv_many(&mut spans, BATCH_SPANS) => count == 0,
            };
            if !is_last && spans.len() < BATCH_SPANS {
                let _ = tokio::time::timeout(BATCH_DELAY, over.cancelled()).await;
            }
            while spans.len() < BATCH_SPANS
                && let Ok(span) = self.spans.try_recv()
            {
                spans.push(span);
            }
            if !spans.is_empty() {
                // `Collector` logs failures.
                let _ = exporter.export(spans).await;
            }
        }
    }
}

impl Sending {
    /// Exports the last batch, waiting at most one second.
    pub async fn finish(self) {
        self.over.cancel();
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.task).await;
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry_http::{Bytes, HttpClient, Request};
    use phalanx_actors::{Step, Trace};
    use serde_json::Value;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    const UID: &str = "4bf92f35-77b3-4da6-a3ce-929d0e0e4736";

    #[test]
    fn the_trace_endpoint_must_be_an_http_url() {
        let to =
            |url: &str| open(url, "n1").map(|(_, sender)| sender.to.to_string()).map_err(|error| error.to_string());
        assert_eq!(to("http://127.0.0.1:4318/"), Ok("http://127.0.0.1:4318/v1/traces".to_owned()));
        for url in ["", "127.0.0.1:4318", "grpc://collector:4317"] {
            assert!(to(url).is_err_and(|why| why.contains("expected a URL such as http://")), "{url}");
        }
    }

    #[test]
    fn an_invalid_variable_is_ignored_but_an_invalid_option_is_an_error() {
        let to = |option: Option<&str>, name: &str, value: &str| {
            let url = select_endpoint(option, &|wanted| (wanted == name).then(|| value.to_owned()));
            url.ok().map(|url| url.map(String::from).unwrap_or_default())
        };
        assert_eq!(to(Some("localhost:4317"), ENDPOINT, "localhost:4317").as_deref(), Some(""));
        assert_eq!(to(Some("localhost:4317"), ENDPOINT, "http://a.test"), None);
        assert_eq!(to(None, TRACES_ENDPOINT, "http://a.test/in").as_deref(), Some("http://a.test/in"));
        let url = to(Some("http://b.test"), TRACES_ENDPOINT, "http://a.test");
        assert_eq!(url.as_deref(), Some("http://b.test/v1/traces"));
    }

    #[tokio::test]
    async fn headers_reach_only_the_collector_and_its_status_reaches_the_exporter() {
        let _ = phalanx_sys::tls::provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let other = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = |of: &tokio::net::TcpListener| format!("http://{}", of.local_addr().expect("its address"));
        let collector = Collector::new(Url::parse(&url(&listener)).expect("a URL"), &|_| None).expect("a client");
        let send = || {
            let request = Request::builder().header("api-key", "hush").body(Bytes::from_static(b"{}"));
            collector.send_bytes(request.expect("a request"))
        };
        let ((head, _), response) = tokio::join!(collect(&listener, "503 Busy"), send());
        assert!(head.contains("api-key: hush"), "{head}");
        assert_eq!(response.expect("a response").status(), 503);
        let redirect = format!("307 Moved\r\nlocation: {}", url(&other));
        let (_, response) = tokio::join!(collect(&listener, &redirect), send());
        assert!(response.is_err_and(|error| error.to_string().starts_with("refusing")));
    }

    /// Accepts one request, responds with `status`, and returns the request's head and body.
    async fn collect(listener: &tokio::net::TcpListener, status: &str) -> (String, Value) {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut request = Vec::new();
        loop {
            assert_ne!(stream.read_buf(&mut request).await.expect("more"), 0, "it ended early");
            let text = String::from_utf8_lossy(&request).into_owned();
            let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
            if let Ok(body) = serde_json::from_str(body) {
                let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{{}}");
                stream.write_all(response.as_bytes()).await.expect("answered");
                return (head.to_lowercase(), body);
            }
        }
    }

    #[tokio::test]
    async fn a_pod_lifecycle_reaches_the_collector_as_one_trace() {
        let _ = phalanx_sys::tls::provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://user:secret@{}", listener.local_addr().expect("its address"));
        let (recorder, sender) = open(&url, "n1").expect("an address");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(recorder.layer(false)), || {
            let pod = Trace::of_uuid(UID).expect("a UUID");
            let made = Step::first(pod, "create", "pods shop/web", None).expect("wanted");
            drop(Step::within(made.trace(), "store", ""));
            drop(made);
            // Another node knows only the pod's UID.
            let started = Step::of_uuid(UID, "start container", "c").expect("wanted");
            started.fail(&"no such file");
        });
        let sending = sender.begin();
        let ((head, body), ()) = tokio::join!(collect(&listener, "200 OK"), sending.finish());
        assert!(head.starts_with("post /v1/traces ") && head.contains("content-type: application/json"), "{head}");
        assert!(head.contains("authorization: basic "), "{head}");
        assert!(body["resourceSpans"][0]["resource"].to_string().contains(r#"{"stringValue":"n1"}"#), "{body}");
        let spans = body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().expect("spans");
        let names: Vec<&Value> = spans.iter().map(|span| &span["name"]).collect();
        assert_eq!(names, ["store", "create", "start container"]);
        assert!(spans.iter().all(|span| span["traceId"] == "4bf92f3577b34da6a3ce929d0e0e4736"), "{body}");
        let root = &spans[1]["spanId"];
        assert!(
            spans[1]["parentSpanId"].as_str().is_none_or(str::is_empty)
                && [0, 2].iter().all(|at| spans[*at]["parentSpanId"] == *root)
        );
        assert_eq!(spans[2]["status"], serde_json::json!({"code": 2, "message": "no such file"}));
    }

    #[test]
    fn a_full_queue_drops_spans_instead_of_blocking() {
        let (recorder, sender) = open("http://127.0.0.1:0", "n1").expect("a URL");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(recorder.layer(false)), || {
            (0..=QUEUE_SPANS).for_each(|_| drop(Step::of_uuid(UID, "step", "")));
        });
        assert_eq!(sender.spans.len(), QUEUE_SPANS);
    }

    #[test]
    fn spans_that_the_sampler_rejects_are_not_queued() {
        let (mut recorder, sender) = open("http://127.0.0.1:0", "n1").expect("a URL");
        recorder.sampler = Sampler::from_env(&|_| Some("always_off".to_owned()));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(recorder.layer(false)), || {
            drop(Step::of_uuid(UID, "step", "").expect("wanted"));
        });
        assert!(sender.spans.is_empty());
    }
}

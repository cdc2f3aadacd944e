//! Traces for OpenTelemetry: what members record as spans is sent to a collector.
//!
//! ```text
//!   spans of `phalanx_actors` ──▶ Recorder ──▶ a bounded queue ──▶ Sender ──▶ POST URL/v1/traces
//! ```
//! Must never keep anybody waiting: what the queue has no room for, and what no collector takes, is dropped.

mod otlp;

use std::time::Duration;

use phalanx_actors::{MESSAGE_SPANS, STEP_SPANS};
use phalanx_image::redirects;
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

use self::otlp::Span;
use super::CliError;
use phalanx_sys::errors::in_one_line;

/// Spans that wait to be sent; more are dropped.
const QUEUE_SPANS: usize = 8_192;
/// Spans that are sent together.
const BATCH_SPANS: usize = 1_024;
/// How long the first of them waits for more.
const GATHER: Duration = Duration::from_secs(1);
/// A collector that has not answered by then has lost them.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// The same for the last ones, for which the end of the process waits.
const LAST_MAX: Duration = Duration::from_secs(1);
/// Where OTLP takes traces, below a collector's address.
const PATH: &str = "v1/traces";

/// Takes down spans as they end.
pub struct Recorder(mpsc::Sender<Span>);

/// Sends them.
pub struct Sender {
    spans: mpsc::Receiver<Span>,
    to: Url,
    node: String,
}

/// A [`Sender`] at work.
pub struct Sending {
    over: CancellationToken,
    task: JoinHandle<()>,
}

/// What records the spans of `node` for the collector at `url`, and what sends them there.
///
/// # Errors
/// When `url` is no address of HTTP.
pub fn open(url: &str, node: &str) -> Result<(Recorder, Sender), CliError> {
    let to = Url::parse(&format!("{}/{PATH}", url.trim_end_matches('/'))).ok();
    let to = to.filter(|to| ["http", "https"].contains(&to.scheme())).ok_or_else(|| {
        CliError::new(format!("traces cannot go to {url:?}: it needs an address such as http://127.0.0.1:4318"))
    })?;
    let (recorded, spans) = mpsc::channel(QUEUE_SPANS);
    Ok((Recorder(recorded), Sender { spans, to, node: node.to_owned() }))
}

impl Recorder {
    /// As a layer of a subscriber. `messages`: also of what actors tell each other.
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
        let mut span = Span::begin(attributes.metadata().name());
        attributes.record(&mut span);
        of.extensions_mut().insert(span);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(of) = context.span(id) else { return };
        if let Some(span) = of.extensions_mut().get_mut::<Span>() {
            values.record(span);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(of) = context.span(&id) else { return };
        let span = of.extensions_mut().remove::<Span>();
        if let Some(span) = span.and_then(Span::end) {
            // Without room for it, it is dropped.
            let _ = self.0.try_send(span);
        }
    }
}

impl Sender {
    /// Begins to send. Called within a runtime.
    pub fn begin(self) -> Sending {
        let over = CancellationToken::new();
        Sending { task: tokio::spawn(self.run(over.clone())), over }
    }

    async fn run(mut self, over: CancellationToken) {
        // Without TLS no certificates are needed, and a small machine may have none.
        let builder = match self.to.scheme() {
            "http" => reqwest::Client::builder().tls_certs_only(Vec::<reqwest::Certificate>::new()),
            _ => reqwest::Client::builder(),
        };
        let client = match builder.timeout(ANSWER_MAX).no_proxy().redirect(reqwest::redirect::Policy::none()).build() {
            Ok(client) => client,
            Err(error) => return tracing::warn!(error = %in_one_line(&error), "traces cannot be sent"),
        };
        let (mut spans, mut is_heard) = (Vec::new(), true);
        let mut is_last = false;
        while !is_last {
            is_last = tokio::select! {
                biased;
                () = over.cancelled() => true,
                // None: whoever records them is gone.
                count = self.spans.recv_many(&mut spans, BATCH_SPANS) => count == 0,
            };
            if !is_last && spans.len() < BATCH_SPANS {
                // Others follow soon.
                let _ = tokio::time::timeout(GATHER, over.cancelled()).await;
            }
            while spans.len() < BATCH_SPANS
                && let Ok(span) = self.spans.try_recv()
            {
                spans.push(span);
            }
            if spans.is_empty() {
                continue;
            }
            let request = client.post(self.to.clone()).json(&otlp::export(&spans, &self.node));
            // The URL may contain a password.
            let sent = redirects::send(request, redirects::anywhere).await;
            spans.clear();
            match sent.and_then(|response| Ok(response.error_for_status()?)) {
                Ok(_) => is_heard = true,
                // Once, until somebody listens again.
                Err(error) if is_heard => {
                    is_heard = false;
                    tracing::warn!(error = %in_one_line(&error), "nobody takes the traces; they are dropped");
                }
                Err(_) => {}
            }
        }
    }
}

impl Sending {
    /// Sends what is left, if somebody takes it at once.
    pub async fn finish(self) {
        self.over.cancel();
        let _ = tokio::time::timeout(LAST_MAX, self.task).await;
    }
}

#[cfg(test)]
mod tests {
    use phalanx_actors::{Step, Trace};
    use serde_json::Value;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    const UID: &str = "4bf92f35-77b3-4da6-a3ce-929d0e0e4736";

    #[test]
    fn only_an_address_of_http_takes_traces() {
        let to =
            |url: &str| open(url, "n1").map(|(_, sender)| sender.to.to_string()).map_err(|error| error.to_string());
        assert_eq!(to("http://127.0.0.1:4318/"), Ok("http://127.0.0.1:4318/v1/traces".to_owned()));
        for url in ["", "127.0.0.1:4318", "grpc://collector:4317"] {
            assert!(to(url).is_err_and(|why| why.contains("needs an address such as http://")), "{url}");
        }
    }

    /// A collector that takes one request, and gives what was in it.
    async fn collect(listener: tokio::net::TcpListener) -> (String, Value) {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut request = Vec::new();
        loop {
            assert_ne!(stream.read_buf(&mut request).await.expect("more"), 0, "it ended early");
            let text = String::from_utf8_lossy(&request).into_owned();
            let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
            if let Ok(body) = serde_json::from_str(body) {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}").await.expect("answered");
                return (head.to_lowercase(), body);
            }
        }
    }

    #[tokio::test]
    async fn what_becomes_of_a_pod_reaches_the_collector_as_one_trace() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("its address"));
        let (recorder, sender) = open(&url, "n1").expect("an address");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(recorder.layer(false)), || {
            let pod = Trace::of_uuid(UID).expect("a UUID");
            let made = Step::first(pod, "create", "pods shop/web", None).expect("wanted");
            drop(Step::within(made.trace(), "store", ""));
            drop(made);
            // Elsewhere, by the pod's uid alone.
            let started = Step::of_uuid(UID, "start container", "c").expect("wanted");
            started.fail(&"no such file");
        });
        let sending = sender.begin();
        let ((head, body), ()) = tokio::join!(collect(listener), sending.finish());
        assert!(head.starts_with("post /v1/traces ") && head.contains("content-type: application/json"), "{head}");
        let spans = body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().expect("spans");
        let names: Vec<&Value> = spans.iter().map(|span| &span["name"]).collect();
        assert_eq!(names, ["store", "create", "start container"]);
        assert!(spans.iter().all(|span| span["traceId"] == "4bf92f3577b34da6a3ce929d0e0e4736"), "{body}");
        let root = &spans[1]["spanId"];
        assert!(spans[1]["parentSpanId"].is_null() && [0, 2].iter().all(|at| spans[*at]["parentSpanId"] == *root));
        assert_eq!(spans[2]["status"]["message"], "no such file");
    }
}

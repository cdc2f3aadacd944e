//! Request metrics, with the names and labels of kube-apiserver.
//!
//! A request is counted when its response starts. The duration of a watch or a connection into a pod is not recorded,
//! because it does not reflect server latency. Called by `routes`.

use std::time::Instant;

use ::metrics::{Gauge, Label, SharedString};
use axum::http::{HeaderMap, StatusCode, header};
use hyper::Method;
use phalanx_sys::metrics::Metrics;

use super::request::{Query, ResourceRequest, Verb};

const COUNT: &str = "apiserver_request_total";
const DURATION: &str = "apiserver_request_duration_seconds";
/// The histogram from which dashboards compute availability. It has fewer labels, to limit the number of series.
const SLI_DURATION: &str = "apiserver_request_sli_duration_seconds";
const IN_FLIGHT: &str = "apiserver_current_inflight_requests";
/// The number of labels, including the response code.
const LABELS: usize = 9;
const APPLY: &str = "application/apply-patch";

/// The request metrics of one gateway.
pub struct Requests {
    metrics: Metrics,
    reading: Gauge,
    changing: Gauge,
}

impl Requests {
    pub fn of(metrics: &Metrics) -> Requests {
        let of_kind = |kind: &'static str| ::metrics::gauge!(IN_FLIGHT, "request_kind" => kind);
        metrics.record(|| {
            ::metrics::describe_counter!(COUNT, "Requests, by verb, resource and response code");
            ::metrics::describe_histogram!(DURATION, "Latency of requests that are not long-running");
            ::metrics::describe_histogram!(SLI_DURATION, "Request latency, as measured for service level indicators");
            ::metrics::describe_gauge!(IN_FLIGHT, "Requests in flight");
            Requests { metrics: metrics.clone(), reading: of_kind("readOnly"), changing: of_kind("mutating") }
        })
    }

    /// Starts measuring a request.
    pub fn begin(&self, method: &Method) -> Counted {
        let in_flight = if method.is_safe() { &self.reading } else { &self.changing };
        in_flight.increment(1.0);
        let verb = match method.as_str() {
            "GET" | "HEAD" => "GET",
            "POST" => "POST",
            "PUT" => "PUT",
            "PATCH" => "PATCH",
            "DELETE" => "DELETE",
            _ => "other",
        };
        Counted {
            metrics: self.metrics.clone(),
            in_flight: in_flight.clone(),
            began: Instant::now(),
            verb,
            asked: Vec::new(),
            lasts: false,
        }
    }
}

/// A request in flight. It is not counted if its client disconnects before the response.
pub struct Counted {
    metrics: Metrics,
    in_flight: Gauge,
    began: Instant,
    verb: &'static str,
    /// Empty for a non-resource request.
    asked: Vec<Label>,
    lasts: bool,
}

impl Counted {
    /// Sets the labels of a resource request. The resources of aggregated APIs are not labeled, because arbitrary path
    /// segments would create unbounded series.
    pub fn asks(&mut self, wanted: &ResourceRequest, is_own: bool, headers: &HeaderMap, query: &Query) {
        let verb = verb(wanted, headers);
        let scope = match wanted.namespace {
            _ if !wanted.name.is_empty() || wanted.verb == Verb::Create => "resource",
            Some(_) => "namespace",
            None => "cluster",
        };
        let dry_run = if query.text("dryRun") == "All" { "All" } else { "" };
        let kind = &wanted.kind;
        let (resource, subresource) = if is_own { (&*kind.plural, &*wanted.subresource) } else { ("", "") };
        let named = [&*kind.group, &*kind.version, resource, subresource].map(|name| name.to_owned().into());
        self.asked = labels(verb, named, [scope, dry_run]);
        self.lasts = matches!(verb, "WATCH" | "CONNECT");
    }

    /// Records the request when its response starts.
    pub fn end(mut self, code: StatusCode) {
        let (took, lasts, mut asked) = (self.began.elapsed(), self.lasts, std::mem::take(&mut self.asked));
        if asked.is_empty() {
            asked = labels(self.verb, [""; 4].map(SharedString::from), [""; 2]);
        }
        self.metrics.record(|| {
            if !lasts {
                ::metrics::histogram!(DURATION, asked.clone()).record(took);
                let is_wanted = |label: &&Label| matches!(label.key(), "component" | "verb" | "resource" | "scope");
                let wanted: Vec<Label> = asked.iter().filter(is_wanted).cloned().collect();
                ::metrics::histogram!(SLI_DURATION, wanted).record(took);
            }
            asked.push(Label::new("code", code.as_str().to_owned()));
            ::metrics::counter!(COUNT, asked).increment(1);
        });
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.in_flight.decrement(1.0);
    }
}

fn verb(wanted: &ResourceRequest, headers: &HeaderMap) -> &'static str {
    let media_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match wanted.verb {
        _ if wanted.connects() => "CONNECT",
        Verb::Get => "GET",
        Verb::List => "LIST",
        Verb::Watch => "WATCH",
        Verb::Create => "POST",
        Verb::Update => "PUT",
        Verb::Patch if media_type.starts_with(APPLY) => "APPLY",
        Verb::Patch => "PATCH",
        Verb::Delete | Verb::DeleteCollection => "DELETE",
    }
}

/// `named` holds group, version, resource and subresource. The scope and the dry-run flag follow.
fn labels(verb: &'static str, named: [SharedString; 4], [scope, dry_run]: [&'static str; 2]) -> Vec<Label> {
    let [group, version, resource, subresource] = named;
    let mut labels = Vec::with_capacity(LABELS);
    labels.extend([
        Label::from_static_parts("component", "apiserver"),
        Label::from_static_parts("verb", verb),
        Label::new("group", group),
        Label::new("version", version),
        Label::new("resource", resource),
        Label::new("subresource", subresource),
        Label::from_static_parts("scope", scope),
        Label::from_static_parts("dry_run", dry_run),
    ]);
    labels
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;

    use super::super::request::{Target, target};
    use super::*;

    #[test]
    fn requests_are_counted_by_verb_and_resource() {
        let (metrics, kinds) = (Metrics::default(), Kinds::builtin());
        let requests = Requests::of(&metrics);
        let ask = |method: Method, path: &str, query: &str| {
            let (query, headers) = (Query::parse(Some(query)), HeaderMap::new());
            let mut counted = requests.begin(&method);
            if let Ok(Target::Resource(wanted)) = target(&kinds, &method, path, &query) {
                counted.asks(&wanted, !path.starts_with("/apis/apps"), &headers, &query);
            }
            counted
        };
        let open = ask(Method::GET, "/api/v1/pods", "");
        assert!(metrics.says(r#"apiserver_current_inflight_requests{request_kind="readOnly"} 1"#));
        open.end(StatusCode::OK);
        ask(Method::GET, "/api/v1/pods", "watch=1").end(StatusCode::OK);
        ask(Method::POST, "/apis/apps/v1/namespaces/d/deployments", "dryRun=All").end(StatusCode::CREATED);
        ask(Method::GET, "/api/v1/namespaces/d/pods/web/log", "").end(StatusCode::OK);
        ask(Method::GET, "/nowhere", "").end(StatusCode::NOT_FOUND);
        // The client disconnects.
        drop(ask(Method::GET, "/api/v1/pods", ""));
        let counts = |verb: &str, of: &str, code: u16| {
            let line = format!(r#"{COUNT}{{component="apiserver",verb="{verb}",{of},code="{code}"}} 1"#);
            assert!(metrics.says(&line), "{line}\n{}", metrics.text());
        };
        let of_pods = r#"group="",version="v1",resource="pods",subresource="""#;
        counts("LIST", &format!(r#"{of_pods},scope="cluster",dry_run="""#), 200);
        counts("WATCH", &format!(r#"{of_pods},scope="cluster",dry_run="""#), 200);
        counts(
            "CONNECT",
            r#"group="",version="v1",resource="pods",subresource="log",scope="resource",dry_run="""#,
            200,
        );
        let of_others = r#"group="apps",version="v1",resource="",subresource="""#;
        counts("POST", &format!(r#"{of_others},scope="resource",dry_run="All""#), 201);
        counts("GET", r#"group="",version="",resource="",subresource="",scope="",dry_run="""#, 404);
        let promised = r#"apiserver_request_sli_duration_seconds_count{component="apiserver",verb="LIST",resource="pods",scope="cluster"} 1"#;
        assert!(metrics.says(promised), "{}", metrics.text());
        assert!(metrics.says(r#"apiserver_current_inflight_requests{request_kind="readOnly"} 0"#));
        assert!(!metrics.text().contains(&format!("{DURATION}_count{{component=\"apiserver\",verb=\"WATCH\"")));
    }
}

//! Request metrics, with the names and labels of kube-apiserver.
//!
//! A request is counted when its response starts. The duration of a watch or a connection into a pod is not recorded,
//! because it does not reflect server latency. Called by `routes`.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ::metrics::{Counter, Gauge, Histogram, Label};
use axum::http::{HeaderMap, StatusCode, header};
use hyper::Method;
use parking_lot::RwLock;
use phalanx_api::Kinds;
use phalanx_sys::metrics::Metrics;

use super::request::{Query, ResourceRequest, Verb};

const COUNT: &str = "apiserver_request_total";
const DURATION: &str = "apiserver_request_duration_seconds";
/// The histogram from which dashboards compute availability. It has fewer labels, to limit the number of series.
const SLI_DURATION: &str = "apiserver_request_sli_duration_seconds";
const IN_FLIGHT: &str = "apiserver_current_inflight_requests";
/// The labels that vary between requests, apart from the response code.
const LABELS: [&str; 7] = ["verb", "group", "version", "resource", "subresource", "scope", "dry_run"];
/// Separates the values of [`LABELS`]. They are names of served resources, which cannot contain it.
const SEPARATOR: &str = "/";
/// The number of label sets whose handles are kept. Further ones are looked up for each request.
const HANDLES_MAX: usize = 1_024;
/// The number of series of each histogram. All verbs and scopes of the built-in resources need about 1,000.
const HISTOGRAMS_MAX: usize = 1_500;
const APPLY: &str = "application/apply-patch";

/// The request metrics of one gateway.
pub struct Requests {
    series: Arc<Series>,
    reading: Gauge,
    changing: Gauge,
    /// The last argument of [`Requests::retain_served`].
    served: RwLock<Weak<Kinds>>,
}

impl Requests {
    pub fn of(metrics: &Metrics) -> Requests {
        let of_kind = |kind: &'static str| ::metrics::gauge!(IN_FLIGHT, "request_kind" => kind);
        metrics.reserve(DURATION, HISTOGRAMS_MAX);
        metrics.reserve(SLI_DURATION, HISTOGRAMS_MAX);
        metrics.record(|| {
            ::metrics::describe_counter!(COUNT, "Requests, by verb, resource and response code");
            ::metrics::describe_histogram!(DURATION, "Latency of requests that are not long-running");
            ::metrics::describe_histogram!(SLI_DURATION, "Request latency, as measured for service level indicators");
            ::metrics::describe_gauge!(IN_FLIGHT, "Requests in flight");
            let series = Arc::new(Series { metrics: metrics.clone(), handles: RwLock::default() });
            Requests { series, reading: of_kind("readOnly"), changing: of_kind("mutating"), served: RwLock::default() }
        })
    }

    /// Drops the series of deleted CRDs, which would use up the limit on series. Does nothing if `kinds` is unchanged.
    pub fn retain_served(&self, kinds: &Arc<Kinds>) {
        if self.served.read().as_ptr() == Arc::as_ptr(kinds) {
            return;
        }
        *self.served.write() = Arc::downgrade(kinds);
        let plurals: HashSet<&str> = kinds.iter().map(|kind| kind.plural.as_str()).collect();
        self.series.metrics.retain(|key| {
            let label = |name: &str| key.labels().find(|label| label.key() == name).map_or("", Label::value);
            match (key.name(), label("resource")) {
                (_, "") => true,
                (COUNT | DURATION, plural) => kinds.by_resource(label("group"), label("version"), plural).is_some(),
                (SLI_DURATION, plural) => plurals.contains(plural),
                _ => true,
            }
        });
        self.series.handles.write().clear();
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
            series: Arc::clone(&self.series),
            in_flight: in_flight.clone(),
            began: Instant::now(),
            verb,
            asked: String::new(),
        }
    }
}

/// A request in flight. It is not counted if its client disconnects before the response.
pub struct Counted {
    series: Arc<Series>,
    in_flight: Gauge,
    began: Instant,
    verb: &'static str,
    /// The values of [`LABELS`], joined. Empty for a non-resource request.
    asked: String,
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
        self.asked = [verb, &kind.group, &kind.version, resource, subresource, scope, dry_run].join(SEPARATOR);
    }

    /// Records the request when its response starts.
    pub fn end(mut self, code: StatusCode) {
        let mut asked = std::mem::take(&mut self.asked);
        if asked.is_empty() {
            asked = [self.verb, "", "", "", "", "", ""].join(SEPARATOR);
        }
        self.series.record((asked, code), self.began.elapsed());
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.in_flight.decrement(1.0);
    }
}

/// The series of finished requests. Their handles are kept, because a lookup builds, hashes and compares all labels.
struct Series {
    metrics: Metrics,
    handles: RwLock<HashMap<(String, StatusCode), Handles>>,
}

impl Series {
    fn record(&self, key: (String, StatusCode), took: Duration) {
        if let Some(handles) = self.handles.read().get(&key) {
            return handles.record(took);
        }
        let handles = self.metrics.record(|| Handles::of(&key.0, key.1));
        handles.record(took);
        let mut kept = self.handles.write();
        if kept.len() < HANDLES_MAX {
            kept.insert(key, handles);
        }
    }
}

/// The series in which one request is recorded.
struct Handles {
    count: Counter,
    /// `None` for long-running requests.
    durations: Option<[Histogram; 2]>,
}

impl Handles {
    fn of(asked: &str, code: StatusCode) -> Handles {
        let values = || asked.split(SEPARATOR);
        let mut labels = vec![Label::from_static_parts("component", "apiserver")];
        labels.extend(LABELS.into_iter().zip(values()).map(|(name, value)| Label::new(name, value.to_owned())));
        let durations = (!matches!(values().next(), Some("WATCH" | "CONNECT"))).then(|| {
            let is_wanted = |label: &&Label| matches!(label.key(), "component" | "verb" | "resource" | "scope");
            let wanted: Vec<Label> = labels.iter().filter(is_wanted).cloned().collect();
            [::metrics::histogram!(DURATION, labels.clone()), ::metrics::histogram!(SLI_DURATION, wanted)]
        });
        labels.push(Label::new("code", code.as_str().to_owned()));
        Handles { count: ::metrics::counter!(COUNT, labels), durations }
    }

    fn record(&self, took: Duration) {
        self.durations.iter().flatten().for_each(|histogram| histogram.record(took));
        self.count.increment(1);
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

#[cfg(test)]
mod tests {
    use phalanx_api::Kind;

    use super::super::request::{Target, target};
    use super::*;

    #[test]
    fn series_of_deleted_resources_are_dropped() {
        let (metrics, builtin) = (Metrics::default(), Kinds::builtin());
        let requests = Requests::of(&metrics);
        let list = |kinds: &Arc<Kinds>, path: &str| {
            requests.retain_served(kinds);
            let query = Query::parse(None);
            let Ok(Target::Resource(wanted)) = target(kinds, &Method::GET, path, &query) else { panic!("{path}") };
            let mut counted = requests.begin(&Method::GET);
            counted.asks(&wanted, true, &HeaderMap::new(), &query);
            counted.end(StatusCode::OK);
        };
        let count = |plural: &str| {
            let text = metrics.text();
            let line = text.lines().find(|line| line.starts_with(COUNT) && line.contains(plural))?;
            line.rsplit(' ').next()?.parse::<u32>().ok()
        };
        let schema = builtin.by_resource("", "v1", "configmaps").expect("built in").schema;
        let extended = Arc::new(Kinds::clone(&builtin).with(Kind::new("a.test", "v1", "Widget", "widgets", schema)));
        for round in 1..=2 {
            list(&extended, "/apis/a.test/v1/widgets");
            assert_eq!(count("widgets"), Some(1));
            list(&builtin, "/api/v1/pods");
            assert_eq!(count("pods"), Some(round));
            assert!(!metrics.text().contains("widgets"), "{}", metrics.text());
        }
    }

    #[test]
    fn every_verb_of_every_builtin_resource_has_a_series() {
        let metrics = Metrics::default();
        let requests = Requests::of(&metrics);
        let of_one = ["GET", "POST", "PUT", "PATCH", "APPLY", "DELETE"].map(|verb| (verb, "", "resource"));
        let of_status = ["GET", "PUT", "PATCH", "APPLY"].map(|verb| (verb, "status", "resource"));
        let of_all = [
            ("LIST", "", "namespace"),
            ("LIST", "", "cluster"),
            ("DELETE", "", "namespace"),
            ("DELETE", "", "cluster"),
        ];

        for kind in Kinds::builtin().iter() {
            for (verb, subresource, scope) in of_one.iter().chain(&of_status).chain(&of_all).copied() {
                let asked = [verb, &kind.group, &kind.version, &kind.plural, subresource, scope, ""].join(SEPARATOR);
                requests.series.record((asked, StatusCode::OK), Duration::ZERO);
            }
        }
        assert!(metrics.says("phalanx_metrics_series_refused_total 0"));
    }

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
        ask(Method::GET, "/api/v1/pods", "").end(StatusCode::OK);
        assert!(metrics.says(&promised.replace("} 1", "} 2")), "the kept handles record in the same series");
    }
}

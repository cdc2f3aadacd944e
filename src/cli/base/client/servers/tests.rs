//! Tests with two in-memory servers, the first of which fails in various ways.

use std::io;

use axum::Router;
use axum::http::Method;
use axum::response::IntoResponse;
use phalanx_security::join::MemberRecord;
use serde_json::{Value, json};

use super::*;
use crate::client::{ApiClient, JSON};

type Asked = Arc<parking_lot::Mutex<Vec<String>>>;

/// Returns a client for `first` and a healthy second server that holds `has`, and the requests that the second one
/// receives.
fn two(first: Router, has: Option<Value>) -> (ApiClient, Asked) {
    two_at(1, first, has)
}

/// Like `two`, with this response time.
fn two_at(took_ms: u64, first: Router, has: Option<Value>) -> (ApiClient, Asked) {
    let asked = Asked::default();
    let heard = Arc::clone(&asked);
    let second = Router::new().fallback(move |request: axum::extract::Request| {
        let reads = request.method() == Method::GET;
        if request.uri().path() != PROBE_PATH {
            heard.lock().push(format!("{} {}", request.method(), request.uri()));
        }
        std::future::ready(match &has {
            Some(has) if reads => (StatusCode::OK, format!("{has}\n")),
            None if reads => (StatusCode::NOT_FOUND, "{}".to_owned()),
            _ => (StatusCode::OK, "{}".to_owned()),
        })
    });
    let server = |router: Router| {
        let server = Server::new("memory".to_owned(), kube::Client::new(router, "default"));
        server.took_ms.store(took_ms, Ordering::Relaxed);
        Arc::new(server)
    };
    let servers = Servers::of(vec![server(first), server(second)], RETRY_WINDOW);
    servers.has_served.store(true, Ordering::Relaxed);
    (ApiClient { server: "memory".to_owned(), ..ApiClient::new(servers, "default".to_owned()).unwarned() }, asked)
}

/// A server that rejects every request as retryable, with this code.
fn status_of(code: StatusCode) -> Router {
    Router::new().fallback(move || std::future::ready((code, [(header::RETRY_AFTER, "1")], "{}")))
}

#[tokio::test]
async fn a_write_to_a_lost_server_is_verified_and_not_applied_twice() {
    let list = "/api/v1/namespaces/default/configmaps";
    let (checked_at, made) = (format!("GET {list}/a"), format!("POST {list}"));
    let (named, unnamed) = (json!({"metadata": {"name": "a"}}), json!({"metadata": {"generateName": "a-"}}));
    let unknown = || status_of(StatusCode::GATEWAY_TIMEOUT);

    let there = json!({"metadata": {"name": "a", "uid": "1"}});
    let (client, asked) = two(unknown(), Some(there.clone()));
    assert_eq!(client.post(list, &named).await.expect("it was made"), there);
    assert_eq!(*asked.lock(), [checked_at.as_str()]);

    let (client, asked) = two(unknown(), None);
    client.post(list, &named).await.expect("it is made now");
    assert_eq!(*asked.lock(), [checked_at.as_str(), made.as_str()]);

    let (client, asked) = two(unknown(), None);
    client.delete(&format!("{list}/a"), &json!({})).await.expect("it is gone");
    assert_eq!(*asked.lock(), [checked_at.as_str()]);

    let (client, asked) = two(unknown(), None);
    let said = client.post(list, &unnamed).await.expect_err("nobody knows").to_string();
    assert!(said.contains("may still have succeeded") && asked.lock().is_empty(), "{said}");

    let (client, asked) = two(status_of(StatusCode::SERVICE_UNAVAILABLE), None);
    client.post(list, &unnamed).await.expect("the first did nothing");
    assert_eq!(*asked.lock(), [made.as_str()]);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_server_delays_a_request_by_at_most_a_second() {
    let frozen = Router::new().fallback(std::future::pending::<String>);
    let (client, _) = two(frozen, Some(json!({})));
    let begun = Instant::now();
    client.get("/api/v1/nodes").await.expect("the other one answers");
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_leader_is_reported_once_within_two_seconds() {
    let silent = || -> Router { Router::new().fallback(std::future::pending::<String>) };
    let alone = silent().route(LIVENESS_PATH, axum::routing::get(|| std::future::ready("ok")));
    let all = [alone, silent(), silent()].map(|router| ("memory".to_owned(), kube::Client::new(router, "default")));
    let (heard, begun) = (Arc::new(parking_lot::Mutex::new(Vec::new())), Instant::now());
    let told = Arc::clone(&heard);
    let notifier: Notifier = Arc::new(move |remark: &str| told.lock().push((begun.elapsed(), remark.to_owned())));
    let servers = Servers::several(all.into(), Some(notifier)).await;
    let request = Request::get("/api/v1/nodes").body(Bytes::new()).expect("a request");
    let asked = tokio::time::timeout(Duration::from_secs(9), servers.ask(&request, true)).await;
    assert!(asked.is_err(), "it goes on waiting");
    let heard = heard.lock();
    let [(after, remark)] = heard.as_slice() else { panic!("{heard:?}") };
    assert!(remark.starts_with("no leader: 1 of 3 servers is responding;"), "{remark}");
    assert!(*after <= Duration::from_secs(2), "{after:?}");
}

#[tokio::test(start_paused = true)]
async fn an_immediate_no_leader_error_is_retried_for_the_full_window() {
    let is_alive = axum::routing::get(|| std::future::ready("ok"));
    let alone = status_of(StatusCode::SERVICE_UNAVAILABLE).route(LIVENESS_PATH, is_alive);
    let silent = || -> Router { Router::new().fallback(std::future::pending::<String>) };
    let all = [alone, silent(), silent()].map(|router| ("memory".to_owned(), kube::Client::new(router, "default")));
    let (servers, begun) = (Servers::several(all.into(), None).await, Instant::now());
    let request = Request::get("/api/v1/nodes").body(Bytes::new()).expect("a request");
    let lost = servers.ask(&request, true).await.expect_err("nobody leads");
    assert!(matches!(lost.error, CliError::Server { code: 503, .. }), "{}", lost.error);
    assert!((LEADER_WAIT + RETRY_WINDOW..2 * RETRY_WINDOW).contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_high_latency_server_is_not_mistaken_for_a_frozen_one() {
    let far = Router::new().fallback(|request: axum::extract::Request| async move {
        let takes_ms = if request.uri().path() == LIVENESS_PATH { 450 } else { 3_000 };
        tokio::time::sleep(Duration::from_millis(takes_ms)).await;
        r#"{"from": "afar"}"#
    });
    let (client, asked) = two_at(150, far, None);
    assert_eq!(client.get("/api/v1/nodes").await.expect("an answer"), json!({"from": "afar"}));
    assert!(asked.lock().is_empty(), "nobody else was asked");
}

#[tokio::test(start_paused = true)]
async fn an_error_from_a_healthy_server_is_returned_quickly() {
    let probed = axum::routing::get(|| std::future::ready("{}"));
    let router = status_of(StatusCode::SERVICE_UNAVAILABLE).route(PROBE_PATH, probed);
    let server = Server::new("memory".to_owned(), kube::Client::new(router, "default"));
    let servers = Servers::of(vec![Arc::new(server)], RETRY_WINDOW);
    servers.has_served.store(true, Ordering::Relaxed);
    let (begun, log) = (Instant::now(), "/api/v1/namespaces/default/pods/of-a-dead-node/log");
    let request = Request::get(log).body(Bytes::new()).expect("a request");
    let lost = servers.ask(&request, true).await.expect_err("refused");
    assert!(matches!(lost.error, CliError::Server { code: 503, .. }), "{}", lost.error);
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_on_the_next_server_after_its_last_event() {
    let event = |version: &str| json!({"type": "ADDED", "object": {"metadata": {"resourceVersion": version}}});
    let (begun, words) = (Arc::new(AtomicBool::new(false)), format!("{}\n{{\"type\":", event("7")));
    let killed = Router::new().fallback(move || {
        let pieces = futures::stream::iter([Ok(words.clone()), Err(io::Error::other("killed"))]);
        std::future::ready(match begun.swap(true, Ordering::Relaxed) {
            false => axum::body::Body::from_stream(pieces).into_response(),
            true => (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], "{}").into_response(),
        })
    });
    let (client, asked) = two(killed, Some(event("8")));
    let mut watch = client.watch("/api/v1/pods?watch=1&resourceVersion=5", JSON).await.expect("a watch");
    for version in ["7", "8"] {
        let (_, object) = watch.next().await.expect("an event").expect("no error");
        assert_eq!(object["metadata"]["resourceVersion"], version);
    }
    assert_eq!(*asked.lock(), ["GET /api/v1/pods?watch=1&resourceVersion=7"]);
}

#[tokio::test(start_paused = true)]
async fn endless_streams_stop_at_the_request_timeout() {
    let words = format!("{}\n", json!({"type": "ADDED", "object": {}}));
    let endless =
        Router::new().route(LIVENESS_PATH, axum::routing::get(|| std::future::ready("ok"))).fallback(move || {
            let begins = futures::stream::iter([Ok::<_, io::Error>(words.clone())]);
            std::future::ready(axum::body::Body::from_stream(begins.chain(futures::stream::pending())))
        });
    let (mut client, _) = two(endless, None);
    client.timeout = Some(Duration::from_secs(1));
    let begun = Instant::now();
    let mut watch = client.watch("/api/v1/pods?watch=1&resourceVersion=5", JSON).await.expect("a watch");
    assert!(watch.next().await.is_some_and(|event| event.is_ok()) && !watch.is_over());
    assert!(watch.next().await.is_none() && watch.is_over());
    let mut log = client.stream_in_time("/api/v1/namespaces/a/pods/b/log", "*/*").await.expect("a log");
    assert!(log.next().await.is_some_and(|piece| piece.is_ok()));
    let late = log.next().await.expect("an end").expect_err("it would go on").to_string();
    assert!(late.ends_with("did not complete within 1s (--request-timeout)") && log.next().await.is_none(), "{late}");
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
}

// In virtual time: an idle runtime skips to its next deadline.
#[tokio::test(start_paused = true)]
async fn a_frozen_server_causes_a_short_delay_and_a_healthy_one_is_preferred() {
    let ask = |(name, takes_ms, answer): (&'static str, u64, Answer)| async move {
        tokio::time::sleep(Duration::from_millis(takes_ms)).await;
        (name, answer)
    };
    let frozen = ("frozen", 2_000, Answer::Silent);
    for (servers, chosen, after_ms) in [
        (vec![frozen, ("b", 3, Answer::Serves)], Some("b"), 253),
        (vec![("gone", 0, Answer::Silent), ("b", 3, Answer::Serves), frozen], Some("b"), 3),
        (vec![("cut off", 5, Answer::Lives), frozen, ("c", 5, Answer::Serves)], Some("c"), 260),
        (vec![("cut off", 5, Answer::Lives), frozen], Some("cut off"), 2_005),
        (vec![frozen, frozen], None, 2_250),
    ] {
        let begun = Instant::now();
        let found = first_serving(servers, ask).await;
        let took_ms = begun.elapsed().as_millis();
        // Allow for the timer's resolution.
        assert!(found == chosen && (after_ms..after_ms + 5).contains(&took_ms), "{found:?} after {took_ms} ms");
    }
}

#[test]
fn servers_are_discovered_from_the_cluster_and_from_its_directory() {
    let slice = json!({"ports": [{"name": "https", "port": 6443}],
        "endpoints": [{"addresses": ["10.0.0.1"]}, {"addresses": ["fd00::2"]}]});
    let urls = |all: Vec<Uri>| all.iter().map(|url| url.to_string()).collect::<Vec<_>>();
    assert_eq!(urls(told(&json!({ "items": [slice] }))), ["https://10.0.0.1:6443/", "https://[fd00::2]:6443/"]);
    assert!(told(&json!({})).is_empty());

    let dir = tempfile::tempdir().expect("a directory");
    let member = |index: u32, server_id: Option<u64>| MemberRecord {
        name: format!("n{index}"),
        index,
        server_id,
        agent: true,
        transport: format!("10.0.0.{index}:7443"),
        api: Some("0.0.0.0:6443".to_owned()),
        ..MemberRecord::default()
    };
    let all = [member(1, Some(1)), member(2, Some(2)), member(3, None)];
    NodeDir(dir.path().to_owned()).save_members(&all).expect("written");
    let named = ["https://10.0.0.1:6443".parse().expect("a URL")];
    let found = urls(neighbours(&dir.path().join("kubeconfig"), &named));
    assert_eq!(found, ["https://10.0.0.1:6443/", "https://10.0.0.2:6443/"]);
    assert!(neighbours(&dir.path().join("other.yaml"), &named).is_empty());
}

#[test]
fn other_servers_with_the_same_ca_are_tried_after_the_current_one() {
    let text = r#"{"current-context":"c","contexts":[{"name":"c","context":{"cluster":"b","user":"u"}}],"clusters":[
        {"name":"a","cluster":{"server":"https://h:1","certificate-authority-data":"QQ=="}},
        {"name":"b","cluster":{"server":"https://h:2","certificate-authority-data":"QQ=="}},
        {"name":"x","cluster":{"server":"https://h:3","certificate-authority-data":"WA=="}}]}"#;
    let kubeconfig = Kubeconfig::from_yaml(text).expect("kubeconfig");
    let ports: Vec<_> = named(&kubeconfig).iter().filter_map(Uri::port_u16).collect();
    assert_eq!(ports, [2, 1]);
}

#[test]
fn clusters_that_share_the_ca_of_another_product_are_not_servers_of_one_cluster() {
    let ca = phalanx_security::Authority::create("c").expect("an authority");
    let foreign = ca.issue_client("minikubeCA", &["other".into()]).expect("a certificate").chain_pem;
    let count = |pem: &str| {
        let data = STANDARD.encode(pem);
        let cluster = |name: &str| {
            let server = format!("https://{name}:1");
            serde_json::json!({"name": name, "cluster": {"server": server, "certificate-authority-data": data}})
        };
        let contexts = serde_json::json!([{"name": "a", "context": {"cluster": "a"}}]);
        let clusters = [cluster("a"), cluster("b")];
        let config = serde_json::json!({"current-context": "a", "contexts": contexts, "clusters": clusters});
        named(&Kubeconfig::from_yaml(&config.to_string()).expect("a kubeconfig")).len()
    };
    assert_eq!((count(ca.cert_pem()), count(&foreign)), (2, 0));
}

//! `/livez`, `/readyz` and `/healthz`, anonymous by default. Each check has its own subpath (`/readyz/store`),
//! and `?verbose` lists all of them in kube-apiserver's format, which scripts parse. `/metrics/slis` has their
//! results for Prometheus, and requires a role that names the path.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use phalanx_api::Status;
use phalanx_store::{Leadership, Stale};
use phalanx_sys::metrics::MEDIA_TYPE;
use tokio::sync::watch::Receiver;

use super::request::Query;
use super::respond;
use super::routes::Gate;
use super::user::User;

pub const METRICS_PATH: &str = "/metrics/slis";
const LAST_RESULT: &str = "kubernetes_healthcheck";
const RESULTS: &str = "kubernetes_healthchecks_total";

/// How long a check waits for a leader. An election ends within this time, so it does not make a server unready. A
/// server without a quorum notices when its lease expires, and fails the check within about a second. Kubernetes probes
/// have a longer timeout.
const ELECTION: Duration = Duration::from_millis(500);

/// The reasons why a server is not ready.
const LEADER: &str = "no leader can be reached (one needs more than half of the servers)";
const PAST: &str = "this server has just started, and has not caught up with earlier writes yet";
const BEHIND: &str = "this server is several seconds behind the leader";
const DISK: &str = "the disk of this server hangs or fails";

pub async fn answer(State(gate): State<Arc<Gate>>, uri: Uri) -> Response {
    let of = ["livez", "healthz"].into_iter().find(|of| uri.path().trim_start_matches('/').starts_with(of));
    let lacks = check(&gate, of.unwrap_or("readyz")).await;
    match report(uri.path(), &Query::parse(uri.query()), lacks) {
        Some((code, text)) => respond::of(code, respond::TEXT, text),
        None => respond::page_not_found(),
    }
}

/// Serves [`METRICS_PATH`].
///
/// # Errors
/// 403 if the user lacks permission.
pub async fn metrics(gate: &Gate, user: &User) -> Result<Response, Status> {
    gate.authorizer.path(user, "get", METRICS_PATH).await?;
    // Unlike kube-apiserver, a server is not always probed by something else.
    check(gate, "readyz").await;
    gate.health.record(|| {
        ::metrics::describe_gauge!(LAST_RESULT, "The last result of a health check: 1 if it passed");
        ::metrics::describe_counter!(RESULTS, "Health checks, by result");
    });
    Ok(respond::of(200, MEDIA_TYPE, gate.health.text()))
}

/// Runs the checks of an endpoint and records their results. Returns why the server is not ready, if so.
async fn check(gate: &Gate, of: &'static str) -> Option<&'static str> {
    let record = |name: &'static str, passed: bool| {
        let status = if passed { "success" } else { "error" };
        gate.health.record(|| {
            ::metrics::gauge!(LAST_RESULT, "name" => name, "type" => of).set(f64::from(u8::from(passed)));
            ::metrics::counter!(RESULTS, "name" => name, "status" => status, "type" => of).increment(1);
        });
    };
    record("ping", true);
    // Liveness depends on no other server, and must be reported at once.
    if of == "livez" {
        return None;
    }
    let store = gate.registry.store();
    let stale = *store.staleness().borrow();
    let lacks = match stale {
        None => lacks(store.leadership(), gate.cluster_view.in_touch(), gate.has_caught_up()).await,
        Some(Stale::Leaderless) => Some(LEADER),
        Some(Stale::Disk) => Some(DISK),
        Some(_) => Some(BEHIND),
    };
    record("store", lacks.is_none());
    lacks
}

/// Why the server is not ready, if so. Without a leader it can serve nothing. A new or returning server that has not
/// `caught_up` would miss recent permissions and kinds.
async fn lacks(
    offices: Receiver<Leadership>,
    in_touch: impl Future<Output = ()>,
    caught_up: impl Future<Output = bool>,
) -> Option<&'static str> {
    if !is_led(offices, in_touch).await {
        return Some(LEADER);
    }
    let has_all = tokio::time::timeout(ELECTION, caught_up).await.unwrap_or(false);
    (!has_all).then_some(PAST)
}

/// Whether there is a leader with a quorum: this server or the one it follows. The known leader may be dead or
/// partitioned, which `in_touch` detects.
async fn is_led(mut offices: Receiver<Leadership>, in_touch: impl Future<Output = ()>) -> bool {
    let led = async {
        let leads = offices.borrow().is_self;
        if !leads {
            in_touch.await;
        }
        offices.wait_for(|office| office.leader.is_some()).await.is_ok()
    };
    tokio::time::timeout(ELECTION, led).await.unwrap_or(false)
}

/// The status code and body; `None` for an unknown check.
fn report(path: &str, query: &Query, lacks: Option<&str>) -> Option<(u16, String)> {
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    let (of, one) = (parts.next()?, parts.next());
    let mut checks = vec![("ping", None)];
    // Liveness ignores the store, because a restart does not restore a quorum.
    if of != "livez" {
        checks.push(("store", lacks));
    }
    if let Some(one) = one {
        let (name, failed) = checks.into_iter().find(|(name, _)| *name == one)?;
        let failure = failed.map(|why| (503, format!("{name} failed: {why}\n")));
        return Some(failure.unwrap_or_else(|| (200, "ok".to_owned())));
    }
    let (mut text, mut is_well) = (String::new(), true);
    for (name, failed) in checks {
        text += &match failed {
            _ if query.all("exclude").any(|other| other == name) => format!("[+]{name} excluded: ok\n"),
            None => format!("[+]{name} ok\n"),
            Some(why) => {
                is_well = false;
                format!("[-]{name} failed: {why}\n")
            }
        };
    }
    Some(match is_well {
        false => (503, format!("{text}{of} check failed\n")),
        true if query.has("verbose") => (200, format!("{text}{of} check passed\n")),
        true => (200, "ok".to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::watch::Sender;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn health_check_waits_for_election_and_reports_lost_quorum() {
        let office = |leader, is_self| Leadership { leader, is_self, ..Leadership::default() };
        let leads = Sender::new(office(Some(1), true));
        assert!(is_led(leads.subscribe(), pending()).await, "it may have no lease yet");
        let follows = Sender::new(office(Some(2), false));
        assert!(is_led(follows.subscribe(), ready(())).await);
        assert!(!is_led(follows.subscribe(), pending()).await, "who led is still known");
        let votes = Sender::new(office(None, false));
        assert!(!is_led(votes.subscribe(), ready(())).await);
        let election = async {
            tokio::time::sleep(ELECTION / 2).await;
            votes.send_replace(office(Some(3), false));
        };
        let (is_led, ()) = tokio::join!(is_led(votes.subscribe(), ready(())), election);
        assert!(is_led);
    }

    #[tokio::test(start_paused = true)]
    async fn started_server_is_ready_once_caught_up_with_earlier_writes() {
        let follows = Sender::new(Leadership { leader: Some(2), ..Leadership::default() });
        for (has_all, lacked) in [(true, None), (false, Some(PAST))] {
            assert_eq!(lacks(follows.subscribe(), ready(()), ready(has_all)).await, lacked);
        }
        assert_eq!(lacks(follows.subscribe(), ready(()), pending()).await, Some(PAST), "it is being sent a snapshot");
        assert_eq!(lacks(follows.subscribe(), pending(), ready(true)).await, Some(LEADER));
    }

    #[test]
    fn failed_checks_are_listed_and_each_can_be_queried_individually() {
        let told = |path: &str, query: &str, is_led: bool| {
            report(path, &Query::parse(Some(query)), (!is_led).then_some(LEADER))
        };
        let says = |code: u16, text: &str| Some((code, text.to_owned()));
        assert_eq!(told("/readyz", "", true), says(200, "ok"));
        assert_eq!(told("/readyz", "verbose", true), says(200, "[+]ping ok\n[+]store ok\nreadyz check passed\n"));
        let store = "store failed: no leader can be reached (one needs more than half of the servers)\n";
        assert_eq!(told("/healthz", "", false), says(503, &format!("[+]ping ok\n[-]{store}healthz check failed\n")));
        assert_eq!(told("/readyz", "exclude=store", false), says(200, "ok"));
        assert_eq!(told("/livez", "", false), says(200, "ok"));
        assert_eq!(told("/readyz/store", "", false), says(503, store));
        assert_eq!(told("/livez/ping", "", false), says(200, "ok"));
        assert_eq!(told("/livez/etcd", "", true), None);
    }
}

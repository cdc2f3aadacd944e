//! Tests with complete in-process members.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use phalanx_api::state_metrics::{KINDS, Lines};
use phalanx_security::TokenRole;
use phalanx_security::renewal::Clock;
use phalanx_transport::Refusal;
use rustls::CertificateError;
use rustls_pki_types::UnixTime;

use super::*;
use crate::tests::{World, eventually, token};
use crate::{Member, MemberConfig};

/// Another clock, plus some seconds.
#[derive(Debug)]
struct Shifted(Clock, AtomicI64);

impl rustls::time_provider::TimeProvider for Shifted {
    fn current_time(&self) -> Option<UnixTime> {
        Some(at(now_s(&self.0) + self.1.load(Ordering::SeqCst)))
    }
}

fn at(time_s: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(time_s.unsigned_abs()))
}

async fn finds(member: &Member, cause: &str) {
    let is_found = || async {
        check(member.shared()).await;
        problems(member.shared()).iter().any(|problem| problem.cause.starts_with(cause))
    };
    eventually(cause, is_found).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_sees_a_wrong_clock_on_both_sides() {
    let world = World::new();
    let server = world.found("n1").await;
    let join = token(&server, TokenRole::Agent, 1).await;
    let clock = Arc::new(Shifted(world.clock(), AtomicI64::new(90)));
    let config = MemberConfig { clock: clock.clone(), ..world.config("w1", TokenRole::Agent, Some(&join)) };
    let agent = Member::start(config).await.expect("joins");

    finds(&agent, "its clock is 90s ahead of n1's").await;
    finds(&server, "its clock is 90s behind w1's").await;
    eventually("the agent's status has both", || async {
        let status = phalanx_local::seen_from(&agent.shared().me.dir).await;
        status.is_ok_and(|status| status.messages(|problem| problem.kind == Kind::ClockWrong).len() == 2)
    })
    .await;

    clock.1.store(400 * 86_400, Ordering::SeqCst);
    agent.shared().transport.check_certificates();
    finds(&agent, "its certificate expired").await;
    eventually("both know why they are disconnected", || async {
        refusals(server.shared()).get("w1") == Some(&DateRefusal::OursExpired)
            && refusals(agent.shared()).get("n1") == Some(&DateRefusal::TheirsExpired)
    })
    .await;

    agent.stop(true).await;
    server.stop(true).await;
}

#[test]
fn only_tls_errors_about_dates_are_recognized() {
    let of = |error: CertificateError| DateRefusal::of(&Refusal::Tls(rustls::Error::from(error).to_string()));
    let early = CertificateError::NotValidYetContext { time: at(1), not_before: at(2) };
    assert_eq!(of(early), Some(DateRefusal::TheirsNotValidYet));
    let late = CertificateError::ExpiredContext { time: at(2), not_after: at(1) };
    assert_eq!(of(late), Some(DateRefusal::TheirsExpired));
    assert_eq!(of(CertificateError::UnknownIssuer), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_alert_rules_select_only_series_that_are_exported() {
    let world = World::new();
    let server = world.found("n1").await;
    let member = server.shared();
    check(member).await;
    assert_eq!(problems(member), []);

    let mut exported = crate::metrics::fetch(&member.transport, "n1", Duration::from_secs(60)).await.expect("metrics");
    let claim = serde_json::json!({"metadata": {"name": "data", "namespace": "shop"}});
    let node = serde_json::json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    let record = serde_json::json!({
        "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": "Paired", "needsComparison": false, "leftovers": [],
        "primary": {"node": "n1", "id": "a"}, "standby": {"node": "n2", "id": "b"},
    });
    let volume = serde_json::json!({"metadata": {"annotations": {"phalanx.dev/replication": record.to_string()}}});

    let mut state = Lines::default();
    for (plural, object) in [("persistentvolumeclaims", claim), ("nodes", node), ("persistentvolumes", volume)] {
        state.add(KINDS.iter().find(|kind| kind.plural == plural).expect("a kind with metrics"), &object);
    }
    exported.push_str(&state.text());

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../examples/prometheus/alerts.yaml");
    let rules = std::fs::read_to_string(path).expect("the rules");
    let expressions = rules.lines().filter_map(|line| line.trim().strip_prefix("expr: "));
    for operand in expressions.flat_map(|all| all.split(" or ")).flat_map(|all| all.split(" unless on (node) ")) {
        let selector = [" > 0", " == 0", " == 1"].iter().find_map(|end| operand.strip_suffix(end)).unwrap_or(operand);
        let (name, matchers) = selector.trim_end_matches('}').split_once('{').unwrap_or((selector, ""));
        for label in matchers.replace("!=", "=").split(", ") {
            let is_selected = |line: &str| line.split(['{', ' ']).next() == Some(name) && line.contains(label);
            assert!(exported.lines().any(is_selected), "{selector}");
        }
    }
    server.stop(true).await;
}

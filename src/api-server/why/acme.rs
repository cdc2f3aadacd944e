//! Explains why an Ingress waits for an automatic certificate.
//!
//! Pure. The controller's events begin with the name of the Secret, and the last one about a Secret is its state.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::events;
use crate::facts::{Facts, Finding};
use crate::text::{because, list_at, str_at};

/// The controller's event reasons, with the finding for those that mean that a certificate is outstanding.
const STATES: [(&str, Option<&str>); 5] = [
    ("OrderingCertificate", Some("is being ordered")),
    ("OrderFailed", Some("cannot be obtained")),
    ("NotOrdered", Some("is not ordered")),
    ("CertificateIssued", None),
    ("OrderCanceled", None),
];
/// Separates a problem from its remedy in a message.
const REMEDY: &str = ". To fix it, ";

pub fn findings(ingress: &Value, facts: &Facts) -> Vec<Finding> {
    let secrets: BTreeSet<&str> = list_at(ingress, "/spec/tls").iter().map(|tls| str_at(tls, "/secretName")).collect();
    secrets.into_iter().filter_map(|secret| finding(ingress, secret, facts)).collect()
}

/// Whether each problem in a `BadCertificate` message is a missing Secret that [`findings`] explains.
pub fn explains(ingress: &Value, message: &str, facts: &Facts) -> bool {
    message.split("; ").all(|problem| {
        let secret = problem.strip_prefix("the TLS Secret \"").and_then(|rest| rest.strip_suffix("\" does not exist"));
        secret.is_some_and(|secret| finding(ingress, secret, facts).is_some())
    })
}

fn finding(ingress: &Value, secret: &str, facts: &Facts) -> Option<Finding> {
    let prefix = format!("Secret {secret:?}: ");
    let states = facts.events_of(ingress).filter_map(|event| {
        let (_, state) = STATES.iter().find(|(reason, _)| event["reason"] == *reason)?;
        Some((event, *state, str_at(event, "/message").strip_prefix(&prefix)?))
    });
    let (event, state, message) = states.last()?;

    let subject = if secret.is_empty() { "A certificate".to_owned() } else { format!("Its certificate {secret}") };
    let (problem, remedy) = message.rsplit_once(REMEDY).unwrap_or((message, "wait a minute"));
    let finding = Finding::new(because(&format!("{subject} {}", state?), problem));
    Some(finding.helped_by(remedy).by([events::describe(event, facts.now)]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_last_event_about_each_current_secret_counts() {
        let tls = json!([{"secretName": "a"}, {"secretName": "b"}]);
        let object = json!({"kind": "Ingress", "metadata": {"name": "shop"}, "spec": {"tls": tls}});
        let events = [
            ("OrderFailed", "Secret \"a\": refused. To fix it, open port 80"),
            ("OrderFailed", "Secret \"b\": refused. To fix it, open port 80"),
            ("CertificateIssued", "Secret \"b\": b.test"),
            ("OrderingCertificate", "Secret \"removed\": c.test"),
        ];
        let whom = json!({"kind": "Ingress", "name": "shop"});
        let events =
            events.map(|(reason, message)| json!({"reason": reason, "message": message, "involvedObject": whom}));
        let facts = Facts { object, events: events.into(), ..Facts::default() };

        let said: Vec<String> = findings(&facts.object, &facts).iter().map(Finding::says).collect();
        assert_eq!(said, ["Its certificate a cannot be obtained: refused. What would help: open port 80."]);
        assert!(explains(&facts.object, "the TLS Secret \"a\" does not exist", &facts));
        assert!(!explains(&facts.object, "the TLS Secret \"b\" does not exist", &facts));
    }
}

//! Why an order failed, in the CA's words, and what the user can do about it. Pure.

use std::collections::BTreeMap;

use instant_acme::{Identifier, Problem};
use phalanx_api::Status;

use crate::wishes::Hosts;

/// The limit of the CA's words in a message, in characters.
const QUOTE_CHARS_MAX: usize = 600;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Validation has not begun, so the CA has counted no failure.
    #[error("the order waits, because {0}")]
    Nodes(String),
    /// The CA's words, by host.
    #[error("the CA could not validate {}", by_host(.0))]
    Validation(BTreeMap<String, String>),
    #[error("the CA rejects {}", by_host(.0))]
    Names(BTreeMap<String, String>),
    #[error("the CA rejects the order: {}", quote(.0))]
    Rejected(String),
    /// A rate limit or an overload.
    #[error("the CA asks to wait: {}", quote(.words))]
    Busy { words: String, until_s: Option<i64> },
    #[error("cannot talk to the CA: {}", quote(.0))]
    Unreachable(String),
    #[error("the CA's certificate is {0}")]
    Unusable(&'static str),
    #[error("the cluster cannot store the order: {}", quote(.0))]
    Storage(String),
}

impl Failure {
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Nodes(_) => "check `phalanx get nodes`, and repair the nodes that serve Ingresses",
            Self::Validation(_) => {
                "point the host's DNS records at the Ingress, and let the CA reach port 80; or remove the host from tls"
            }
            Self::Names(_) => "correct the host in tls, or supply the Secret yourself",
            Self::Rejected(_) => "check the hosts in tls, and the acme annotations of the IngressClass phalanx",
            Self::Busy { .. } => "wait",
            Self::Unreachable(_) => {
                "check the annotations acme-server and acme-ca of the IngressClass phalanx, and that the servers can \
                 reach the CA"
            }
            Self::Unusable(_) => "check the clocks of the servers, and the CA's configuration",
            Self::Storage(_) => "remove that obstacle, such as a quota or an admission policy",
        }
    }

    /// Finds the rejected hosts in the CA's words. Let's Encrypt lists them separately only if there are several.
    pub fn naming(self, ordered: &Hosts) -> Self {
        let Self::Rejected(words) = &self else { return self };
        let named = ordered.iter().filter(|host| words.contains(&format!("\"{host}\"")));
        let named: BTreeMap<String, String> = named.map(|host| (host.clone(), words.clone())).collect();
        if named.is_empty() { self } else { Self::Names(named) }
    }

    /// The hosts without which the order may succeed.
    pub fn hosts(&self) -> Vec<String> {
        match self {
            Self::Validation(hosts) | Self::Names(hosts) => hosts.keys().cloned().collect(),
            _ => Vec::new(),
        }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Storage(status.message)
    }
}

impl From<instant_acme::Error> for Failure {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) => rejection(&problem),
            // The HTTP client's own errors.
            instant_acme::Error::Other(error) => match error.downcast::<Self>() {
                Ok(failure) => *failure,
                Err(error) => Self::Unreachable(error.to_string()),
            },
            instant_acme::Error::Json(error) => Self::Unreachable(format!("its response is not ACME: {error}")),
            error => Self::Unreachable(error.to_string()),
        }
    }
}

/// The text of a problem document, with its type.
pub fn words(problem: &Problem) -> String {
    let detail = problem.detail.as_deref().unwrap_or("no reason given");
    match problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()) {
        Some(kind) => format!("{detail} ({kind})"),
        None => detail.to_owned(),
    }
}

fn rejection(problem: &Problem) -> Failure {
    let mut hosts = BTreeMap::new();
    for part in &problem.subproblems {
        if let Some(Identifier::Dns(host)) = &part.identifier {
            hosts.insert(host.clone(), part.detail.clone().unwrap_or_else(|| words(problem)));
        }
    }
    if hosts.is_empty() { Failure::Rejected(words(problem)) } else { Failure::Names(hosts) }
}

fn by_host(hosts: &BTreeMap<String, String>) -> String {
    let parts: Vec<String> = hosts.iter().map(|(host, words)| format!("{host}: {words}")).collect();
    quote(&parts.join("; "))
}

/// A CA may quote whatever a host has answered, and the message ends up in terminals.
fn quote(words: &str) -> String {
    words.chars().take(QUOTE_CHARS_MAX).map(|char| if char.is_control() { ' ' } else { char }).collect()
}

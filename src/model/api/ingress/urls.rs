//! The URLs of external authentication: their nginx variables, and the targets that a node may call. Pure.
//!
//! A target is never an address or a name to look up, so an Ingress cannot make a node call outside the cluster.
use std::net::Ipv4Addr;

/// Printable characters that are not allowed in URLs.
const NOT_IN_URLS: &[u8] = b"\"<>\\^`{|}";

/// A property of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variable {
    Scheme,
    /// Without the port.
    Host,
    /// The host and port, as the client sent them.
    Authority,
    Method,
    /// The path and query.
    Target,
    EscapedTarget,
}

/// A URL, or a part of one, with variables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    start: String,
    /// Each variable, with the text that follows it.
    rest: Vec<(Variable, String)>,
}

/// Who answers the requests for an `auth-url`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Service {
        namespace: String,
        name: String,
        port: u16,
    },
    /// A host that an Ingress names.
    Host(String),
    /// The host of the request that is checked.
    SameHost,
}

/// The value of `auth-url`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuthUrl {
    pub is_https: bool,
    /// Without the port.
    pub host: String,
    pub target: Target,
    /// With the query.
    pub path: Pattern,
}

impl Pattern {
    /// Returns `None` for an unknown variable, or a character that could end a URL or a header.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if !text.bytes().all(|byte| byte.is_ascii_graphic() && !NOT_IN_URLS.contains(&byte)) {
            return None;
        }

        let mut parts = text.split('$');
        let start = parts.next()?.to_owned();
        let mut rest = Vec::new();
        for part in parts {
            let end = part.find(|next: char| !next.is_ascii_alphanumeric() && next != '_').unwrap_or(part.len());
            let variable = match &part[..end] {
                "scheme" | "pass_access_scheme" => Variable::Scheme,
                "host" => Variable::Host,
                "http_host" | "best_http_host" => Variable::Authority,
                "request_method" => Variable::Method,
                "request_uri" => Variable::Target,
                "escaped_request_uri" => Variable::EscapedTarget,
                _ => return None,
            };
            rest.push((variable, part[end..].to_owned()));
        }
        Some(Self { start, rest })
    }

    /// Parses a URL to which clients are redirected.
    pub(super) fn location(text: &str) -> Option<Self> {
        let is_absolute = ["http://", "https://", "$scheme://"].iter().any(|scheme| text.starts_with(scheme));
        Self::parse(text).filter(|_| is_absolute)
    }

    pub fn fill(&self, value: impl Fn(Variable) -> String) -> String {
        let mut text = self.start.clone();
        for (variable, following) in &self.rest {
            text.push_str(&value(*variable));
            text.push_str(following);
        }
        text
    }
}

impl AuthUrl {
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let is_https = scheme == "https";
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (authority, if is_https { 443 } else { 80 }),
        };

        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let target = Target::of(&host, port)?;
        let is_service = matches!(target, Target::Service { .. });
        let has_scheme = is_https || scheme == "http" || scheme == "$scheme" && !is_service;
        // The path selects a route, and a client must have no say in that.
        let has_fixed_route = is_service || !path.split('?').next()?.contains('$');
        if !has_scheme || !has_fixed_route || path.contains('#') {
            return None;
        }

        let slash = if path.starts_with('/') { "" } else { "/" };
        Some(Self { is_https, host, target, path: Pattern::parse(&format!("{slash}{path}"))? })
    }
}

impl Target {
    fn of(host: &str, port: u16) -> Option<Self> {
        if matches!(host, "$host" | "$http_host" | "$best_http_host") {
            return Some(Self::SameHost);
        }

        let labels: Vec<&str> = host.split('.').collect();
        let is_label =
            |label: &&str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !labels.iter().all(is_label) || host.parse::<Ipv4Addr>().is_ok() {
            return None;
        }

        Some(match labels[..] {
            [name, namespace, "svc"] | [name, namespace, "svc", "cluster", "local"] => {
                Self::Service { namespace: namespace.to_owned(), name: name.to_owned(), port }
            }
            _ => Self::Host(host.to_owned()),
        })
    }
}

//! Rejects cross-origin requests that authenticate with a client certificate. Pure; called by `routes`.
//!
//! A browser presents its certificate for pages of any site. Such a page could change the cluster, or run commands in
//! containers, because browsers do not restrict cross-origin WebSockets. Tokens need no such rule, because a page must
//! know a token to send it. Plain reads stay allowed, because a page cannot see a cross-origin response.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderName, header};
use phalanx_api::{Reason, Status};

/// The browser's statement about the requesting page (W3C Fetch Metadata). Some browsers omit it for WebSockets.
const SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// The origin of a page that hides where it comes from, as any site can.
const HIDDEN: &str = "null";

/// # Errors
/// 403 for a cross-origin request other than a plain read.
pub fn check(head: &Parts) -> Result<(), Status> {
    if head.method.is_safe() && !head.headers.contains_key(header::UPGRADE) {
        return Ok(());
    }
    let header_text = |name: HeaderName| head.headers.get(name).map(|value| value.to_str().unwrap_or(HIDDEN));
    let origin = header_text(header::ORIGIN);
    let is_own = match (header_text(SITE), origin) {
        // This also works behind a proxy, where the origin is the proxy's host.
        (Some(site), _) => site == "same-origin" || site == "none",
        (None, Some(origin)) => {
            let host = head.uri.authority().map(Authority::as_str).or(header_text(header::HOST));
            is_trusted(origin, host.unwrap_or_default())
        }
        // Not a browser.
        (None, None) => true,
    };
    if is_own {
        return Ok(());
    }
    let message = format!(
        "a page from {:?} may not use the browser's client certificate: use a token instead",
        origin.unwrap_or("another site")
    );
    Err(Status { success: false, message, reason: Some(Reason::Forbidden), details: None, code: 403, cause: None })
}

/// Whether the origin is this server, a program on the user's machine (`kubectl proxy`), or not a website. Go's
/// WebSocket client requires an origin, and Kubernetes clients send `http://localhost`.
fn is_trusted(origin: &str, host: &str) -> bool {
    let (is_secure, site) = match (origin.strip_prefix("https://"), origin.strip_prefix("http://")) {
        (Some(site), _) => (true, site),
        (None, Some(site)) => (false, site),
        (None, None) => return origin != HIDDEN,
    };
    let is_near = |site: Authority| {
        let name = site.host().trim_matches(['[', ']']);
        name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    };
    (is_secure && site.eq_ignore_ascii_case(host)) || site.parse::<Authority>().is_ok_and(is_near)
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn may(method: &str, headers: &[(&str, &str)]) -> bool {
        let request = Request::builder().method(method).uri("/api/v1/pods").header("host", "k8s.example:6443");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        check(&request.body(()).expect("a request").into_parts().0).is_ok()
    }

    #[test]
    fn cross_site_requests_are_read_only() {
        let upgrade = ("upgrade", "websocket");
        for (origin, expected) in [
            ("https://k8s.example:6443", true),
            ("http://localhost:8001", true),
            ("http://127.0.0.1:8001", true),
            ("http://[::1]:8001", true),
            ("file://", true),
            ("http://k8s.example:6443", false),
            ("https://k8s.example", false),
            ("https://evil.example", false),
            ("https://localhost.evil.example", false),
            ("null", false),
        ] {
            assert_eq!(may("GET", &[upgrade, ("origin", origin)]), expected, "{origin}");
            assert_eq!(may("POST", &[("origin", origin)]), expected, "{origin}");
            assert!(may("GET", &[("origin", origin)]), "{origin}");
        }
        assert!(may("DELETE", &[]) && may("GET", &[upgrade]), "programs say nothing of pages");
    }

    #[test]
    fn sec_fetch_site_takes_precedence_over_origin() {
        for (site, expected) in [("same-origin", true), ("none", true), ("same-site", false), ("cross-site", false)] {
            for origin in ["https://k8s.example:6443", "https://portal.example"] {
                assert_eq!(may("POST", &[("sec-fetch-site", site), ("origin", origin)]), expected, "{site} {origin}");
            }
        }
    }
}

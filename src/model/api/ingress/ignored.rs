//! Names the annotations that the proxy ignores, for the warnings of `apply`. Pure.
use super::annotations::{is_among, is_for_a_controller};
use super::{Annotations, Demands, NGINX_PREFIX};

/// The names, below the prefix of any controller, that decide where a request goes, and what happens without them.
const ROUTING: [(&str, &str); 9] = [
    ("server-alias from-to-www-redirect", "the other host is not served; add a rule for it"),
    ("default-backend *custom-http-errors", "errors are not sent to another Service"),
    ("mirror-*", "no copy of a request is sent"),
    ("canary*", "it does not split traffic; see nginx.ingress.kubernetes.io/canary"),
    (
        "upstream-hash-by* load-balance lb-method balance-algorithm service-upstream *affinity* *sticky* cookie-persistence*",
        "requests go to the pods in turn, unless nginx.ingress.kubernetes.io/affinity is cookie",
    ),
    ("proxy-next-upstream* *retries retry-on", "only a safe request whose pod fails is sent to another"),
    ("proxy-redirect-* proxy-cookie-domain proxy-cookie-path", "redirects and cookies are passed on unchanged"),
    ("strip-path", "the pod gets the whole path"),
    ("backend-protocol fastcgi-*", "pods get plain HTTP"),
];

/// A warning for each ignored annotation that decides where requests go, and one for the other ignored annotations of
/// ingress-nginx. Those that close the Ingress are left out.
///
/// `is_read` returns whether the proxy's parser has read a name below [`NGINX_PREFIX`].
pub fn ignored(annotations: &Annotations<'_>, is_read: impl Fn(&str) -> bool) -> Vec<String> {
    let closing = Demands::of(annotations).unmet;
    let is_applied = |name: &str, value: &str| match name {
        "backend-protocol" => is_among(&value.trim().to_ascii_lowercase(), "http https grpc grpcs"),
        "x-forwarded-prefix" => !value.contains('$'),
        _ => is_read(name),
    };

    let mut warnings = Vec::new();
    let mut others = Vec::new();
    for (key, value) in annotations.iter().filter(|(_, value)| !value.trim().is_empty()) {
        let (prefix, name) = key.split_once('/').unwrap_or(("", key));
        let is_nginx = key.starts_with(NGINX_PREFIX);
        // A copy of an ingress-nginx annotation below another prefix needs no warning of its own.
        let is_copy = !is_nginx && annotations.get(format!("{NGINX_PREFIX}{name}").as_str()) == Some(value);
        let is_closing = closing.iter().any(|unmet| unmet.source == *key);
        if is_nginx && is_applied(name, value) || is_copy || is_closing || !is_for_a_controller(prefix, name) {
            continue;
        }

        let changes_route = |(names, _): &&(&str, &str)| is_among(name, names) && !value.eq_ignore_ascii_case("http");
        match ROUTING.iter().find(changes_route) {
            Some((_, result)) => warnings.push(format!("{key} is ignored: {result}")),
            None if is_nginx => others.push(name),
            None => {}
        }
    }

    if !others.is_empty() {
        warnings.push(format!("these {NGINX_PREFIX} annotations have no effect: {}", others.join(", ")));
    }
    warnings
}

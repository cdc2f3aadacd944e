//! Classifies the annotations of all Ingress controllers by whether ignoring them can expose something.
//!
//! Below a controller's prefix, only the names listed as exposing nothing are ignored, so a new or misspelled protection closes
//! the route. Below other prefixes, only the well-known names of protections count.
//!
//! The tables are names without a prefix, separated by spaces. A `*` at either end matches any text. Keep
//! `docs/operate/ingress-protections.md` in step with them.

use std::collections::BTreeMap;

use super::{Protections, Unmet};

/// The prefix of the annotations that the proxy applies.
pub const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";
pub(super) const UNKNOWN: &str = "a setting that may restrict access";

/// What the proxy applies below [`NGINX_PREFIX`], besides [`Protections`].
const APPLIED: &str = "allowlist-source-range app-root backend-protocol force-ssl-redirect permanent-redirect \
    permanent-redirect-code proxy-body-size proxy-read-timeout rewrite-target ssl-redirect temporal-redirect \
    temporal-redirect-code upstream-vhost use-regex whitelist-source-range";

/// A prefix belongs to a controller if one of its parts is among these.
const CONTROLLERS: &str = "ako apisix bunkerweb citrix contour f5 getambassador haproxy* higress ingress ingress-nginx \
    konghq nginx nginx-ingress ngrok pomerium projectcontour traefik tyk voyager";
/// Tools whose annotations only mention protections.
const BYSTANDERS: &str = "checksum *cert-manager.io gethomepage.dev";
/// The protections that count below any other prefix, and without one.
const WELL_KNOWN: &str = "*auth-type *auth-url *auth-secret *auth-signin *auth-tls-* *basic-auth* *-source-range \
    *.middlewares *configuration-snippet *server-snippet skipper-filter skipper-predicate skipper-routes \
    v1beta1.frontendconfig traefik.frontend.auth* traefik.frontend.whitelist*";

/// What exposes nothing if it is ignored. `ignored` reports it, because it may still change where a request goes.
const OPEN: [&str; 7] = [
    // Timeouts, retries and connections.
    "*timeout* *keepalive* *keep-alive* *retries retry-on proxy-next-upstream* proxy-http-version *websocket* \
     connection-proxy-header connection-draining use-http2 http2-push-preload grpc-services abortonclose \
     auth-cache-key auth-cache-duration",
    // Buffers and sizes. Ingresses set them to raise limits that the proxy does not have.
    "*buffer* *body-size proxy-max-temp-file-size limit-rate limit-rate-after *gzip* *brotli*",
    // Balancing and health checks.
    "*affinity* session-cookie-* *sticky* cookie-persistence* load-balance lb-method balance-algorithm \
     upstream-hash-by* service-upstream service.nativelb canary* health* check check-* success-codes max-fails \
     unhealthy-threshold-count",
    // CORS, which only relaxes the rules of browsers.
    "cors-* enable-cors",
    // Logs, traces and copies.
    "*-log *opentelemetry* *opentracing* *influxdb* router.observability.* request-capture* mirror-*",
    // Routing and error pages.
    "app-root use-regex server-alias from-to-www-redirect *-redirects *-redirect-code *-redirect-port \
     preserve-trailing-slash preserve-host service.passhostheader strip-path *priority router.pathmatcher \
     x-forwarded-prefix forwarded-for proxy-redirect-* proxy-cookie-domain proxy-cookie-path default-backend \
     *custom-http-errors disable-proxy-intercept-errors fastcgi-* mergeable-ingress-type server-tokens \
     use-forwarded-headers enable-underscores-in-headers",
    // Certificates, cloud resources, and details of a protection that another annotation enables.
    "router.tls.certresolver router.tls.domains.* certificate-arn pre-shared-cert *ssl-certificate ssl-cert tls-acme \
     target-type group.name group.order tags load-balancer-name loadbalancer-mode ip-address-type backends url-map \
     *forwarding-rule *target-proxy *class satisfy proxy-ssl-name proxy-ssl-server-name proxy-ssl-verify-depth \
     ssl-prefer-server-ciphers limit-burst-multiplier limit-whitelist limit-allowlist modsecurity-transaction-id",
];

/// The names that keep a route off plain HTTP.
const HTTPS_ONLY: &str = "ssl-redirect force-ssl-redirect redirect-to-https force-https http-to-https router.tls \
    redirect-entry-point https-redirect-status-code";
/// The names for which `false` does not mean that a protection is off.
const PERMISSIONS: &str = "*allow* *whitelist* *disable* *insecure* *skip* *public*";
/// The protections that other controllers apply to a whole host.
const HOST_WIDE: &str = "auth-tls-* client-ca server-snippet* ssl-passthrough ssl-ciphers router.tls.options";

/// What messages call a protection. The first match applies.
const PROTECTIONS: [(&str, &str); 8] = [
    ("auth-tls-* client-ca mutual-authentication", "a client certificate"),
    ("*auth* *jwt* *oidc*", "a login"),
    ("*limit*", "a rate limit"),
    ("*-source-range *list *cidrs", "an address filter"),
    ("*middlewares *plugin* *snippet* *filter", "rules that may restrict access"),
    ("*modsecurity* *owasp* *waf* app-protect*", "a web application firewall"),
    ("*ssl* *tls* hsts* secure-* server-ca backend-protocol", "a TLS requirement"),
    ("*entrypoints *entry-points scheme", "a private entry point"),
];

/// The annotations, with their prefixes, by which a Service protects the routes that lead to it.
const OF_SERVICES: &str = "konghq.com/plugins konghq.com/client-cert konghq.com/tls-verify haproxy.org/server-ca \
    haproxy.org/server-crt haproxy.org/route-acl haproxy.org/backend-config-snippet *cloud.google.com/backend-config \
    alb.ingress.kubernetes.io/auth-type traefik.ingress.kubernetes.io/service.middlewares \
    traefik.ingress.kubernetes.io/service.serverstransport";

/// The annotations of an object.
pub type Annotations<'a> = BTreeMap<&'a str, &'a str>;

/// What the annotations of an Ingress ask for, besides the ingress-nginx annotations that the proxy applies.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Demands {
    /// Whether its routes must not be served over plain HTTP.
    pub is_https_only: bool,
    pub unmet: Vec<Unmet>,
}

enum Effect {
    None,
    HttpsOnly,
    Closes,
}

impl Demands {
    pub fn of(annotations: &Annotations<'_>) -> Self {
        // The other Ingresses of its host inherit the settings of such an Ingress.
        let is_master = annotations.get("nginx.org/mergeable-ingress-type") == Some(&"master");

        let mut demands = Self::default();
        for (key, value) in annotations {
            let lowercase = key.to_ascii_lowercase();
            let (prefix, name) = lowercase.split_once('/').unwrap_or(("", &lowercase));
            if !is_for_a_controller(prefix, name) || is_settled(name, value, annotations) {
                continue;
            }

            match effect(name, &value.trim().to_ascii_lowercase()) {
                Effect::None => {}
                Effect::HttpsOnly => demands.is_https_only = true,
                Effect::Closes => demands.unmet.push(Unmet {
                    source: (*key).to_owned(),
                    is_host_wide: is_master || is_among(name, HOST_WIDE),
                    protection: protection(name),
                }),
            }
        }
        demands
    }
}

/// The protections that a Service asks of the Ingresses that lead to it.
pub fn unmet_by_service(service: &str, annotations: &Annotations<'_>) -> Vec<Unmet> {
    let mut unmet = Vec::new();
    for (key, value) in annotations {
        if is_among(key, OF_SERVICES) && !matches!(value.trim(), "" | "false" | "none") {
            let source = format!("{key} of the Service {service}");
            unmet.push(Unmet { source, is_host_wide: false, protection: protection(key) });
        }
    }
    unmet
}

pub(super) fn is_for_a_controller(prefix: &str, name: &str) -> bool {
    prefix.split('.').any(|part| is_among(part, CONTROLLERS))
        || name == "ingress.allow-http"
        || is_among(name, WELL_KNOWN) && !is_among(prefix, BYSTANDERS)
}

/// Whether an ingress-nginx annotation applies this setting, or switches it off. Charts often repeat one setting below
/// several prefixes.
fn is_settled(name: &str, value: &str, annotations: &Annotations<'_>) -> bool {
    let nginx = |name: &str| annotations.get(format!("{NGINX_PREFIX}{name}").as_str()).copied();
    match name {
        "secure-backends" => nginx("backend-protocol") == Some("HTTPS"),
        // The proxy cannot follow these, and would serve the paths that they hide.
        "rewrite-target" if value.contains("://") && !value.starts_with('/') || has_variable(value) => false,
        "permanent-redirect" | "temporal-redirect" if value.trim().trim_end_matches("$request_uri").contains('$') => {
            false
        }
        _ => (is_among(name, APPLIED) || Protections::reads(name)) && nginx(name) == Some(value),
    }
}

/// Whether a rewrite target has an nginx variable other than a capture group.
fn has_variable(target: &str) -> bool {
    target.split('$').skip(1).any(|rest| !matches!(rest.bytes().next(), Some(b'1'..=b'9')))
}

fn effect(name: &str, value: &str) -> Effect {
    let has_only = |known: &str| value.split(',').all(|item| is_among(item.trim(), known));
    match (name, value) {
        (_, "") | ("ingress.allow-http" | "allow-http", "true") => Effect::None,
        ("ingress.allow-http" | "allow-http", _) => Effect::HttpsOnly,
        (_, "false" | "off") if !is_among(name, PERMISSIONS) => Effect::None,
        (_, "0") if name.contains("limit") => Effect::None,
        _ if is_among(name, HTTPS_ONLY) => Effect::HttpsOnly,

        ("router.entrypoints" | "frontend-entry-points" | "protocols", _) => {
            if has_only("websecure https grpcs wss") {
                Effect::HttpsOnly
            } else if has_only("web websecure http https grpc grpcs ws wss") {
                Effect::None
            } else {
                Effect::Closes
            }
        }
        ("listen-ports", _) => match value.replace(char::is_whitespace, "").as_str() {
            r#"[{"https":443}]"# => Effect::HttpsOnly,
            ports if ports.contains(r#"{"http":80}"#) => Effect::None,
            _ => Effect::Closes,
        },

        // These values ask for no more than the proxy does.
        ("scheme", "internet-facing")
        | ("auth-type", "none")
        | ("backend-protocol", "http" | "h1")
        | ("tls-minimum-protocol-version", "1.2")
        | ("rewrite-target", "/" | "/$1" | "/$2") => Effect::None,
        ("whitelist-source-range" | "allowlist-source-range", _) if has_only("0.0.0.0/0 ::/0") => Effect::None,

        _ if OPEN.iter().any(|names| is_among(name, names)) => Effect::None,
        _ => Effect::Closes,
    }
}

fn protection(name: &str) -> &'static str {
    PROTECTIONS.iter().find(|(names, _)| is_among(name, names)).map_or(UNKNOWN, |(_, protection)| protection)
}

pub(super) fn is_among(name: &str, patterns: &str) -> bool {
    patterns.split(' ').any(|pattern| {
        let text = pattern.trim_matches('*');
        match (pattern.starts_with('*'), pattern.ends_with('*')) {
            (true, true) => name.contains(text),
            (true, false) => name.ends_with(text),
            (false, true) => name.starts_with(text),
            (false, false) => name == text,
        }
    })
}

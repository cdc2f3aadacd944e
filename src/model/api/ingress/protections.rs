//! Parses the ingress-nginx annotations for logins, client certificates, deny lists and rate limits. Pure.
//!
//! An invalid or incomplete protection closes its Ingress, also where ingress-nginx would ignore it.
use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use regex::{Regex, RegexBuilder};

use super::urls::{AuthUrl, Pattern, Target};
use super::{Annotations, NGINX_PREFIX, Unmet};

/// The annotations that [`Protections::of`] reads, separated by spaces.
pub(super) const NAMES: &str = "auth-always-set-cookie auth-method auth-realm auth-request-redirect \
    auth-response-headers auth-secret auth-secret-type auth-signin auth-signin-redirect-param auth-tls-error-page \
    auth-tls-match-cn auth-tls-pass-certificate-to-upstream auth-tls-secret auth-tls-verify-client \
    auth-tls-verify-depth auth-type auth-url denylist-source-range limit-allowlist limit-burst-multiplier \
    limit-connections limit-rpm limit-rps limit-whitelist satisfy";

const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// The headers that frame or route a request. An authentication service must not replace them.
const RESERVED_HEADERS: [&str; 6] = ["connection", "content-length", "host", "te", "transfer-encoding", "upgrade"];
const BURST_MULTIPLIER: u32 = 5;
/// The memory limit of the compiled `auth-tls-match-cn`.
const EXPRESSION_BYTES_MAX: usize = 256 << 10;

const FLAG: &str = "it must be true or false";
const NUMBER: &str = "it must be a whole number";
const RANGES: &str = "it must be a list of addresses or CIDR ranges";
const SECRET: &str = "it must name a Secret in the namespace of the Ingress";
const LOCATION: &str = "it must be an http or https URL, with only the supported nginx variables";
const SIGNIN: &str = "it must be a path or an http or https URL, with only the supported nginx variables";
const AUTH_URL: &str = "it must be an http or https URL of NAME.NAMESPACE.svc, of $host or of a host that an Ingress \
    serves, with only the supported nginx variables";

/// The protections of one Ingress, besides its allow list.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Protections {
    pub denied: Vec<IpNet>,
    pub basic: Option<BasicAuth>,
    pub external: Option<ExternalAuth>,
    pub certificate: Option<ClientCertificate>,
    pub limits: Option<Limits>,
    /// Whether an allowed address or one login is enough.
    pub is_any_enough: bool,
}

#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct BasicAuth {
    pub secret: String,
    /// Whether each key of the Secret is a user. Otherwise its key `auth` is an htpasswd file.
    pub is_map: bool,
    pub realm: String,
}

#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ExternalAuth {
    pub url: AuthUrl,
    pub method: &'static str,
    /// Where a client without a login is sent.
    pub signin: Option<Pattern>,
    /// The value of `X-Auth-Request-Redirect`, if it is not the request's target.
    pub redirect: Option<Pattern>,
    /// The headers to copy from the service's response to the request, in lower case.
    pub headers: Vec<String>,
    /// Whether error responses also get the service's cookies.
    pub always_sets_cookies: bool,
}

#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ClientCertificate {
    pub secret: String,
    pub is_optional: bool,
    /// The maximum number of intermediate certificates.
    pub depth: usize,
    /// Whether pods get the whole certificate.
    pub is_passed_on: bool,
    pub subject: Option<Subject>,
    pub error_page: Option<Pattern>,
}

/// What the distinguished name of a client must match.
#[derive(Clone, Debug)]
pub struct Subject(pub Regex);

/// The limits for each client address. Zero is no limit.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Limits {
    pub per_second: u32,
    pub per_minute: u32,
    pub concurrent: u32,
    pub burst_multiplier: u32,
    pub exempt: Vec<IpNet>,
}

/// Another object that a protection needs. Requests are refused without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement<'a> {
    Secret(&'a str),
    Service {
        namespace: &'a str,
        name: &'a str,
    },
    /// An Ingress with a rule for exactly this host.
    Host(&'a str),
}

impl Protections {
    /// Parses the annotations of an Ingress in `namespace`. Also returns the invalid ones, any of which closes it.
    pub fn of(namespace: &str, annotations: &Annotations<'_>) -> (Self, Vec<Unmet>) {
        let own = annotations.iter().filter_map(|(key, value)| Some((key.strip_prefix(NGINX_PREFIX)?, value.trim())));
        let left = own.filter(|(name, value)| !value.is_empty() && Self::reads(name)).collect();
        let mut reader = Reader { namespace, left, unmet: Vec::new() };

        let protections = Self {
            denied: reader.enabling("denylist-source-range", RANGES, ranges).unwrap_or_default(),
            basic: reader.basic(),
            external: reader.external(),
            certificate: reader.certificate(),
            limits: reader.limits(),
            is_any_enough: reader.choice("satisfy", "it must be all or any", ["all", "any"]),
        };

        if reader.unmet.is_empty() {
            reader.left.retain(|_, value| !is_off(value));
            let orphans = reader.left.keys();
            reader.unmet.extend(orphans.map(|name| invalid(name, "it needs auth-type, auth-url or auth-tls-secret")));
        }
        (protections, reader.unmet)
    }

    /// Whether this name below [`NGINX_PREFIX`] belongs to a protection.
    pub fn reads(name: &str) -> bool {
        NAMES.split(' ').any(|known| known == name)
    }

    pub fn has_login(&self) -> bool {
        self.basic.is_some() || self.external.is_some()
    }

    /// Whether any request may be refused.
    pub fn is_restrictive(&self) -> bool {
        self.has_login() || !self.denied.is_empty() || self.certificate.is_some() || self.limits.is_some()
    }

    pub fn requirements(&self) -> Vec<Requirement<'_>> {
        let passwords = self.basic.as_ref().map(|basic| Requirement::Secret(&basic.secret));
        let authority = self.certificate.as_ref().map(|certificate| Requirement::Secret(&certificate.secret));
        let login = self.external.as_ref().and_then(|external| match &external.url.target {
            Target::Service { namespace, name, .. } => Some(Requirement::Service { namespace, name }),
            Target::Host(host) => Some(Requirement::Host(host)),
            Target::SameHost => None,
        });
        [passwords, authority, login].into_iter().flatten().collect()
    }
}

impl Requirement<'_> {
    /// Explains that it is missing.
    pub fn missing(self) -> String {
        match self {
            Self::Secret(name) => format!("the Secret {name:?} does not exist"),
            Self::Service { namespace, name } => format!("the Service {namespace}/{name} of auth-url does not exist"),
            Self::Host(host) => {
                format!(
                    "no Ingress has a rule for the host {host} of auth-url, and nodes call only Services and Ingresses"
                )
            }
        }
    }
}

impl PartialEq for Subject {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

struct Reader<'a> {
    namespace: &'a str,
    /// The annotations that were not read yet.
    left: BTreeMap<&'a str, &'a str>,
    unmet: Vec<Unmet>,
}

impl<'a> Reader<'a> {
    fn basic(&mut self) -> Option<BasicAuth> {
        self.left.retain(|name, value| (*name, *value) != ("auth-type", "none"));
        self.enabling("auth-type", "it must be basic", |text| (text == "basic").then_some(()))?;
        if !self.left.contains_key("auth-secret") {
            self.unmet.push(invalid("auth-type", "it needs auth-secret"));
        }

        let secret = self.secret("auth-secret");
        let is_map = self.choice("auth-secret-type", "it must be auth-file or auth-map", ["auth-file", "auth-map"]);
        let realm = self.read("auth-realm", "it must be one line", |text| {
            (!text.contains(char::is_control)).then(|| text.to_owned())
        });
        Some(BasicAuth { secret: secret?, is_map, realm: realm.unwrap_or_default() })
    }

    fn external(&mut self) -> Option<ExternalAuth> {
        let url = self.enabling("auth-url", AUTH_URL, AuthUrl::parse)?;
        let method = self.read("auth-method", "it must be an HTTP method in upper case", |text| {
            METHODS.into_iter().find(|method| *method == text)
        });
        let parameter = self.read("auth-signin-redirect-param", "it must be the name of a query parameter", |text| {
            is_name(text).then_some(text)
        });

        let headers = self.read("auth-response-headers", "it must list headers that do not frame a request", headers);
        Some(ExternalAuth {
            url,
            method: method.unwrap_or("GET"),
            signin: self.read("auth-signin", SIGNIN, |text| signin(text, parameter.unwrap_or("rd"))),
            redirect: self.read("auth-request-redirect", "it must be a URL or a path", Pattern::parse),
            headers: headers.unwrap_or_default(),
            always_sets_cookies: self.choice("auth-always-set-cookie", FLAG, ["false", "true"]),
        })
    }

    fn certificate(&mut self) -> Option<ClientCertificate> {
        if self.left.get("auth-tls-verify-client") == Some(&"off") {
            // Without a certificate, no client has a subject that could match.
            self.left.retain(|name, _| !name.starts_with("auth-tls-") || *name == "auth-tls-match-cn");
            return None;
        }

        let secret = self.secret("auth-tls-secret")?;
        let depth = self.read("auth-tls-verify-depth", NUMBER, |text| text.parse().ok());
        let subject = self.read("auth-tls-match-cn", "it must be a regular expression", |text| {
            RegexBuilder::new(text).size_limit(EXPRESSION_BYTES_MAX).build().ok().map(Subject)
        });
        Some(ClientCertificate {
            secret,
            is_optional: self.choice("auth-tls-verify-client", "it must be on, optional or off", ["on", "optional"]),
            depth: depth.unwrap_or(1).max(1),
            is_passed_on: self.choice("auth-tls-pass-certificate-to-upstream", FLAG, ["false", "true"]),
            subject,
            error_page: self.read("auth-tls-error-page", LOCATION, Pattern::location),
        })
    }

    fn limits(&mut self) -> Option<Limits> {
        let mut number = |name| self.enabling(name, NUMBER, |text| text.parse::<u32>().ok()).unwrap_or_default();
        let per_second = number("limit-rps");
        let per_minute = number("limit-rpm");
        let concurrent = number("limit-connections");
        if [per_second, per_minute, concurrent] == [0; 3] {
            self.left.retain(|name, _| !name.starts_with("limit-"));
            return None;
        }

        let burst_multiplier = Some(number("limit-burst-multiplier")).filter(|given| *given > 0);
        let lists = ["limit-allowlist", "limit-whitelist"].map(|name| self.read(name, RANGES, ranges));
        Some(Limits {
            per_second,
            per_minute,
            concurrent,
            burst_multiplier: burst_multiplier.unwrap_or(BURST_MULTIPLIER),
            exempt: lists.into_iter().flatten().next().unwrap_or_default(),
        })
    }

    /// Consumes an annotation. If `parse` rejects it, the Ingress is closed, and `rule` is the explanation.
    fn read<T>(&mut self, name: &str, rule: &'static str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let parsed = parse(self.left.remove(name)?);
        if parsed.is_none() {
            self.unmet.push(invalid(name, rule));
        }
        parsed
    }

    /// Like `read`, for an annotation that turns a protection on, unless it is `false` or `off`.
    fn enabling<T>(&mut self, name: &str, rule: &'static str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        self.left.retain(|known, value| *known != name || !is_off(value));
        self.read(name, rule, parse)
    }

    /// Whether an annotation has the second of its two values. The first is the default.
    fn choice(&mut self, name: &str, rule: &'static str, values: [&str; 2]) -> bool {
        self.read(name, rule, |text| values.iter().position(|value| value.eq_ignore_ascii_case(text))) == Some(1)
    }

    fn secret(&mut self, name: &str) -> Option<String> {
        let own = self.namespace;
        self.read(name, SECRET, |text| {
            let (namespace, secret) = text.split_once('/').unwrap_or((own, text));
            (namespace == own && is_name(secret)).then(|| secret.to_owned())
        })
    }
}

fn invalid(name: &str, rule: &'static str) -> Unmet {
    Unmet { source: format!("{NGINX_PREFIX}{name}"), is_host_wide: name.starts_with("auth-tls-"), protection: rule }
}

fn is_off(value: &str) -> bool {
    value.eq_ignore_ascii_case("false") || value.eq_ignore_ascii_case("off")
}

fn is_name(text: &str) -> bool {
    (1..=253).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn ranges(text: &str) -> Option<Vec<IpNet>> {
    items(text).map(|item| item.parse().ok().or_else(|| item.parse::<IpAddr>().ok().map(IpNet::from))).collect()
}

fn headers(text: &str) -> Option<Vec<String>> {
    let names = items(text).map(str::to_ascii_lowercase);
    names.map(|name| (is_name(&name) && !RESERVED_HEADERS.contains(&name.as_str())).then_some(name)).collect()
}

/// Adds the parameter that leads back to the request, unless the URL has it.
fn signin(url: &str, parameter: &str) -> Option<Pattern> {
    // After the slash, another one or a variable could name another host.
    let is_path = url.strip_prefix('/').is_some_and(|rest| !rest.starts_with(['/', '$']));
    let url = &if is_path { format!("$scheme://$http_host{url}") } else { url.to_owned() };

    let query = url.split_once('?').map(|(_, query)| query);
    let mut pairs = query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    if pairs.any(|(name, value)| name == parameter && !value.is_empty()) {
        return Pattern::location(url);
    }

    let separator = if query.is_some() { '&' } else { '?' };
    Pattern::location(&format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri"))
}

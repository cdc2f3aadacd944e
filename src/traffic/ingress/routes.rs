//! Maps requests to backends and host names to certificates, from the Ingresses of this cluster's class.
//!
//! Pure. The rules are Kubernetes': the most specific host wins, then an exact path, then the longest path. In a
//! conflict the older Ingress wins. Regular expressions are ordered among the other paths by the length of their text.
//! What the control plane has withheld from an Ingress is left out. `table` rebuilds the routes when an Ingress changes.
mod build;
mod guards;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressClass};
use phalanx_api::ingress::hosts::{Rank, Withheld};
use phalanx_api::ingress::secrets::{SecretRef, SecretUse};
use phalanx_api::ingress::{Unmet, explain};
use phalanx_network::catalog::ServiceKey;
use regex::bytes::Regex;

use self::guards::Blanket;
use super::annotations::{EXPRESSION_MARKS, Options, compile};
use super::paths::{encode, normalize};
use super::protections::Passwords;

/// The path of ACME challenges (RFC 8555, 8.3).
pub(super) const CHALLENGES: &str = phalanx_api::ingress::hosts::CHALLENGES;
/// The name prefix of the Services with which cert-manager answers challenges.
const SOLVER: &str = "cm-acme-http-solver-";

/// The limit of regular expressions per Ingress, because each uses memory on every node. Further ones are ignored.
const EXPRESSIONS_MAX: usize = 100;

/// An unlikely path suffix. An expression that matches it below a path is taken to match everything there.
const ANYTHING: &str = "/-/-";

/// The backend of a rule.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Backend {
    pub service: ServiceKey,
    pub port: BackendPort,
}

/// A Service port, as an Ingress refers to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum BackendPort {
    Name(String),
    Number(i32),
    /// A resource backend, which is not supported.
    None,
}

/// A backend together with the options of its Ingress.
#[derive(Clone, Debug)]
pub struct Route {
    pub backend: Backend,
    pub options: Arc<Options>,
}

/// Compiled regular expressions by their text. `None` marks an invalid one.
type Expressions = HashMap<String, Option<Arc<Regex>>>;

/// The rules of all Ingresses.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    hosts: ByHost<Host>,
    certificates: ByHost<SecretRef>,
    /// The namespaces that list a host in `tls`, with or without a Secret.
    tls_names: ByHost<BTreeSet<String>>,
    /// The expressions of all paths. Many Ingresses share the same ones.
    expressions: Expressions,
    /// The namespace and name of each Ingress.
    pub(super) names: Vec<(String, String)>,
    /// The Secrets of protections.
    credentials: BTreeSet<(SecretRef, SecretUse)>,
    /// The Services that `auth-url` names.
    logins: BTreeSet<Backend>,
    /// Those of them that an Ingress of another namespace names.
    pub(super) foreign_logins: BTreeSet<Backend>,
    /// How many Ingresses this cluster serves.
    pub ingresses: usize,
}

/// A map from host patterns to values.
#[derive(Clone, Debug)]
struct ByHost<T> {
    exact: HashMap<String, T>,
    /// By the suffix after `*`, which matches one label.
    wildcard: HashMap<String, T>,
    every: Option<T>,
}

impl<T> Default for ByHost<T> {
    fn default() -> Self {
        Self { exact: HashMap::new(), wildcard: HashMap::new(), every: None }
    }
}

#[derive(Clone, Debug, Default)]
struct Host {
    /// In the order in which they are tried.
    paths: Vec<Path>,
    /// The `/` path of an Ingress with an app root. It applies if no other path matches.
    root: Option<Path>,
    /// The default backends. Requests that match no path go to the first.
    defaults: Vec<Route>,
    default_canary: Option<Route>,
    /// Those with a rule for it.
    namespaces: BTreeSet<String>,
    /// The namespaces that name it, and are neither its owner nor stand in for that.
    guests: BTreeSet<String>,
    /// The oldest certificate of its own namespace, which may be valid for it too.
    spare_certificate: Option<SecretRef>,
    passwords: Passwords,
    blankets: Vec<Blanket>,
    /// What guests stay behind, of the default backends of the Ingresses that have a rule for it.
    fallbacks: Vec<(Rank, Route)>,
    /// Whether any of its routes refuses clients.
    is_protected: bool,
    /// Whether only a challenge names it. It is then a copy of the wider host, with the challenge's paths.
    is_borrowed: bool,
}

#[derive(Clone, Debug)]
struct Path {
    /// Normalized, unless it is an expression.
    text: String,
    /// The text as clients send it.
    encoded: String,
    /// Whether `/admin` also protects `/admin.php`, as an `ImplementationSpecific` path does in ingress-nginx.
    protects_longer_names: bool,
    matching: Matching,
    route: Route,
    /// As in ingress-nginx, a target that equals the path rewrites nothing.
    is_own_target: bool,
    canary: Option<Route>,
    /// Its rank by age within its host, oldest first.
    age: usize,
    rank: Rank,
    /// The protections that also apply to the guests below it.
    for_guests: Option<Route>,
}

/// How a path is matched against a request.
#[derive(Clone, Debug)]
enum Matching {
    Exact,
    Prefix,
    Expression(Arc<Regex>),
}

/// A message for each annotation that has no effect and each path that is ignored.
pub fn faults_of(ingress: &Ingress) -> Vec<String> {
    let (options, mut faults) = Options::of(ingress);
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let mut expressions = 0;
    for path in rules.flat_map(|rule| rule.http.iter().flat_map(|http| &http.paths)) {
        let text = path.path.as_deref().unwrap_or_default();
        if !options.is_expression(&path.path_type, text) {
            continue;
        }
        expressions += 1;
        let compiled = if expressions > EXPRESSIONS_MAX { Err(too_many()) } else { compile(text).map(drop) };
        if let Err(why) = compiled {
            faults.push(format!("the path {text:?} is ignored: {why}"));
        }
    }
    faults
}

/// Why the routes of an Ingress answer 503, if it or its class asks for a protection that the proxy does not apply.
pub fn why_closed(ingress: &Ingress, class: &IngressClass) -> Option<String> {
    explain(&options_of(ingress, class).unmet)
}

fn options_of(ingress: &Ingress, class: &IngressClass) -> Options {
    let (mut options, _) = Options::of(ingress);
    if class.spec.as_ref().is_some_and(|spec| spec.parameters.is_some()) {
        options.unmet.push(Unmet::class_parameters(class.metadata.name.as_deref().unwrap_or_default()));
    }
    options.unmet.extend(Withheld::of(&ingress.metadata).login.then(Unmet::foreign_login));
    options
}

fn too_many() -> String {
    format!("an Ingress has at most {EXPRESSIONS_MAX} expressions")
}

impl Routes {
    /// Returns a request's route, and the rewritten path if there is one. `path` starts with a slash, or is `*`.
    /// It is normalized before it is matched.
    pub fn find(&self, host: &str, path: &str) -> Option<(&Route, Option<String>)> {
        self.find_with_canary(host, path).map(|(route, rewritten, _)| (route, rewritten))
    }

    pub(super) fn find_with_canary(&self, host: &str, path: &str) -> Option<(&Route, Option<String>, Option<&Route>)> {
        let host = self.hosts.most_specific(host)?;
        let normalized = normalize(path);
        match host.path(|candidate| candidate.matches(&normalized)) {
            Some(found) => Some((&found.route, found.rewritten(path, &normalized), found.canary.as_ref())),
            None => Some((host.defaults.first()?, None, host.default_canary.as_ref())),
        }
    }

    /// The route of the rule that matches a request, and its path unless that is an expression or empty.
    pub(super) fn rule(&self, host: &str, path: &str) -> Option<(Option<&str>, &Route)> {
        let normalized = normalize(path);
        let found = self.hosts.most_specific(host)?.path(|candidate| candidate.matches(&normalized))?;
        let is_literal = !matches!(found.matching, Matching::Expression(_)) && !found.encoded.is_empty();
        Some((is_literal.then_some(found.encoded.as_str()), &found.route))
    }

    /// Whether there are rules for a host by its own name.
    pub(super) fn names_host(&self, host: &str) -> bool {
        self.hosts.exact.get(host).is_some_and(|host| !host.is_borrowed)
    }

    /// Whether there are rules for a host, by its own name or by a wildcard.
    pub fn knows(&self, host: &str) -> bool {
        self.hosts.of(host).any(|host| !host.is_borrowed)
    }

    /// The certificates that `tls` entries give a name, best first. All are of one namespace, so that a missing Secret
    /// is never replaced by another's. That of an entry without a host is only for the names that have no rule.
    pub fn certificates<'a>(&'a self, name: Option<&'a str>) -> impl Iterator<Item = &'a SecretRef> {
        let name = name.unwrap_or_default();
        let unnamed = self.certificates.every.as_ref().filter(|_| !self.knows(name));
        let best = self.certificates.of(name).next().or(unnamed);

        let all = self.certificates.of(name).chain(unnamed);
        all.filter(move |secret| best.is_some_and(|best| best.0 == secret.0))
    }

    /// The certificate that a name gets after [`Routes::certificates`], if it is valid for that name.
    pub(super) fn spare_certificate(&self, name: &str) -> Option<&SecretRef> {
        self.hosts.most_specific(name)?.spare_certificate.as_ref()
    }

    /// Whether a name is listed in `tls`, for a route of this namespace. A wildcard or an entry without a host counts
    /// only if its namespace serves the name. A guest's entry counts only for itself, and for those with a password.
    pub(super) fn has_tls(&self, name: &str, namespace: &str) -> bool {
        let host = self.hosts.most_specific(name);
        let serves =
            |listing: &String| listing == namespace || host.is_some_and(|host| host.namespaces.contains(listing));
        let counts = |listing: &String| {
            listing == namespace
                || host.is_none_or(|host| !host.guests.contains(listing) || host.passwords.has(namespace))
        };

        let unnamed = self.tls_names.every.as_ref().filter(|_| !self.knows(name));
        let mut all = self.tls_names.of(name).chain(unnamed).flatten();
        self.tls_names.exact.get(name).is_some_and(|listings| listings.iter().any(counts))
            || all.any(|listing| serves(listing) && counts(listing))
    }

    /// The namespaces that ask for a password on a host.
    pub(super) fn passwords(&self, name: &str) -> Passwords {
        self.hosts.most_specific(name).map(|host| host.passwords.clone()).unwrap_or_default()
    }

    /// All backends in use.
    pub fn backends(&self) -> BTreeSet<&Backend> {
        let hosts = self.hosts.exact.values().chain(self.hosts.wildcard.values()).chain(&self.hosts.every);
        let routes = hosts.flat_map(|host| {
            let of_paths = host.paths.iter().flat_map(|path| path.canary.iter().chain([&path.route]));
            of_paths.chain(host.defaults.first()).chain(&host.default_canary)
        });
        routes.map(|route| &route.backend).chain(&self.logins).collect()
    }

    /// All Secrets in use.
    pub fn secrets(&self) -> BTreeSet<SecretRef> {
        self.secret_uses().into_keys().collect()
    }

    /// All Secrets in use, and what for.
    pub(super) fn secret_uses(&self) -> BTreeMap<SecretRef, BTreeSet<SecretUse>> {
        let named = self.certificates.exact.values().chain(self.certificates.wildcard.values());
        let hosts = self.hosts.exact.values().chain(self.hosts.wildcard.values()).chain(&self.hosts.every);
        let spares = hosts.filter_map(|host| host.spare_certificate.as_ref());
        let certificates = named.chain(&self.certificates.every).chain(spares);
        let certificates = certificates.map(|secret| (secret.clone(), SecretUse::Certificate));

        let mut uses = BTreeMap::<_, BTreeSet<_>>::new();
        for (secret, usage) in certificates.chain(self.credentials.iter().cloned()) {
            uses.entry(secret).or_default().insert(usage);
        }
        uses
    }
}

impl<T> ByHost<T> {
    /// The values for a host, most specific first.
    fn of(&self, host: &str) -> impl Iterator<Item = &T> {
        let wildcard = host.find('.').and_then(|dot| self.wildcard.get(&host[dot..]));
        self.exact.get(host).into_iter().chain(wildcard)
    }

    fn most_specific(&self, host: &str) -> Option<&T> {
        self.of(host).next().or(self.every.as_ref())
    }

    fn all(&mut self) -> impl Iterator<Item = &mut T> {
        self.exact.values_mut().chain(self.wildcard.values_mut()).chain(&mut self.every)
    }

    fn get_mut(&mut self, pattern: &str) -> Option<&mut T> {
        match (pattern, pattern.strip_prefix('*')) {
            ("", _) => self.every.as_mut(),
            (_, Some(rest)) => self.wildcard.get_mut(&rest.to_ascii_lowercase()),
            _ => self.exact.get_mut(&pattern.to_ascii_lowercase()),
        }
    }

    /// `pattern` is a name, a wildcard (`*.name`), or empty for all hosts.
    fn entry(&mut self, pattern: &str) -> &mut T
    where
        T: Default,
    {
        match (pattern, pattern.strip_prefix('*')) {
            ("", _) => self.every.get_or_insert_default(),
            (_, Some(rest)) => self.wildcard.entry(rest.to_ascii_lowercase()).or_default(),
            _ => self.exact.entry(pattern.to_ascii_lowercase()).or_default(),
        }
    }

    /// Inserts a value, unless an older one exists.
    fn insert(&mut self, pattern: &str, value: &T)
    where
        T: Clone,
    {
        match (pattern, pattern.strip_prefix('*')) {
            ("", _) => drop(self.every.get_or_insert_with(|| value.clone())),
            (_, Some(rest)) => drop(self.wildcard.entry(rest.to_ascii_lowercase()).or_insert_with(|| value.clone())),
            _ => drop(self.exact.entry(pattern.to_ascii_lowercase()).or_insert_with(|| value.clone())),
        }
    }
}

impl Host {
    fn add(
        &mut self,
        path: &HTTPIngressPath,
        mut route: Route,
        rank: Rank,
        expression: impl FnOnce(&str) -> Option<Arc<Regex>>,
    ) {
        let text = path.path.as_deref().unwrap_or_default();
        // cert-manager can add its path to an Ingress that protects, redirects or rewrites. It leads only to its own pod.
        if text.starts_with(CHALLENGES) && route.backend.service.name.starts_with(SOLVER) {
            route.options = Arc::default();
        }

        let parsed = Path::of(path, route.clone(), rank, expression);
        let is_understood = parsed
            .as_ref()
            .is_some_and(|path| matches!(path.matching, Matching::Expression(_)) || !text.contains(EXPRESSION_MARKS));
        if route.options.is_protected() && !is_understood {
            self.blankets.push(Blanket::new(text, route, rank));
        }
        self.paths.extend(parsed);
    }

    /// Returns the first matching path, except that an expression cannot take over all of an older path of another
    /// namespace.
    fn path(&self, matches: impl Fn(&Path) -> bool) -> Option<&Path> {
        let first = self.paths.iter().find(|of| matches(of))?;
        let Matching::Expression(expression) = &first.matching else { return Some(first) };
        let namespace = &first.route.backend.service.namespace;
        let others = self.paths.iter().filter(|of| of.route.backend.service.namespace != *namespace);
        let mut older = others.filter(|of| of.age < first.age && matches(of));
        let robbed = older.find(|of| {
            // An expression's text is not a prefix, so only a match for the whole host covers all of it.
            let top = if matches!(of.matching, Matching::Prefix) { of.text.as_str() } else { "" };
            expression.is_match(format!("{top}{ANYTHING}").as_bytes())
        });
        robbed.or(Some(first))
    }
}

impl Path {
    /// Returns `None` for an invalid expression, which [`faults_of`] reports.
    fn of(
        path: &HTTPIngressPath,
        route: Route,
        rank: Rank,
        expression: impl FnOnce(&str) -> Option<Arc<Regex>>,
    ) -> Option<Self> {
        let text = path.path.as_deref().unwrap_or("/");
        let protects_longer_names =
            route.options.is_protected() && path.path_type == "ImplementationSpecific" && !text.ends_with('/');
        let is_own_target = route.options.rewrite.as_ref().is_some_and(|target| target.is(text));
        let (text, matching) = match &*path.path_type {
            kind if route.options.is_expression(kind, text) => {
                (text.to_owned(), Matching::Expression(expression(text)?))
            }
            "Exact" => (normalize(text), Matching::Exact),
            // A prefix matches whole segments: `/a/` equals `/a`, and `/` is empty. `ImplementationSpecific` is treated
            // as a prefix.
            _ => (normalize(text).trim_end_matches('/').to_owned(), Matching::Prefix),
        };
        let encoded = encode(text.as_bytes());
        Some(Self {
            encoded,
            text,
            protects_longer_names,
            matching,
            for_guests: route.for_guests(),
            route,
            is_own_target,
            canary: None,
            age: 0,
            rank,
        })
    }

    fn root(route: Route, rank: Rank) -> Self {
        Self {
            text: "/".to_owned(),
            encoded: "/".to_owned(),
            protects_longer_names: false,
            matching: Matching::Exact,
            for_guests: route.for_guests(),
            route,
            is_own_target: false,
            canary: None,
            age: 0,
            rank,
        }
    }

    /// An expression that starts like a challenge can match anything.
    fn is_challenge(&self) -> bool {
        self.text.starts_with(CHALLENGES) && !matches!(self.matching, Matching::Expression(_))
    }

    fn matches(&self, path: &str) -> bool {
        match (&self.matching, path.strip_prefix(&self.text).or_else(|| path.strip_prefix(&self.encoded))) {
            (Matching::Expression(expression), _) => expression.is_match(path.as_bytes()),
            (Matching::Exact, Some(rest)) => rest.is_empty(),
            (Matching::Prefix, Some(rest)) => rest.is_empty() || rest.starts_with('/') || self.text.is_empty(),
            (_, None) => false,
        }
    }

    /// The rewritten path for a request that this path matches, if the Ingress has a rewrite.
    fn rewritten(&self, path: &str, normalized: &str) -> Option<String> {
        let template = self.route.options.rewrite.as_ref().filter(|_| !self.is_own_target)?;
        let Matching::Expression(expression) = &self.matching else { return Some(template.fill(|_| None)) };
        // Keep the client's spelling where possible, because `%2F` may be significant.
        if let Some(caught) = expression.captures(path.as_bytes()) {
            return Some(template.fill(|group| Some(caught.get(group)?.as_bytes())));
        }

        let caught = expression.captures(normalized.as_bytes())?;
        let groups: Vec<String> =
            caught.iter().map(|group| group.map(|group| encode(group.as_bytes())).unwrap_or_default()).collect();
        Some(template.fill(|group| Some(groups.get(group)?.as_bytes())))
    }
}

#[cfg(test)]
mod tests;

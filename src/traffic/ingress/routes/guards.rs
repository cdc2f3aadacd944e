//! Finds the protected routes that a request must satisfy, besides the one that serves it. Pure.
//!
//! An open route often has the same backend as a protected one. So a protection must hold however the path is spelled,
//! and also if its route loses a conflict or cannot be compiled. Across namespaces, the owner's protections cover its
//! guests, and a guest must not be able to close the routes of others.
use std::ptr;
use std::sync::Arc;

use phalanx_api::ingress::hosts::Rank;

use super::{ANYTHING, Host, Matching, Path, Route, Routes};
use crate::annotations::{EXPRESSION_MARKS, Options};
use crate::paths::readings;

/// A protection for all requests of a host that start with some text.
#[derive(Clone, Debug)]
pub(super) struct Blanket {
    start: String,
    route: Route,
    for_guests: Option<Route>,
    rank: Rank,
}

impl Blanket {
    /// Covers all that `pattern` could match as a regular expression or a wildcard.
    pub(super) fn new(pattern: &str, route: Route, rank: Rank) -> Self {
        Self { start: literal_start(pattern).to_owned(), for_guests: route.for_guests(), route, rank }
    }

    fn guard(&self, asked: &str, winner: Option<&Path>) -> Option<&Route> {
        strip_any_case(asked, &self.start)?;
        match winner {
            Some(path) if path.is_challenge() => None,
            Some(path) if !path.route.shares_namespace(&self.route) && !self.rank.precedes(path.rank) => {
                self.for_guests.as_ref().filter(|_| self.rank.is_above(path.rank))
            }
            _ => Some(&self.route),
        }
    }
}

impl Routes {
    /// The routes whose protections apply to a request. `route` and `rewritten` are its result from [`Routes::find`].
    ///
    /// # Errors
    /// The host has protected routes, and it is not clear which of them the path refers to.
    pub(crate) fn guards(
        &self,
        host: &str,
        path: &str,
        route: &Route,
        rewritten: Option<&str>,
    ) -> Result<Vec<&Route>, &'static str> {
        let Some(host) = self.hosts.most_specific(host).filter(|host| host.is_protected) else { return Ok(Vec::new()) };
        let mut guards = host.guards(path)?;

        // The author of a rewrite may lead into a protected path of the same Service, but a client may not.
        if let (Some(template), Some(rewritten)) = (&route.options.rewrite, rewritten) {
            let intended = host.guards(without_query(&template.fill(|_| None))).unwrap_or_default();
            let mut reached = host.guards(without_query(rewritten))?;
            reached.retain(|guard| guard.backend.service == route.backend.service);
            reached.retain(|guard| !intended.iter().any(|known| ptr::eq(*known, *guard)));
            guards.extend(reached);
        }
        Ok(guards)
    }

    /// The options that can apply to a whole host, and so decide about its TLS handshake.
    pub(crate) fn host_wide(&self, name: &str) -> impl Iterator<Item = &Options> {
        let host = self.hosts.most_specific(name);
        let blankets = host.into_iter().flat_map(|host| &host.blankets).map(|blanket| &blanket.route);
        // The global default backend must not make all hosts ask for a certificate.
        let defaults = host.filter(|_| !self.knows(name)).into_iter().flat_map(|host| &host.defaults);
        blankets.chain(defaults).map(|route| &*route.options)
    }
}

impl Host {
    pub(super) fn has_protections(&self) -> bool {
        let mut routes = self.paths.iter().map(|path| &path.route).chain(&self.defaults);
        !self.blankets.is_empty() || routes.any(|route| route.options.is_protected())
    }

    /// Whether `winner` stays behind a path of another namespace, which would serve the request without it.
    fn is_behind(&self, winner: &Path, above: &Path, matches: impl Fn(&Path) -> bool) -> bool {
        let has_password = above.route.options.protections.basic.is_some();
        let is_covered = above.rank.is_above(winner.rank) || has_password && above.rank.precedes(winner.rank);
        if !is_covered || winner.is_challenge() || winner.route.shares_namespace(&above.route) || !matches(above) {
            return false;
        }

        // An open path in between is an exception to the protections of its own namespace.
        let nearest = self.paths.iter().find(|path| path.route.shares_namespace(&above.route) && matches(path));
        nearest.is_some_and(|nearest| nearest.hides(above))
    }

    fn guards(&self, path: &str) -> Result<Vec<&Route>, &'static str> {
        let mut guards = Vec::new();
        for asked in readings(path)? {
            for matches in [Path::matches, Path::resembles] {
                let winner = self.path(|path| matches(path, &asked));
                if let Some(winner) = winner {
                    let protected = self.paths.iter().filter(|path| path.route.options.is_protected());
                    let hidden = protected.filter(|path| matches(path, &asked) && winner.hides(path));
                    guards.extend(hidden.map(|path| &path.route));

                    let is_behind = |above: &Path| self.is_behind(winner, above, |path| matches(path, &asked));
                    guards.extend(
                        self.paths.iter().filter_map(|path| path.for_guests.as_ref().filter(|_| is_behind(path))),
                    );

                    // An owner's default backend is above the guests that take what none of its paths matches.
                    for (rank, default) in self.fallbacks.iter().filter(|_| !winner.is_challenge()) {
                        let is_own = |path: &Path| path.route.shares_namespace(default) && matches(path, &asked);
                        if rank.is_above(winner.rank) && !self.paths.iter().any(is_own) {
                            guards.push(default);
                        }
                    }
                } else if let Some(first) = self.defaults.first() {
                    guards.extend(self.defaults.iter().filter(|route| route.backend.service == first.backend.service));
                }

                guards.extend(self.blankets.iter().filter_map(|blanket| blanket.guard(&asked, winner)));
            }
        }
        Ok(guards)
    }
}

impl Path {
    /// Whether the path matches for a server that ignores case and trailing slashes.
    fn resembles(&self, asked: &str) -> bool {
        match (&self.matching, strip_any_case(asked, self.text.trim_end_matches('/'))) {
            (Matching::Expression(_), _) | (_, None) => {
                self.matches(asked) || self.matches(asked.trim_end_matches('/'))
            }
            (Matching::Exact, Some(rest)) => matches!(rest, "" | "/"),
            (Matching::Prefix, Some(rest)) => rest.is_empty() || rest.starts_with('/') || self.protects_longer_names,
        }
    }

    /// Whether this path takes all requests of `other`, rather than being an exception to it. A path hides itself.
    fn hides(&self, other: &Self) -> bool {
        let is_exact = |path: &Self| matches!(path.matching, Matching::Exact);
        let is_same = self.text.eq_ignore_ascii_case(&other.text) && is_exact(self) == is_exact(other);
        let is_wider = || {
            let top = match other.matching {
                Matching::Expression(_) => literal_start(&other.text).trim_end_matches('/'),
                Matching::Exact | Matching::Prefix => &other.text,
            };
            self.matches(&format!("{top}{ANYTHING}"))
        };
        self.route.shares_namespace(&other.route) && (is_same || is_wider())
    }
}

impl Route {
    /// What guests stay behind: a closure, client certificates, and a password with its address lists and limits. Not
    /// `auth-url`, which a guest may be serving.
    pub(super) fn for_guests(&self) -> Option<Self> {
        let own = &self.options;
        let part = if own.protections.basic.is_none() {
            let mut part = own.host_wide().unwrap_or_default();
            part.unmet.clone_from(&own.unmet);
            part
        } else if own.protections.external.is_some() {
            let mut part = Options::clone(own);
            part.protections.external = None;
            part
        } else {
            return Some(self.clone());
        };
        part.is_protected().then(|| Self { backend: self.backend.clone(), options: Arc::new(part) })
    }

    fn shares_namespace(&self, other: &Self) -> bool {
        self.backend.service.namespace == other.backend.service.namespace
    }
}

/// The text with which all matches of a pattern start.
fn literal_start(pattern: &str) -> &str {
    // An alternative can start with anything. `(/|$)` is the usual end of a segment.
    if pattern.replace("(/|$)", "").contains('|') {
        return "";
    }

    let Some(end) = pattern.find(|mark| mark == '.' || EXPRESSION_MARKS.contains(&mark)) else { return pattern };
    let mut start = pattern[..end].chars();
    if pattern[end..].starts_with(['?', '*', '{']) {
        start.next_back();
    }
    start.as_str()
}

fn strip_any_case<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

fn without_query(target: &str) -> &str {
    target.split('?').next().unwrap_or_default()
}

//! Builds the routes from the Ingresses, oldest first. Pure.
mod secrecy;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressRule};
use phalanx_api::ingress::hosts::{Withheld, is_challenge, wildcard_of};
use phalanx_api::ingress::secrets::{SecretRef, SecretUse};
use phalanx_api::ingress::typed::{class_of, is_ours};
use phalanx_network::catalog::{Catalog, ServiceKey};

use super::{
    Backend, BackendPort, Blanket, EXPRESSIONS_MAX, Expressions, Host, Matching, Path, Route, Routes, options_of,
};
use crate::annotations::{Options, compile};
use crate::paths::normalize;
use crate::protections::backend_of;

/// An Ingress that this cluster serves.
struct Source<'a> {
    ingress: &'a Ingress,
    namespace: &'a str,
    options: Arc<Options>,
    withheld: Withheld,
}

impl Routes {
    /// Builds the routes. Expressions are reused from `before`, because compiling one costs more than the rest of its
    /// Ingress.
    pub fn of(catalog: &Catalog, before: &Self) -> Self {
        let class = |ingress: &Ingress| catalog.ingress_classes.get(class_of(ingress)?).filter(|class| is_ours(class));
        let mut ours: Vec<_> =
            catalog.ingresses.values().filter_map(|ingress| Some((ingress, class(ingress)?))).collect();
        // The Ingresses are already sorted by name.
        ours.sort_by_key(|(of, _)| of.metadata.creation_timestamp.as_ref().map_or(jiff::Timestamp::MAX, |at| at.0));

        let mut routes = Self { ingresses: ours.len(), ..Self::default() };
        let sources: Vec<Source<'_>> =
            ours.into_iter().map(|(ingress, class)| routes.register(ingress, class)).collect();
        let (canaries, mains): (Vec<_>, Vec<_>) = sources.iter().partition(|source| source.options.canary.is_some());
        for source in &mains {
            routes.add_rules(source, &before.expressions);
        }
        let challenged: Vec<_> = routes.hosts.exact.extract_if(|_, host| host.has_only_challenges()).collect();
        for source in &mains {
            routes.reserve_hosts(source);
        }
        routes.add_defaults(&mains);
        for source in canaries.into_iter().filter(|source| source.options.unmet.is_empty()) {
            routes.add_canary(source);
        }
        routes.add_certificates(&sources);
        routes.add_secrecy(&sources);

        for host in routes.hosts.all() {
            host.is_protected = host.has_protections();
            host.paths.iter_mut().enumerate().for_each(|(age, path)| path.age = age);
            // A stable sort keeps the oldest of equal paths first.
            host.paths.sort_by_key(|path| (!matches!(path.matching, Matching::Exact), Reverse(path.text.len())));
            if !host.paths.iter().any(|path| path.matches("/")) {
                host.paths.extend(host.root.take());
            }
        }

        // A challenge must not take its name away from the wildcard or catch-all that serves it.
        for (name, solver) in challenged {
            let mut host = routes.hosts.most_specific(&name).cloned().unwrap_or_default();
            host.is_borrowed = !routes.names_host(&name);
            host.paths.splice(..0, solver.paths);
            routes.hosts.exact.insert(name, host);
        }
        routes
    }

    /// Records the name of an Ingress, and what its protections need.
    fn register<'a>(&mut self, ingress: &'a Ingress, class: &IngressClass) -> Source<'a> {
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        let withheld = Withheld::of(&ingress.metadata);
        let mut options = options_of(ingress, class);
        options.ingress = Some(self.names.len());
        self.names.push((namespace.to_owned(), ingress.metadata.name.clone().unwrap_or_default()));

        let protections = &options.protections;
        let credentials = SecretUse::of(protections);
        self.credentials.extend(credentials.map(|(name, usage)| ((namespace.to_owned(), name.to_owned()), usage)));

        let login = protections.external.as_ref().and_then(|external| backend_of(&external.url));
        self.foreign_logins.extend(login.clone().filter(|login| login.service.namespace != namespace));
        self.logins.extend(login);
        Source { ingress, namespace, options: Arc::new(options), withheld }
    }

    fn add_rules(&mut self, source: &Source<'_>, before: &Expressions) {
        let mut expressions = 0;
        let mut expression = |text: &str| {
            expressions += 1;
            if expressions > EXPRESSIONS_MAX {
                return None;
            }
            let made = || before.get(text).cloned().unwrap_or_else(|| compile(text).ok().map(Arc::new));
            self.expressions.entry(text.to_owned()).or_insert_with(made).clone()
        };

        let created = source.ingress.metadata.creation_timestamp.as_ref().map(|at| at.0);
        let host_wide = source.options.host_wide().map(Arc::new);
        let no_backend = source.route(&IngressBackend::default());
        for (name, rule) in source.rules() {
            let rank = source.withheld.rank(name, created, source.options.ingress.unwrap_or_default());
            let host = self.hosts.entry(name);
            host.namespaces.insert(source.namespace.to_owned());
            let only_redirects = source.options.has_redirect() && paths_of(rule).is_empty();
            let default = source.default_route().filter(|_| !source.only_adds_challenges(name, rule));
            host.fallbacks.extend(default.as_ref().and_then(Route::for_guests).map(|route| (rank, route)));
            host.defaults.extend(default.or_else(|| only_redirects.then(|| no_backend.clone())));
            if let Some(options) = host_wide.clone() {
                host.blankets.push(Blanket::new("", Route { options, ..no_backend.clone() }, rank));
            }

            for path in paths_of(rule) {
                host.add(path, source.route(&path.backend), rank, &mut expression);
            }
            if let Some(path) = paths_of(rule).first().filter(|_| source.options.has_app_root() && host.root.is_none())
            {
                host.root = Some(Path::root(source.route(&path.backend), rank));
            }
        }
    }

    /// Keeps the hosts that have an owner but no rule from the wildcards and catch-alls of other namespaces.
    fn reserve_hosts(&mut self, source: &Source<'_>) {
        for name in &source.withheld.reserved {
            self.hosts.entry(name);
        }

        for (name, _) in source.certificates().filter(|(name, _)| !name.is_empty() && !name.starts_with('*')) {
            let name = name.to_ascii_lowercase();
            let is_foreign = |host: &Host| !host.namespaces.is_empty() && !host.namespaces.contains(source.namespace);
            if !self.names_host(&name) && self.hosts.most_specific(&name).is_some_and(is_foreign) {
                self.hosts.entry(&name).namespaces.insert(source.namespace.to_owned());
            }
        }
    }

    /// Gives a default backend to the hosts that have none. That of an Ingress without rules takes precedence, because
    /// that is its only purpose. Only it can be allowed to answer for the hosts of other namespaces.
    fn add_defaults(&mut self, sources: &[&Source<'_>]) {
        let with_default = sources.iter().filter_map(|source| Some((*source, source.default_route()?)));
        let (ruled, global): (Vec<_>, Vec<_>) = with_default.partition(|(source, _)| source.has_rules());
        let mut oldest_ruled = HashMap::new();
        for (age, (source, _)) in ruled.iter().enumerate() {
            oldest_ruled.entry(source.namespace).or_insert(age);
        }

        let defaults_for = |host: &Host, is_named: bool| -> Vec<Route> {
            let is_own = |source: &Source<'_>| host.namespaces.contains(source.namespace);
            let may = |source: &Source<'_>| !is_named || !source.withheld.default_backend || is_own(source);
            let mut found: Vec<_> = global.iter().filter(|(source, _)| source.may_serve("") && may(source)).collect();
            if found.is_empty() {
                let own = host.namespaces.iter().filter_map(|namespace| oldest_ruled.get(namespace.as_str()).copied());
                let oldest = if !is_named && host.namespaces.is_empty() { Some(0) } else { own.min() };
                found.extend(oldest.and_then(|age| ruled.get(age)));
            }
            found.into_iter().map(|(_, route)| route.clone()).collect()
        };

        for host in self.hosts.exact.values_mut().chain(self.hosts.wildcard.values_mut()) {
            if host.defaults.is_empty() {
                host.defaults = defaults_for(host, true);
            }
        }
        let every = self.hosts.every.get_or_insert_default();
        every.defaults.splice(..0, defaults_for(every, false));
    }

    /// Gives each route with the same host and path its canary, unless it has an older one.
    fn add_canary(&mut self, source: &Source<'_>) {
        for (name, rule) in source.rules() {
            let Some(host) = self.hosts.get_mut(name) else { continue };
            for path in paths_of(rule) {
                // Those who share a host must not get the requests that have passed another's protection.
                let may = |main: &Path| {
                    !main.route.options.is_protected() || main.route.backend.service.namespace == source.namespace
                };
                for main in host.paths.iter_mut().filter(|main| main.is_written_as(path) && may(main)) {
                    main.canary.get_or_insert_with(|| source.route(&path.backend));
                }
            }
        }

        if let Some((every, route)) = self.hosts.every.as_mut().zip(source.default_route())
            && every.defaults.first().is_some_and(|main| main.backend.service.namespace == source.namespace)
        {
            every.default_canary.get_or_insert(route);
        }
    }

    /// The certificate of a host's owner goes first, and a wildcard of its own before that of another namespace.
    fn add_certificates(&mut self, sources: &[Source<'_>]) {
        let entries: Vec<_> =
            sources.iter().flat_map(|source| source.certificates().map(move |entry| (source, entry))).collect();

        let mut ranked: Vec<_> = entries.iter().collect();
        ranked.sort_by_cached_key(|(source, (name, _))| {
            let has_rule = self.hosts.get_mut(name).is_some_and(|host| host.namespaces.contains(source.namespace));
            (source.is_guest(name), !has_rule && name.starts_with('*'))
        });
        for (_, (name, secret)) in ranked {
            self.certificates.insert(name, secret);
        }

        let mut wildcards = HashMap::new();
        for (source, (host, secret)) in entries.iter().filter(|(_, (host, _))| host.starts_with('*')) {
            wildcards.entry((source.namespace, host.to_ascii_lowercase())).or_insert(secret);
        }
        for source in sources.iter().filter(|_| !wildcards.is_empty()) {
            for (host, _) in source.rules().filter(|(host, _)| !source.is_guest(host)) {
                if let Some(secret) =
                    wildcard_of(host).and_then(|wildcard| wildcards.get(&(source.namespace, wildcard)))
                {
                    self.certificates.insert(host, secret);
                }
            }
        }
    }
}

impl<'a> Source<'a> {
    fn all_rules(&self) -> &'a [IngressRule] {
        self.ingress.spec.as_ref().and_then(|spec| spec.rules.as_deref()).unwrap_or_default()
    }

    fn has_rules(&self) -> bool {
        !self.all_rules().is_empty()
    }

    fn may_serve(&self, host: &str) -> bool {
        !self.withheld.hosts.contains(&host.to_ascii_lowercase())
    }

    fn is_guest(&self, host: &str) -> bool {
        self.withheld.certificates.contains(&host.to_ascii_lowercase())
    }

    /// The rules that are served, each with its host.
    fn rules(&self) -> impl Iterator<Item = (&'a str, &'a IngressRule)> {
        let rules = self.all_rules().iter().map(|rule| (rule.host.as_deref().unwrap_or_default(), rule));
        rules.filter(|(host, _)| self.may_serve(host))
    }

    /// Whether a rule is one that cert-manager adds for a name that a wider rule of this Ingress serves.
    fn only_adds_challenges(&self, name: &str, rule: &IngressRule) -> bool {
        let paths = paths_of(rule);
        let is_token = |path: &HTTPIngressPath| path.path.as_deref().is_some_and(is_challenge);
        let is_wider = |host: &str| host != name && (host.is_empty() || wildcard_of(name).as_deref() == Some(host));
        !paths.is_empty() && paths.iter().all(is_token) && self.rules().any(|(host, _)| is_wider(host))
    }

    /// Each host of a TLS entry with its Secret.
    fn certificates(&self) -> impl Iterator<Item = (&'a str, SecretRef)> {
        let entries = self.ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
        let named = entries.filter_map(|tls| Some((tls, tls.secret_name.as_ref().filter(|name| !name.is_empty())?)));
        named.flat_map(|(tls, name)| {
            self.hosts_of(tls).into_iter().map(|host| (host, (self.namespace.to_owned(), name.clone())))
        })
    }

    fn route(&self, to: &IngressBackend) -> Route {
        Route { backend: backend(self.namespace, to), options: self.options.clone() }
    }

    fn default_route(&self) -> Option<Route> {
        Some(self.route(self.ingress.spec.as_ref()?.default_backend.as_ref()?))
    }
}

impl Host {
    fn has_only_challenges(&self) -> bool {
        let is_token = |path: &Path| is_challenge(&path.text);
        !self.paths.is_empty() && self.paths.iter().all(is_token) && self.defaults.is_empty()
    }
}

impl Path {
    /// Whether a rule's path selects the same requests.
    fn is_written_as(&self, path: &HTTPIngressPath) -> bool {
        let text = path.path.as_deref().unwrap_or("/");
        let is_exact = path.path_type == "Exact";
        match self.matching {
            Matching::Exact => is_exact && self.text == normalize(text),
            Matching::Prefix => !is_exact && self.text == normalize(text).trim_end_matches('/'),
            Matching::Expression(_) => !is_exact && self.text == text,
        }
    }
}

fn paths_of(rule: &IngressRule) -> &[HTTPIngressPath] {
    rule.http.as_ref().map_or(&[], |http| &http.paths)
}

fn backend(namespace: &str, of: &IngressBackend) -> Backend {
    let service = of.service.as_ref();
    let port = service.and_then(|service| service.port.as_ref());
    let port = match port.map(|port| (port.name.as_deref().unwrap_or_default(), port.number)) {
        Some((name, _)) if !name.is_empty() => BackendPort::Name(name.to_owned()),
        Some((_, Some(number))) => BackendPort::Number(number),
        _ => BackendPort::None,
    };
    let name = service.map(|service| service.name.as_str()).unwrap_or_default();
    Backend { service: ServiceKey::new(namespace, name), port }
}

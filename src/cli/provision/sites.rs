//! Lists the sites that an upgrade changes, and lets the file turn off their redirect to HTTPS in time.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_api::ingress::hosts::{Rank, Withheld, is_challenge, wildcard_of};
use phalanx_api::ingress::settings::{CLASS, SSL_REDIRECT, Settings};
use phalanx_api::ingress::{NGINX_PREFIX, own_class, protections, to_https, unmet};
use phalanx_api::meta;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_upgrade::older::is_before;
use serde_json::Value;

use crate::fleet::Fleet;
use crate::missing;
use crate::plan::{Action, Plan, Step};
use crate::ssh::Call;

/// The first release with these defaults.
const FIRST_RELEASE: &str = "0.1.13";
/// The key of the redirect's setting in the section `ingress`.
const KEY: &str = "sslRedirect";

/// Adds the warnings.
pub async fn check(fleet: &Fleet<'_>, plan: &mut Plan) -> Result<(), CliError> {
    let Some(server) = server_to_ask(fleet, plan) else { return Ok(()) };

    let classes = missing::get(fleet, server, &["ingressclasses", "-o", "json"]).await?;
    let classes = list_at(&classes, "/items");
    let all = missing::get(fleet, server, &["ingresses", "-A", "-o", "json"]).await?;
    let ingresses = served(list_at(&all, "/items"), classes);
    // The table has only names, so no key leaves the server.
    let secrets = fleet.call(server, Call::phalanx(&["get", "secrets", "-A", "--no-headers"])).await?;

    plan.warnings.extend(covered_guests(&ingresses, classes));
    plan.warnings.extend(lost_certificates(&ingresses, &secrets));

    let class = classes.iter().find(|class| meta::name(class) == CLASS);
    let decided = class.filter(|class| meta::annotation(class, SSL_REDIRECT).is_some());
    // A section `ingress` replaces all settings of the class.
    let class_decides = decided.is_some_and(|class| Settings::of(class).ssl_redirect || fleet.file.ingress.is_none());
    let hosts = redirected(&ingresses);
    if !hosts.is_empty() && !class_decides && !file_opts_out(fleet) {
        plan.warnings.push(format!(
            "these hosts will be redirected to HTTPS if they have a certificate or a password, unless you annotate \
             their Ingresses with {NGINX_PREFIX}ssl-redirect=false: {}",
            hosts.join(", ")
        ));
    }
    Ok(())
}

/// Applies `sslRedirect: false` before the first node is upgraded, because browsers remember a redirect.
pub async fn opt_out_first(fleet: &Fleet<'_>, plan: &Plan) -> Result<(), CliError> {
    let Some(server) = server_to_ask(fleet, plan).filter(|_| file_opts_out(fleet)) else { return Ok(()) };

    let setting = format!("{SSL_REDIRECT}=false");
    let call = Call::phalanx(&["annotate", "--overwrite", "ingressclass", CLASS, &setting]);
    fleet.call(server, call).await.map(drop)
}

/// A healthy server, if the plan upgrades a node that has the earlier defaults.
fn server_to_ask<'a>(fleet: &'a Fleet<'_>, plan: &Plan) -> Option<&'a str> {
    let changes_default = |step: &Step| {
        let machine = fleet.facts.machines.get(&step.node);
        matches!(step.action, Action::Update { upgrade: true, .. })
            && machine.is_some_and(|machine| is_before(&machine.version, FIRST_RELEASE))
    };
    let status = fleet.facts.status.as_ref().filter(|_| plan.steps.iter().any(changes_default))?;
    fleet.file.servers().map(|host| host.name.as_str()).find(|server| status.is_healthy(server))
}

fn file_opts_out(fleet: &Fleet<'_>) -> bool {
    let mut values = fleet.file.ingress.iter().flat_map(|section| section.values());
    values.any(|(key, value)| key == KEY && value.is_some_and(|value| value.trim() == "false"))
}

/// Each host that is listed in `tls`, with an Ingress that leaves its redirect to the default.
fn redirected(ingresses: &[&Value]) -> Vec<String> {
    let mut listed = BTreeMap::<String, BTreeSet<&str>>::new();
    let mut by_owners = BTreeSet::new();
    let mut passwords = BTreeSet::new();
    for ingress in ingresses {
        if protections(ingress).0.basic.is_some() {
            passwords.extend(rule_hosts(ingress).into_iter().map(|host| (host, meta::namespace(ingress))));
        }

        let as_guest = Withheld::of_object(ingress).certificates;
        for (host, _) in tls_hosts(ingress) {
            if !as_guest.contains(&host) {
                by_owners.insert(host.clone());
            }
            listed.entry(host).or_default().insert(meta::namespace(ingress));
        }
    }

    let mut found = BTreeSet::new();
    for ingress in ingresses.iter().filter(|ingress| to_https(ingress).is_none()) {
        let namespace = meta::namespace(ingress);
        let is_listed = |host: &String| {
            let by_wildcard = wildcard_of(host).and_then(|wildcard| listed.get(&wildcard));
            // A guest's entry counts only for itself, and for those with a password.
            let by_guest = listed.get(host).is_some_and(|namespaces| {
                namespaces.contains(namespace) || passwords.contains(&(host.clone(), namespace))
            });
            by_owners.contains(host) || by_guest || by_wildcard.is_some_and(|namespaces| namespaces.contains(namespace))
        };

        let mut hosts = rule_hosts(ingress);
        // Such a rule also serves the names that the Ingress lists only in `tls`.
        if hosts.iter().any(|host| host.is_empty() || host.starts_with('*')) {
            hosts.extend(tls_hosts(ingress).into_iter().map(|(host, _)| host));
        }
        found.extend(hosts.into_iter().filter(is_listed).map(|host| format!("{} ({})", shown(&host), id(ingress))));
    }
    found.into_iter().collect()
}

/// A warning for each host in `tls` that gets the self-signed certificate in place of another namespace's.
/// Each line of `secrets` starts with the namespace and the name of one that exists.
fn lost_certificates(ingresses: &[&Value], secrets: &str) -> BTreeSet<String> {
    let rows = secrets.lines().map(str::split_whitespace);
    let existing: BTreeSet<(&str, &str)> = rows.filter_map(|mut words| words.next().zip(words.next())).collect();

    let mut named = Vec::new();
    for ingress in ingresses {
        let as_guest = Withheld::of_object(ingress).certificates;
        for (host, name) in tls_hosts(ingress).into_iter().filter(|(_, name)| !name.is_empty()) {
            named.push((as_guest.contains(&host), host, (meta::namespace(ingress), name)));
        }
    }
    let oldest = named.first().map(|(_, _, secret)| *secret);

    // The Secret of a host's owner goes first.
    named.sort_by_key(|(is_guest, ..)| *is_guest);
    let mut by_host = BTreeMap::new();
    for (_, host, secret) in named {
        by_host.entry(host).or_insert(secret);
    }

    let mut lines = BTreeSet::new();
    for ingress in ingresses {
        for (host, _) in tls_hosts(ingress) {
            let exact = by_host.get(&host).copied();
            let wildcard = wildcard_of(&host).and_then(|wildcard| by_host.get(&wildcard).copied());
            let candidates = [exact, wildcard, by_host.get("").copied(), oldest];
            let mut usable = candidates.into_iter().flatten().filter(|secret| existing.contains(secret));
            let Some((namespace, name)) = usable.next() else { continue };

            // Only the certificates of the namespace with the best entry remain, or else those of the host's own.
            let remaining = exact.or(wildcard).map_or(meta::namespace(ingress), |(namespace, _)| namespace);
            if namespace != remaining {
                lines.insert(format!(
                    "{} ({}) will get a self-signed certificate instead of {namespace}/{name}, unless you give it a \
                     TLS Secret in the namespace {remaining}",
                    shown(&host),
                    id(ingress)
                ));
            }
        }
    }
    lines
}

/// A warning for each guest that gets behind the password, client certificates or closure of its host's owner.
fn covered_guests(ingresses: &[&Value], classes: &[Value]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (host, routes) in routes_by_host(ingresses) {
        for guest in routes.iter().filter(|route| !route.is_default) {
            let owners = routes.iter().filter(|owner| owner.rank.is_above(guest.rank) && !owner.is_beside(guest));
            for owner in owners {
                let Some(protection) = new_cover(owner, guest, &routes, classes) else { continue };
                lines.insert(format!(
                    "on {host}, the Ingress {} will be behind the {protection} of {}, whose namespace owns that host",
                    id(guest.ingress),
                    id(owner.ingress)
                ));
            }
        }
    }
    lines
}

fn routes_by_host<'a>(ingresses: &[&'a Value]) -> BTreeMap<&'a str, Vec<Route<'a>>> {
    let canary = format!("{NGINX_PREFIX}canary");
    let mains = ingresses.iter().copied().filter(|ingress| meta::annotation(ingress, &canary) != Some("true"));

    let mut hosts = BTreeMap::<&str, Vec<Route<'a>>>::new();
    for (age, ingress) in mains.enumerate() {
        let withheld = Withheld::of_object(ingress);
        for rule in list_at(ingress, "/spec/rules") {
            let host = str_at(rule, "/host");
            let rank = withheld.rank(host, meta::creation_timestamp(ingress), age);
            let key = shown(host);
            if ingress["spec"]["defaultBackend"].is_object() && !withheld.hosts.contains(host) {
                let route = Route { ingress, path: "", is_exact: false, is_default: true, rank };
                hosts.entry(key).or_default().push(route);
            }

            for path in list_at(rule, "/http/paths") {
                let text = str_at(path, "/path");
                if withheld.hosts.contains(host) || is_challenge(text) {
                    continue;
                }

                let literal = text.split(['(', '[', '*', '+', '?', '$']).next().unwrap_or_default();
                let is_exact = path["pathType"] == "Exact";
                let path = literal.trim_end_matches(['/', '.']);
                let route = Route { ingress, path, is_exact, is_default: false, rank };
                hosts.entry(key).or_default().push(route);
            }
        }
    }
    hosts
}

/// The protection of `owner` that will cover `guest`, and does not yet.
fn new_cover(owner: &Route<'_>, guest: &Route<'_>, routes: &[Route<'_>], classes: &[Value]) -> Option<&'static str> {
    let (asked, _) = protections(owner.ingress);
    let closures = unmet(owner.ingress, classes, &[]);
    let was_first = owner.rank.precedes(guest.rank);
    if asked.certificate.is_some() && !was_first {
        return Some("client certificates");
    }
    if closures.iter().any(|closure| closure.is_host_wide) {
        return (!was_first).then_some("closure (503)");
    }

    // A path in between is an exception if it is the owner's, and was one if it came first.
    let is_below = |route: &Route<'_>| !route.is_default && (owner.is_default || route.path.len() > owner.path.len());
    let mut between = routes.iter().filter(|route| is_below(route) && route.includes(guest));
    if !owner.includes(guest) || between.clone().any(|route| route.is_beside(owner)) {
        return None;
    }

    if asked.basic.is_some() {
        let was_covered = was_first && !owner.is_default && between.all(|route| owner.rank.precedes(route.rank));
        return (!was_covered).then_some("password");
    }
    (!closures.is_empty()).then_some("closure (503)")
}

/// One path of an Ingress on a host.
struct Route<'a> {
    ingress: &'a Value,
    /// Up to its first pattern, and without a trailing slash.
    path: &'a str,
    is_exact: bool,
    /// Whether it stands for the default backend, which is above all paths.
    is_default: bool,
    rank: Rank,
}

impl Route<'_> {
    fn is_beside(&self, other: &Route<'_>) -> bool {
        meta::namespace(self.ingress) == meta::namespace(other.ingress)
    }

    fn includes(&self, other: &Route<'_>) -> bool {
        other
            .path
            .strip_prefix(self.path)
            .is_some_and(|rest| rest.is_empty() || !self.is_exact && rest.starts_with('/'))
    }
}

/// The Ingresses of the built-in controller, oldest first.
fn served<'a>(all: &'a [Value], classes: &[Value]) -> Vec<&'a Value> {
    let mut own: Vec<&Value> = all.iter().filter(|ingress| own_class(ingress, classes).is_some()).collect();
    own.sort_by_key(|&ingress| (meta::creation_timestamp(ingress), meta::namespace(ingress), meta::name(ingress)));
    own
}

/// The served hosts of the rules. An Ingress without rules has the empty host, like a rule without one.
fn rule_hosts(ingress: &Value) -> Vec<String> {
    let rules = list_at(ingress, "/spec/rules");
    let hosts = rules.iter().map(|rule| str_at(rule, "/host")).chain(rules.is_empty().then_some(""));
    without_withheld(ingress, hosts)
}

/// The served hosts of the `tls` entries, each with the name of its Secret, which may be empty.
fn tls_hosts(ingress: &Value) -> Vec<(String, &str)> {
    let mut found = Vec::new();
    for tls in list_at(ingress, "/spec/tls") {
        let hosts = match list_at(tls, "/hosts") {
            [] => rule_hosts(ingress),
            hosts => without_withheld(ingress, hosts.iter().filter_map(Value::as_str)),
        };
        found.extend(hosts.into_iter().map(|host| (host, str_at(tls, "/secretName"))));
    }
    found
}

fn without_withheld<'a>(ingress: &Value, hosts: impl Iterator<Item = &'a str>) -> Vec<String> {
    let withheld = Withheld::of_object(ingress).hosts;
    hosts.map(str::to_ascii_lowercase).filter(|host| !withheld.contains(host)).collect()
}

fn id(ingress: &Value) -> String {
    format!("{}/{}", meta::namespace(ingress), meta::name(ingress))
}

fn shown(host: &str) -> &str {
    if host.is_empty() { "any host" } else { host }
}

#[cfg(test)]
mod tests {
    use phalanx_api::ingress::CONTROLLER;
    use phalanx_api::ingress::hosts::WITHHELD;
    use serde_json::json;

    use super::*;

    fn ingress(key: &str, host: &str, tls: Value) -> Value {
        let (namespace, name) = key.split_once('/').unwrap();
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"rules": [{"host": host}], "tls": tls}})
    }

    fn route(namespace: &str, second: u8, path: &str, annotations: &Value) -> Value {
        let created = format!("2026-01-01T00:00:0{second}Z");
        let rule = json!({"host": "a.test", "http": {"paths": [{"path": path, "pathType": "Prefix"}]}});
        json!({
            "metadata": {"namespace": namespace, "name": "web", "creationTimestamp": created, "annotations": annotations},
            "spec": {"ingressClassName": "own", "rules": [rule]},
        })
    }

    fn nginx(name: &str) -> String {
        format!("{NGINX_PREFIX}{name}")
    }

    fn password() -> Value {
        json!({nginx("auth-type"): "basic", nginx("auth-secret"): "users"})
    }

    /// The warnings for a guest at `/blog` that was created in this second.
    fn covered(owner: Value, second: u8) -> BTreeSet<String> {
        let classes = [json!({"metadata": {"name": "own"}, "spec": {"controller": CONTROLLER}})];
        let guest = route("blog", second, "/blog", &json!({WITHHELD: r#"{"certificates":["a.test"]}"#}));
        covered_guests(&served(&[guest, owner], &classes), &classes)
    }

    #[test]
    fn the_plan_names_a_guest_below_the_password_of_a_default_backend() {
        // A password on `/` has always covered a later guest.
        for (path, expected) in [("/admin", 1), ("/", 0)] {
            let mut owner = route("shop", 1, path, &password());
            owner["spec"]["defaultBackend"] = json!({"service": {"name": "web"}});
            assert_eq!(covered(owner, 2).len(), expected, "{path}");
        }
    }

    #[test]
    fn the_plan_names_only_the_guests_that_are_newly_covered() {
        let certificates = json!({nginx("auth-tls-secret"): "ca"});
        let closed = json!({nginx("configuration-snippet"): "deny all;"});
        let login = json!({nginx("auth-url"): "https://$host/blog"});

        // The owner is from second 1.
        for (annotations, path, second, expected) in [
            (&password(), "/", 0, Some("password")),
            (&password(), "/", 2, None),
            (&password(), "/admin", 0, None),
            (&certificates, "/admin", 0, Some("client certificates")),
            (&certificates, "/admin", 2, None),
            (&closed, "/", 2, Some("closure (503)")),
            (&login, "/", 0, None),
        ] {
            let lines = covered(route("shop", 1, path, annotations), second);

            let expected = expected.map(|protection| {
                format!(
                    "on a.test, the Ingress blog/web will be behind the {protection} of shop/web, whose namespace owns \
                     that host"
                )
            });
            assert_eq!(lines, expected.into_iter().collect::<BTreeSet<_>>(), "{annotations} at {path}");
        }
    }

    #[test]
    fn a_guests_tls_redirects_the_owner_only_if_that_has_a_password() {
        let mut guest = ingress("blog/guest", "shop.test", json!([{"secretName": "s"}]));
        guest["metadata"]["annotations"] = json!({WITHHELD: r#"{"certificates":["shop.test"]}"#});
        let mut owner = ingress("shop/site", "shop.test", json!([]));
        assert_eq!(redirected(&[&guest, &owner]), ["shop.test (blog/guest)"]);

        owner["metadata"]["annotations"] = password();
        assert_eq!(redirected(&[&guest, &owner]), ["shop.test (blog/guest)", "shop.test (shop/site)"]);
    }

    #[test]
    fn the_plan_names_the_tls_hosts_whose_ingresses_do_not_decide() {
        let mut opted_out = ingress("shop/feed", "feed.test", json!([{"secretName": "s"}]));
        opted_out["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/ssl-redirect": "false"});
        let all = [
            opted_out,
            ingress("shop/site", "shop.test", json!([{"secretName": "s"}])),
            ingress("blog/guest", "shop.test", json!([])),
            ingress("shop/rest", "", json!([{"hosts": ["rest.test"]}])),
            ingress("wiki/wide", "a.wiki.test", json!([{"hosts": ["*.wiki.test"]}])),
            ingress("blog/plain", "b.wiki.test", json!([])),
        ];

        assert_eq!(
            redirected(&all.iter().collect::<Vec<_>>()),
            ["a.wiki.test (wiki/wide)", "rest.test (shop/rest)", "shop.test (blog/guest)", "shop.test (shop/site)"]
        );
    }

    #[test]
    fn the_plan_names_the_hosts_that_lose_the_certificate_of_another_namespace() {
        let oldest = ingress("blog/web", "blog.test", json!([{"secretName": "old"}]));
        let wildcard = ingress("edge/all", "*.a.test", json!([{"secretName": "wide"}]));
        let secrets =
            "blog   old    kubernetes.io/tls   2   9d\nedge   wide   Opaque   2   1d\nshop   own   Opaque   2   1d\n";

        for (key, host, secret, lost) in [
            ("shop/web", "shop.a.test", "missing", Some("edge/wide")),
            ("shop/web", "shop.test", "missing", Some("blog/old")),
            ("shop/web", "shop.test", "", Some("blog/old")),
            ("shop/web", "shop.a.test", "own", None),
            ("shop/web", "shop.a.test", "", None),
            ("edge/web", "shop.a.test", "missing", None),
            ("blog/new", "new.test", "missing", None),
        ] {
            let site = ingress(key, host, json!([{"secretName": secret}]));
            let expected = lost.map(|lost| {
                format!(
                    "{host} ({key}) will get a self-signed certificate instead of {lost}, unless you give it a TLS \
                     Secret in the namespace shop"
                )
            });

            assert_eq!(
                lost_certificates(&[&oldest, &wildcard, &site], secrets),
                BTreeSet::from_iter(expected),
                "{key} {host} {secret}"
            );
            assert!(lost_certificates(&[&oldest, &wildcard, &site], "").is_empty());
        }
    }
}

//! The record of who owns each host, and the decisions that follow from it. Pure.
//!
//! A key of the ConfigMap is a host with `_` for `*`, and its value lists namespaces: the owner, then those that share it.
use std::collections::{BTreeMap, BTreeSet, HashMap};

use jiff::{SignedDuration, Timestamp};

use super::{Claims, Withheld, wildcard_of};

/// The key of the rules without a host.
const ANY_HOST: &str = "_";
/// The key of the namespaces whose default backend may answer for the hosts of others. No claim gets it.
const DEFAULT_BACKEND: &str = "_default-backend";
/// With `NAME.NAMESPACE`, the key of the namespaces that may call a login Service. No claim gets it.
const LOGIN: &str = "_login.";
/// With a domain, the key of the namespace whose wildcard certificate serves the hosts there that have none.
const CERTIFICATE: &str = "_certificate";
/// In a list of namespaces, all of them.
const EVERYONE: &str = "*";
const UNUSED: &str = " unused since ";
/// How long a host stays its owner's without an Ingress, so that reinstalling a site does not hand it to a waiting claim.
const GRACE: SignedDuration = SignedDuration::from_hours(7 * 24);
/// A ConfigMap holds 1 MiB. Hosts beyond this stay with the Ingresses that are serving them, but are not recorded.
const RECORD_BYTES_MAX: usize = 900 << 10;
const KEY_BYTES_MAX: usize = 253;
/// The annotations of an Ingress hold 256 KiB.
const RESERVED_MAX: usize = 500;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners(BTreeMap<String, Entry>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Entry {
    namespaces: Vec<String>,
    unused_since: Option<Timestamp>,
}

/// What owners have allowed with annotations.
#[derive(Default)]
pub struct Consents {
    /// By the key of a host and the namespace of the Ingress.
    hosts: HashMap<(String, String), Vec<String>>,
    /// By the key of a login Service.
    logins: HashMap<String, Vec<String>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Unclaimed,
    Owner,
    Guest,
    Denied,
}

impl Entry {
    fn of(owner: &str) -> Self {
        Self { namespaces: vec![owner.to_owned()], unused_since: None }
    }
}

impl Consents {
    pub fn add_ingress(&mut self, claims: &Claims) {
        for host in claims.hosts.iter().filter(|_| !claims.shared_with.is_empty()) {
            self.hosts.entry((key_of(host), claims.namespace.clone())).or_default().extend(list(&claims.shared_with));
        }
    }

    /// `shared_with` is the value of [`super::SHARE_LOGIN`].
    pub fn add_service(&mut self, login: &(String, String), shared_with: &str) {
        self.logins.insert(login_key(login), list(shared_with).collect());
    }
}

impl Owners {
    /// Reads the data of the ConfigMap. An entry without a namespace counts as absent.
    pub fn parse<'a>(data: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let entry = |(key, value): (&str, &str)| {
            let (namespaces, since) = value.split_once(UNUSED).unwrap_or((value, ""));
            let entry = Entry { namespaces: list(namespaces).collect(), unused_since: since.trim().parse().ok() };
            (!entry.namespaces.is_empty()).then(|| (key.to_ascii_lowercase(), entry))
        };
        Self(data.into_iter().filter_map(entry).collect())
    }

    /// The first record of a cluster, which allows all that is being served. `all` is sorted by age, oldest first.
    pub fn inherit(all: &[Claims]) -> Self {
        let mut owners = Self::default();
        for claims in all {
            let Withheld { hosts, default_backend, login, .. } = &claims.withheld;
            let default = (claims.is_default && !default_backend).then(|| DEFAULT_BACKEND.to_owned());
            let login = claims.login.as_ref().filter(|_| !login).map(login_key);

            for key in claims.hosts.difference(hosts).map(|host| key_of(host)).chain(default).chain(login) {
                let namespaces = &mut owners.0.entry(key).or_default().namespaces;
                if namespaces.is_empty() || claims.is_ours && !namespaces.contains(&claims.namespace) {
                    namespaces.push(claims.namespace.clone());
                }
            }
        }
        owners
    }

    /// Releases the hosts of deleted namespaces and those that were unused for too long, and gives unclaimed ones to the
    /// first of `all` that names them.
    pub fn update(&mut self, all: &[Claims], consents: &Consents, exists: impl Fn(&str) -> bool, now: Timestamp) {
        let claimants: BTreeSet<&str> = all.iter().map(|claims| claims.namespace.as_str()).collect();
        let mut users = HashMap::<String, BTreeSet<&str>>::new();
        for (claims, host) in all.iter().flat_map(|claims| claims.hosts.iter().map(move |host| (claims, host))) {
            users.entry(key_of(host)).or_default().insert(&claims.namespace);
        }
        let certificates = all.iter().flat_map(|claims| {
            claims.wildcard_certificates.iter().map(|wildcard| (certificate_key(wildcard), &claims.namespace))
        });
        for (key, namespace) in certificates.clone() {
            users.entry(key).or_default().insert(namespace);
        }

        self.0.retain(|key, entry| {
            entry.namespaces.retain(|name| name == EVERYONE || claimants.contains(name.as_str()) || exists(name));
            let is_used = key == DEFAULT_BACKEND
                || key.starts_with(LOGIN)
                || users.get(key).is_some_and(|users| users.iter().any(|user| names(&entry.namespaces, user)));
            entry.unused_since = (!is_used).then(|| entry.unused_since.unwrap_or(now));
            !entry.namespaces.is_empty() && entry.unused_since.is_none_or(|since| now.duration_since(since) < GRACE)
        });

        for (key, namespace) in certificates {
            self.0.entry(key).or_insert_with(|| Entry::of(namespace));
        }

        // Those that are being served go first.
        for was_withheld in [false, true] {
            for claims in all.iter().filter(|claims| !claims.is_solver) {
                for host in claims.hosts.iter().filter(|host| claims.withheld.hosts.contains(*host) == was_withheld) {
                    if self.access(host, &claims.namespace, consents) == Access::Unclaimed {
                        self.0.insert(key_of(host), Entry::of(&claims.namespace));
                    }
                }
            }
        }
    }

    /// What an Ingress must not get.
    pub fn withhold(&self, claims: &Claims, consents: &Consents) -> Withheld {
        if !claims.is_ours {
            return Withheld::default();
        }

        let namespace = &claims.namespace;
        let with = |access| claims.hosts.iter().filter(move |host| self.access(host, namespace, consents) == access);
        let is_listed = |key: &str| self.0.get(key).is_some_and(|entry| names(&entry.namespaces, namespace));
        let may_call =
            |key: String| is_listed(&key) || consents.logins.get(&key).is_some_and(|all| names(all, namespace));
        let later_wildcards = claims.wildcard_certificates.iter().filter(|wildcard| {
            let key = certificate_key(wildcard);
            self.0.contains_key(&key) && !is_listed(&key) && self.owner(wildcard) != Some(namespace)
        });
        Withheld {
            hosts: with(Access::Denied).cloned().collect(),
            certificates: with(Access::Guest).filter(|host| !host.is_empty()).chain(later_wildcards).cloned().collect(),
            reserved: if is_listed(DEFAULT_BACKEND) { BTreeSet::new() } else { self.reserved_from(claims) },
            default_backend: claims.is_default && !is_listed(DEFAULT_BACKEND),
            login: claims.login.as_ref().is_some_and(|login| !may_call(login_key(login))),
        }
    }

    /// The namespace whose consent a claim for this host needs, if any.
    pub fn owner(&self, host: &str) -> Option<&str> {
        self.entry(host).and_then(|(_, entry)| entry.namespaces.first()).map(String::as_str)
    }

    /// When the next unused host is released.
    pub fn next_release(&self) -> Option<Timestamp> {
        self.0.values().filter_map(|entry| entry.unused_since?.checked_add(GRACE).ok()).min()
    }

    /// The data of the ConfigMap. If that is full, the namespaces with the most hosts lose their entries.
    pub fn data(&self) -> BTreeMap<String, String> {
        let mut counts = HashMap::<&[String], usize>::new();
        for entry in self.0.values() {
            *counts.entry(&entry.namespaces).or_default() += 1;
        }
        let mut entries: Vec<_> = self.0.iter().filter(|(key, _)| is_valid(key)).collect();
        entries.sort_by_key(|(_, entry)| (entry.namespaces.len() == 1, counts.get(&entry.namespaces[..])));

        let mut bytes = 0;
        let fitting = entries.into_iter().map_while(|(key, entry)| {
            let unused = entry.unused_since.map(|since| format!("{UNUSED}{since:.0}")).unwrap_or_default();
            let value = format!("{}{unused}", entry.namespaces.join(","));
            bytes += key.len() + value.len() + r#""":"","#.len();
            (bytes <= RECORD_BYTES_MAX).then(|| (key.clone(), value))
        });
        fitting.collect()
    }

    /// The unused hosts of other namespaces whose requests would fall to this Ingress.
    fn reserved_from(&self, claims: &Claims) -> BTreeSet<String> {
        if !claims.has_default && !claims.hosts.iter().any(|host| host.is_empty() || host.starts_with('*')) {
            return BTreeSet::new();
        }

        let is_exposed = |(host, entry): &(String, &Entry)| {
            let is_used =
                |wildcard: &String| self.0.get(&key_of(wildcard)).is_some_and(|entry| entry.unused_since.is_none());
            let wider = wildcard_of(host).filter(is_used).unwrap_or_default();
            let is_caught = claims.hosts.contains(&wider) || wider.is_empty() && claims.has_default;
            // Its owner may have moved the site to a wider rule of its own.
            let has_moved =
                self.0.get(&key_of(&wider)).is_some_and(|wider| wider.namespaces.first() == entry.namespaces.first());
            is_caught && !has_moved && !names(&entry.namespaces, &claims.namespace)
        };
        let is_host = |key: &str| key != ANY_HOST && !key.starts_with(CERTIFICATE);
        let unused = self.0.iter().filter(|(key, entry)| entry.unused_since.is_some() && is_host(key));
        let hosts = unused.map(|(key, entry)| (key.replace('_', "*"), entry));
        hosts.filter(is_exposed).map(|(host, _)| host).take(RESERVED_MAX).collect()
    }

    /// Whether a host is a wildcard above a name of another namespace.
    fn covers_another(&self, host: &str, namespace: &str) -> bool {
        let Some(suffix) = host.strip_prefix('*') else { return false };
        let is_below = |key: &str| key.strip_suffix(suffix).is_some_and(|label| !label.contains(['.', '_']));
        self.0.iter().any(|(key, entry)| is_below(key) && !names(&entry.namespaces, namespace))
    }

    /// The entry of a host, or else of the wildcard that matches it.
    fn entry(&self, host: &str) -> Option<(&String, &Entry)> {
        self.0.get_key_value(&key_of(host)).or_else(|| self.0.get_key_value(&key_of(&wildcard_of(host)?)))
    }

    fn access(&self, host: &str, namespace: &str, consents: &Consents) -> Access {
        let Some((key, Entry { namespaces, .. })) = self.entry(host) else {
            return if self.covers_another(host, namespace) { Access::Denied } else { Access::Unclaimed };
        };
        let owner = namespaces.first().cloned().unwrap_or_default();
        let is_owner = owner == namespace;
        let is_invited = || consents.hosts.get(&(key.clone(), owner)).is_some_and(|all| names(all, namespace));

        if !names(namespaces, namespace) && !is_invited() {
            Access::Denied
        } else if *key != key_of(host) {
            // Whoever may use a wildcard may claim the names below it.
            Access::Unclaimed
        } else if is_owner {
            Access::Owner
        } else {
            Access::Guest
        }
    }
}

fn key_of(host: &str) -> String {
    if host.is_empty() { ANY_HOST.to_owned() } else { host.replace('*', "_") }
}

fn certificate_key(wildcard: &str) -> String {
    wildcard.replace('*', CERTIFICATE)
}

fn login_key((namespace, name): &(String, String)) -> String {
    format!("{LOGIN}{name}.{namespace}")
}

fn is_valid(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    key.len() <= KEY_BYTES_MAX && key.bytes().all(is_allowed) && !key.starts_with('.')
}

fn list(text: &str) -> impl Iterator<Item = String> {
    text.split([',', ' ', '\n']).map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned)
}

fn names(list: &[String], namespace: &str) -> bool {
    list.iter().any(|name| name == namespace || name == EVERYONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims(namespace: &str, hosts: &[&str], shared_with: &str) -> Claims {
        Claims {
            namespace: namespace.to_owned(),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            is_ours: true,
            shared_with: shared_with.to_owned(),
            ..Claims::default()
        }
    }

    /// Runs a pass on this day, stores the record, and returns what each Ingress is denied.
    fn pass(owners: &mut Owners, all: &[Claims], day: i64) -> Vec<String> {
        let mut consents = Consents::default();
        all.iter().for_each(|claims| consents.add_ingress(claims));
        owners.update(all, &consents, |name| name != "deleted", Timestamp::from_second(day * 86_400).unwrap());

        let texts = all.iter().map(|claims| owners.withhold(claims, &consents).text().unwrap_or_default()).collect();
        *owners = Owners::parse(owners.data().iter().map(|(key, value)| (key.as_str(), value.as_str())));
        texts
    }

    #[test]
    fn a_host_stays_with_its_first_claim_until_it_was_unused_for_a_week() {
        let mut owners = Owners::parse([("old.test", "deleted")]);
        let shop = claims("shop", &["a.test", "*.b.test", ""], "");
        let dev = claims("dev", &["a.test", "x.b.test", "", "old.test"], "");
        pass(&mut owners, std::slice::from_ref(&shop), 0);

        let denied = r#"{"hosts":["","a.test","x.b.test"]}"#;
        assert_eq!(pass(&mut owners, &[dev.clone(), shop], 1), [denied, ""]);
        for (day, expected) in [(2, denied), (8, denied), (9, "")] {
            assert_eq!(pass(&mut owners, std::slice::from_ref(&dev), day), [expected]);
        }
    }

    fn of_spec(namespace: &str, spec: serde_json::Value) -> Claims {
        let ingress = serde_json::json!({"metadata": {"namespace": namespace}, "spec": spec});
        Claims::of(&serde_json::from_value(ingress).unwrap(), true)
    }

    #[test]
    fn the_first_wildcard_certificate_stays_ahead_of_later_ones() {
        let spec = serde_json::json!({"tls": [{"hosts": ["*.test"], "secretName": "s"}]});
        let all = [of_spec("dev", spec.clone()), of_spec("platform", spec), claims("shop", &["a.test", ""], "")];
        let mut owners = Owners::parse([("_certificate.test", "deleted")]);

        assert_eq!(pass(&mut owners, &all[1..], 0), ["", ""]);
        assert_eq!(pass(&mut owners, &all[2..], 1), [""]);
        assert_eq!(pass(&mut owners, &all, 2), [r#"{"certificates":["*.test"]}"#, "", ""]);
    }

    #[test]
    fn a_solver_of_challenges_becomes_no_owner_and_needs_an_owners_consent() {
        let paths = serde_json::json!([{"path": "/.well-known/acme-challenge/a", "pathType": "Exact", "backend": {}}]);
        let solver = of_spec("certs", serde_json::json!({"rules": [{"host": "a.test", "http": {"paths": paths}}]}));
        let all = [solver, claims("shop", &["a.test"], "")];
        let mut owners = Owners::default();

        assert_eq!(pass(&mut owners, &all[..1], 0), [""]);
        assert_eq!(pass(&mut owners, &all, 0), [r#"{"hosts":["a.test"]}"#, ""]);
    }

    #[test]
    fn a_wider_rule_gets_no_host_of_another_namespace() {
        let mut owners = Owners::default();
        let all = [claims("shop", &["a.test"], ""), claims("dev", &["*.test"], ""), claims("blog", &[""], "")];
        assert_eq!(pass(&mut owners, &all, 0), ["", r#"{"hosts":["*.test"]}"#, ""]);
        assert_eq!(pass(&mut owners, &all[2..], 0), [r#"{"reserved":["a.test"]}"#]);

        let moved = [claims("shop", &["*.test"], ""), claims("blog", &[""], "")];
        assert_eq!(pass(&mut owners, &moved, 0), ["", ""]);
    }

    #[test]
    fn only_the_owner_can_share_a_host_and_it_keeps_the_certificate() {
        let all = [
            claims("shop", &["a.test", "*.b.test"], "blog, wiki"),
            claims("blog", &["a.test", "x.b.test"], "*"),
            claims("dev", &["a.test", "y.b.test"], "dev"),
        ];
        let expected = ["", r#"{"certificates":["a.test"]}"#, r#"{"hosts":["a.test","y.b.test"]}"#];
        assert_eq!(pass(&mut Owners::default(), &all, 0), expected);
    }

    #[test]
    fn an_upgrade_keeps_what_is_served_and_allows_nothing_further() {
        let login = Some(("auth".to_owned(), "proxy".to_owned()));
        let everything =
            |namespace| Claims { login: login.clone(), is_default: true, ..claims(namespace, &["a.test"], "") };
        let all = [claims("shop", &["a.test"], ""), everything("blog"), everything("dev")];

        let denied = r#"{"hosts":["a.test"],"defaultBackend":true,"login":true}"#;
        assert_eq!(pass(&mut Owners::inherit(&all[..2]), &all, 0), ["", r#"{"certificates":["a.test"]}"#, denied]);
    }

    #[test]
    fn a_namespace_that_fills_the_record_displaces_only_itself() {
        let many: Vec<String> = (0..5_000).map(|number| format!("{number}.{}.test", "a".repeat(200))).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        let mut owners = Owners::default();
        pass(&mut owners, &[claims("dev", &many, ""), claims("shop", &["z.test"], "")], 0);
        assert!(owners.owner("z.test") == Some("shop") && owners.0.len() < many.len());
    }
}

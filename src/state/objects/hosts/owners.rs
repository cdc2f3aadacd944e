//! Tracks who owns each host as Ingresses come and go. A change costs only as much as the hosts that it names.
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use phalanx_api::ingress::hosts::key_of;

use super::Claims;
use super::access::Access;
use super::record::{self, DEFAULT_BACKEND, Entry, FORMAT_KEY, host_of, is_host, login_key, wildcard_above};

#[derive(Debug, Default)]
pub struct Owners {
    pub(super) entries: BTreeMap<String, Entry>,
    /// The entries as they were read.
    pub(super) recorded: HashMap<String, Entry>,
    /// By key and namespace. Neither level has empty values.
    users: HashMap<String, BTreeMap<String, Users>>,
    /// The names below each wildcard that have had an entry.
    pub(super) below: HashMap<String, BTreeSet<String>>,
    /// The hosts that have an entry, but no Ingress.
    pub(super) unused: BTreeSet<String>,
}

/// The Ingresses of one namespace that name one key, by UID.
pub(super) type Users = BTreeMap<String, Arc<Claims>>;

impl Owners {
    /// Reads the record and brings it up to date. `exists` tells whether a namespace does.
    pub fn new(data: &BTreeMap<String, String>, all: &[Arc<Claims>], exists: &dyn Fn(&str) -> bool) -> Self {
        let mut owners = Self::default();
        for claims in all {
            owners.index(claims);
        }

        for (key, value) in data.iter().filter(|(key, _)| *key != FORMAT_KEY) {
            let key = key.to_ascii_lowercase();
            let Some(mut entry) = Entry::parse(value) else { continue };
            // Format 1 has no marks. Whatever an Ingress does not explain may be an administrator's.
            if !data.contains_key(FORMAT_KEY) && owners.users(&key, value).is_some() {
                entry = Entry::claim(value);
            }
            if let Some(entry) = owners.without_deleted(&key, entry, exists) {
                owners.recorded.insert(key.clone(), entry.clone());
                owners.insert(key, entry);
            }
        }

        owners.claim_all(all);
        owners
    }

    /// The record of a cluster that is new, or whose record is missing. It is in format 1, and allows all that is being
    /// served.
    pub fn first_record(all: &[Arc<Claims>]) -> BTreeMap<String, String> {
        // Oldest first, as the proxy resolves conflicts.
        let mut all: Vec<_> = all.iter().collect();
        all.sort_by_key(|claims| (claims.created, &claims.namespace));

        let mut lists = BTreeMap::<String, Vec<&str>>::new();
        for claims in all {
            let hosts = claims.hosts.iter().filter(|key| !claims.is_denied(key)).cloned();
            let default = (claims.is_default && !claims.withheld.default_backend).then(|| DEFAULT_BACKEND.to_owned());
            let login = claims.login.as_ref().filter(|_| !claims.withheld.login).map(login_key);

            for key in hosts.chain(default).chain(login).filter(|key| claims.grant(key).is_none()) {
                let list = lists.entry(key).or_default();
                if list.is_empty() || claims.is_ours && !list.contains(&claims.namespace.as_str()) {
                    list.push(&claims.namespace);
                }
            }
        }
        lists.into_iter().map(|(key, list)| (key, list.join(","))).collect()
    }

    /// Applies the creation, change or deletion of one Ingress. An owner that has come and gone since the record was written
    /// is forgotten, because the controller may never see it.
    pub fn replace(&mut self, old: Option<&Claims>, new: Option<&Arc<Claims>>) {
        if let Some(old) = old {
            self.unindex(old);
        }
        if let Some(new) = new {
            self.index(new);
        }

        for key in new.map(Arc::as_ref).into_iter().chain(old).flat_map(Claims::keys) {
            if let Some(entry) = self.recorded.get(key) {
                self.insert(key.clone(), entry.clone());
            } else if self.entries.get(key).is_some_and(|entry| !self.serves(key, entry.owner())) {
                self.entries.remove(key);
                let others: Vec<_> = self.naming(key).cloned().collect();
                self.claim_all(&others);
            }
            if let Some(new) = new.filter(|new| new.hosts.contains(key) || new.certificates.contains(key)) {
                self.claim(new, key);
            }
        }
    }

    /// The data of the ConfigMap.
    pub fn data(&self) -> BTreeMap<String, String> {
        record::data(&self.entries)
    }

    /// Whether any Ingress names this host.
    pub fn is_named(&self, host: &str) -> bool {
        self.users.contains_key(&key_of(host))
    }

    pub(super) fn users(&self, key: &str, namespace: &str) -> Option<&Users> {
        self.users.get(key)?.get(namespace)
    }

    /// The Ingresses of a namespace that name a key. Solvers come and go without anybody's intent, so they do not count.
    pub(super) fn sites(&self, key: &str, namespace: &str) -> impl Iterator<Item = &Arc<Claims>> + use<'_> {
        self.users(key, namespace).into_iter().flat_map(BTreeMap::values).filter(|claims| !claims.is_solver)
    }

    pub(super) fn has_site(&self, key: &str, namespace: &str) -> bool {
        self.sites(key, namespace).next().is_some()
    }

    pub(super) fn naming(&self, key: &str) -> impl Iterator<Item = &Arc<Claims>> + use<'_> {
        self.users.get(key).into_iter().flat_map(BTreeMap::values).flat_map(BTreeMap::values)
    }

    fn serves(&self, key: &str, namespace: &str) -> bool {
        self.sites(key, namespace).any(|claims| claims.is_ours && !claims.is_denied(key))
    }

    fn index(&mut self, claims: &Arc<Claims>) {
        for key in claims.keys() {
            let users = self.users.entry(key.clone()).or_default().entry(claims.namespace.clone()).or_default();
            users.insert(claims.uid.clone(), claims.clone());
        }
    }

    fn unindex(&mut self, claims: &Claims) {
        for key in claims.keys() {
            let Some(namespaces) = self.users.get_mut(key) else { continue };
            let Some(users) = namespaces.get_mut(&claims.namespace) else { continue };
            users.remove(&claims.uid);

            if users.is_empty() {
                namespaces.remove(&claims.namespace);
            }
            if namespaces.is_empty() {
                self.users.remove(key);
            }
        }
    }

    /// Those that are served in their own right go first. A claim is as old as the write that made it.
    fn claim_all(&mut self, all: &[Arc<Claims>]) {
        let claims = all.iter().flat_map(|claims| claims.keys().map(move |key| (claims, key)));
        let mut claims: Vec<_> = claims.filter(|(_, key)| !self.entries.contains_key(*key)).collect();
        claims.sort_by_cached_key(|(of, key)| {
            let is_guest = of.withheld.certificates.contains(&host_of(key));
            (of.is_denied(key), !of.is_ours, is_guest, of.grant(key).is_some(), of.revision)
        });

        for (claims, key) in claims {
            self.claim(claims, key);
        }
    }

    /// Gives a key without an entry to an Ingress, if that may have it.
    fn claim(&mut self, claims: &Claims, key: &str) {
        if claims.is_solver || self.entries.contains_key(key) {
            return;
        }

        let access = self.access(claims, key, &|_| false);
        if access != Access::Denied {
            let mut entry = Entry::claim(&claims.namespace);
            entry.needs_grant = access != Access::Free;
            self.insert(key.to_owned(), entry);
        }
    }

    /// A claim ends with its namespace. A guest is then the first that names the host.
    fn without_deleted(&self, key: &str, entry: Entry, exists: &dyn Fn(&str) -> bool) -> Option<Entry> {
        let remains = |name: &String| exists(name) || self.has_site(key, name);
        if !entry.is_claim || entry.namespaces.iter().all(remains) {
            return Some(entry);
        }

        let next = entry.namespaces.iter().rfind(|name| remains(name)).cloned();
        next.or_else(|| self.oldest_guest(key, &entry)).map(|owner| Entry::claim(&owner))
    }

    fn insert(&mut self, key: String, mut entry: Entry) {
        let present = entry.namespaces.iter().find(|name| self.has_site(&key, name)).cloned();
        entry.holder = present.or_else(|| self.oldest_guest(&key, &entry));

        if is_host(&key) && entry.holder.is_none() {
            self.unused.insert(key.clone());
        } else {
            self.unused.remove(&key);
        }
        if let Some(wildcard) = wildcard_above(&key) {
            self.below.entry(wildcard).or_default().insert(key.clone());
        }
        self.entries.insert(key, entry);
    }

    /// The guest that stands in for an owner without an Ingress. One without `tls` would let the certificate expire, and
    /// one that has the certificate keeps it.
    fn oldest_guest(&self, key: &str, entry: &Entry) -> Option<String> {
        let host = host_of(key);
        let sites = self.naming(key).filter(|of| !of.is_solver);
        let guests = sites.filter(|of| entry.lists(&of.namespace) || self.kept(of, key, key, entry).is_some());
        let oldest = guests.min_by_key(|of| (!of.has_tls, of.withheld.certificates.contains(&host), of.created));
        oldest.map(|guest| guest.namespace.clone())
    }
}

//! Decides what one Ingress gets, given the owners.
use std::collections::BTreeSet;

use phalanx_api::ingress::hosts::{ANY_HOST, Arrival, Grant, Withheld, key_of};

use super::owners::Users;
use super::record::{DEFAULT_BACKEND, Entry, UNUSED_NAMES, host_of, list, login_key, names, wildcard_above};
use super::{Claims, Owners};

/// The annotations of an Ingress hold 256 KiB.
const RESERVED_MAX: usize = 500;

/// Whether the writer of an Ingress may act for a namespace.
pub type Rights<'a> = &'a dyn Fn(&str) -> bool;
/// Asks [`Rights`] about the whole cluster.
pub const ALL_NAMESPACES: &str = "";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Access {
    Free,
    Granted(Grant),
    Denied,
}

impl Owners {
    /// What an Ingress does not get, and its grants. `stored` is the Ingress before this write, if it exists, and
    /// `login_consent` the annotation of its login Service.
    ///
    /// `rights` do not apply to what `claims.withheld` denies, because somebody else has asked for that.
    pub fn withhold(
        &self,
        claims: &Claims,
        stored: Option<&Claims>,
        login_consent: &str,
        rights: Rights<'_>,
    ) -> Withheld {
        let mut withheld = Withheld::default();
        if !claims.is_ours {
            // Its class may become one of ours. Consents can be looked up then, but the rights of its writer cannot.
            withheld.granted.clone_from(&claims.withheld.granted);
            withheld.granted.retain(|_, grant| grant.consent.is_none());
            withheld.arrivals.clone_from(&claims.withheld.arrivals);
            return withheld;
        }

        let namespace = claims.namespace.as_str();
        for key in &claims.hosts {
            match self.access(claims, key, &|owner| !claims.is_denied(key) && rights(owner)) {
                Access::Free => {}
                Access::Granted(grant) => {
                    withheld.granted.insert(key.clone(), grant);
                }
                Access::Denied => {
                    withheld.hosts.insert(host_of(key));
                    continue;
                }
            }
            if key != ANY_HOST && self.entries.get(key).is_some_and(|entry| !entry.certifies(namespace)) {
                withheld.certificates.insert(host_of(key));
            }
            withheld.arrivals.extend(self.arrival(claims, stored, key).map(|arrival| (host_of(key), arrival)));
        }

        let is_listed = |key: &str| self.entries.get(key).is_some_and(|entry| entry.lists(namespace));
        for key in claims.certificates.iter().filter(|key| self.entries.contains_key(*key) && !is_listed(key)) {
            let wildcard = host_of(key);
            if self.entries.get(&key_of(&wildcard)).is_none_or(|entry| entry.owner() != namespace) {
                withheld.certificates.insert(wildcard);
            }
        }

        if !is_listed(DEFAULT_BACKEND) {
            let has_wildcard = claims.hosts.iter().any(|key| key.starts_with("_.") && !claims.is_denied(key));
            if claims.grant(UNUSED_NAMES).is_some() || has_wildcard && rights(ALL_NAMESPACES) {
                withheld.granted.insert(UNUSED_NAMES.to_owned(), Grant::default());
            } else {
                withheld.reserved = self.reserved_from(claims);
            }
            withheld.default_backend = claims.is_default;
        }

        if let Some(login) = &claims.login {
            let key = login_key(login);
            if claims.grant(&key).is_some() || !claims.withheld.login && rights(&login.0) {
                withheld.granted.insert(key, Grant { from: login.0.clone(), ..Grant::default() });
            } else {
                withheld.login = !is_listed(&key) && !names(&list(login_consent), namespace);
            }
        }
        withheld
    }

    pub(super) fn access(&self, claims: &Claims, key: &str, rights: Rights<'_>) -> Access {
        // Whoever may use a wildcard may claim the names below it.
        let found = self.entries.get_key_value(key).or_else(|| self.entries.get_key_value(&wildcard_above(key)?));
        let Some((entry_key, entry)) = found else { return self.unclaimed(claims, key, rights) };

        let namespace = claims.namespace.as_str();
        let owner = entry.owner();
        let is_listed = entry.lists(namespace);
        let is_guest =
            || self.sites(entry_key, namespace).any(|site| self.kept(site, entry_key, entry_key, entry).is_some());
        if is_listed && !entry.needs_grant || claims.is_solver && is_guest() {
            return Access::Free;
        }

        // Until a name is recorded, the controller checks its grants against the wildcard.
        let above = wildcard_above(key).filter(|_| !self.recorded.contains_key(key));
        let from = above.and_then(|wildcard| self.entries.get(&wildcard)).map_or(owner, Entry::owner).to_owned();
        let by_writer = (is_listed || rights(owner)).then(|| Grant { from: from.clone(), ..Grant::default() });
        let mut of_owner = self.users(entry_key, owner).into_iter().flat_map(Users::values);
        let consent = of_owner.find(|site| site.shares_with(namespace)).map(|site| site.uid.clone());
        let by_consent = consent.map(|uid| Grant { from: from.clone(), consent: Some(uid), ..Grant::default() });

        // An owner without an Ingress cannot consent, so its guests manage their routes until it has one.
        let is_vacant = key == entry_key && !claims.is_denied(key) && !self.has_site(key, owner);
        let provisional = (is_vacant && is_guest()).then(|| Grant {
            from,
            consent: None,
            until: entry.namespaces.iter().cloned().collect(),
        });

        // The most lasting one wins. A current consent replaces an earlier one, so that it can be withdrawn.
        let grants =
            [by_consent, self.kept(claims, key, entry_key, entry), by_writer, provisional].into_iter().flatten();
        grants.min_by_key(|grant| (grant.until.len(), grant.consent.is_some())).map_or(Access::Denied, Access::Granted)
    }

    /// The grant that an Ingress has, unless it was withdrawn. It passes from each owner to the next.
    pub(super) fn kept(&self, claims: &Claims, key: &str, entry_key: &str, entry: &Entry) -> Option<Grant> {
        let grant = claims.grant(key)?;
        let is_reassigned = !entry.is_claim && !entry.lists(&grant.from);
        let is_withdrawn = grant.consent.as_ref().is_some_and(|uid| {
            let owners = entry.namespaces.iter().filter_map(|name| self.users(entry_key, name));
            match owners.clone().find_map(|users| users.get(uid)) {
                Some(site) => !site.shares_with(&claims.namespace),
                // Deleting the Ingress that consented withdraws nothing. Sharing with nobody does.
                None => owners.flat_map(Users::values).any(|site| site.shared_with.as_ref().is_some_and(Vec::is_empty)),
            }
        });
        let until: BTreeSet<String> = grant.until.iter().filter(|name| entry.lists(name)).cloned().collect();
        let has_ended = is_reassigned || is_withdrawn || until.iter().any(|name| self.has_site(entry_key, name));

        (!has_ended).then(|| Grant { from: entry.owner().to_owned(), consent: grant.consent.clone(), until })
    }

    /// Exempts an Ingress from the order of arrival when it joins the host of another namespace.
    fn arrival(&self, claims: &Claims, stored: Option<&Claims>, key: &str) -> Option<Arrival> {
        if let Some(stored) = stored.filter(|stored| stored.serves(key)) {
            return stored.withheld.arrivals.get(&host_of(key)).copied();
        }

        let is_owner = self.entries.get(key).is_some_and(|entry| entry.owner() == claims.namespace);
        let is_shared = self.naming(key).any(|other| other.namespace != claims.namespace && other.serves(key));
        is_shared.then_some(if is_owner { Arrival::OWNER } else { Arrival::GUEST })
    }

    /// A key without an entry is free, except for a wildcard above the names of other namespaces.
    fn unclaimed(&self, claims: &Claims, key: &str, rights: Rights<'_>) -> Access {
        if let Some(grant) = claims.grant(key) {
            return Access::Granted(grant.clone());
        }

        let below = self.below.get(key).into_iter().flatten().filter_map(|name| self.entries.get(name));
        let mut others = below.filter(|entry| !entry.lists(&claims.namespace)).map(Entry::owner).peekable();
        if others.peek().is_none() {
            Access::Free
        } else if others.all(rights) {
            Access::Granted(Grant { from: claims.namespace.clone(), ..Grant::default() })
        } else {
            Access::Denied
        }
    }

    /// The unused hosts of other namespaces whose requests would fall to this Ingress.
    fn reserved_from(&self, claims: &Claims) -> BTreeSet<String> {
        let is_exposed = |key: &&String| {
            let Some(entry) = self.entries.get(*key) else { return false };
            let wildcard = wildcard_above(key)
                .filter(|wildcard| self.entries.get(wildcard).is_some_and(|entry| entry.holder.is_some()));
            let wider = wildcard.as_deref().unwrap_or(ANY_HOST);
            let is_caught = claims.hosts.contains(wider) || wider == ANY_HOST && claims.has_default;
            // Its owner may have moved the site to a wider rule of its own.
            let has_moved = self.entries.get(wider).is_some_and(|wider| wider.owner() == entry.owner());
            is_caught && !has_moved && !entry.lists(&claims.namespace)
        };

        let unused: Vec<&String> = if claims.has_default || claims.hosts.contains(ANY_HOST) {
            self.unused.iter().collect()
        } else {
            let below = claims.hosts.iter().filter_map(|key| self.below.get(key));
            below.flat_map(|names| names.intersection(&self.unused)).collect()
        };
        unused.into_iter().filter(is_exposed).map(|key| host_of(key)).take(RESERVED_MAX).collect()
    }
}

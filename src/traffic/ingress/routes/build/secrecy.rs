//! Records which hosts are listed in `tls`, which have passwords, and which certificate may replace their own. Pure.
use std::collections::HashMap;

use k8s_openapi::api::networking::v1::IngressTLS;
use phalanx_api::ingress::secrets::SecretRef;

use super::Source;
use crate::routes::{Matching, Routes};

impl Routes {
    /// Runs after the rules, default backends and certificates have been added.
    pub(super) fn add_secrecy(&mut self, sources: &[Source<'_>]) {
        self.add_tls_names(sources);
        self.add_spare_certificates(sources);
        self.add_passwords(sources);
    }

    fn add_tls_names(&mut self, sources: &[Source<'_>]) {
        for source in sources {
            let entries = source.ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
            for name in entries.flat_map(|tls| source.hosts_of(tls)) {
                self.tls_names.entry(name).insert(source.namespace.to_owned());
            }

            for name in &source.withheld.certificates {
                if let Some(host) = self.hosts.get_mut(name) {
                    host.guests.insert(source.namespace.to_owned());
                }
            }
        }
    }

    /// Certificates often cover more names than their `tls` entry lists.
    fn add_spare_certificates(&mut self, sources: &[Source<'_>]) {
        let named = sources.iter().flat_map(|source| source.certificates()).map(|(_, secret)| secret);
        let mut oldest: HashMap<String, SecretRef> = HashMap::new();
        for secret in self.certificates.every.iter().cloned().chain(named) {
            oldest.entry(secret.0.clone()).or_insert(secret);
        }

        for source in sources {
            let Some(secret) = oldest.get(source.namespace) else { continue };
            for (name, _) in source.rules().filter(|(name, _)| !source.is_guest(name)) {
                if let Some(host) = self.hosts.get_mut(name) {
                    host.spare_certificate.get_or_insert_with(|| secret.clone());
                }
            }
        }
    }

    fn add_passwords(&mut self, sources: &[Source<'_>]) {
        // The protections of a canary are not applied.
        let asks = |source: &&Source<'_>| source.options.protections.basic.is_some() && source.options.canary.is_none();
        for source in sources.iter().filter(asks) {
            for (name, _) in source.rules() {
                if let Some(host) = self.hosts.get_mut(name) {
                    host.passwords.add(source.namespace);
                }
            }
        }

        for host in self.hosts.all() {
            // Every host has the cluster's default backend, but no request reaches it past a rule for `/`.
            if host.paths.iter().any(|path| matches!(path.matching, Matching::Prefix) && path.text.is_empty()) {
                continue;
            }
            for route in host.defaults.iter().filter(|route| route.options.protections.basic.is_some()) {
                host.passwords.add(&route.backend.service.namespace);
            }
        }
    }
}

impl<'a> Source<'a> {
    /// The served hosts of a `tls` entry. One that lists none applies to those of the rules, or of the default backend.
    pub(super) fn hosts_of(&self, tls: &'a IngressTLS) -> Vec<&'a str> {
        let mut hosts: Vec<&'a str> = tls.hosts.iter().flatten().map(String::as_str).collect();
        if hosts.is_empty() {
            hosts.extend(self.rules().map(|(host, _)| host));
            hosts.extend((!self.has_rules()).then_some(""));
        }

        hosts.retain(|host| self.may_serve(host));
        hosts
    }
}

//! Assigns a loopback address to each Service port, and persists the assignments.
//!
//! 127.255.0.0/16 is reserved for this; pods of the process runtime use 127.1 to 127.254. Nodes on one machine need no
//! coordination: if binding an address and port fails, the next is tried. Used only by the proxy.
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use phalanx_sys::files::{Survives, replace};

/// The number of addresses to try with a Service's own port numbers, before using other ports.
const TRIES: u16 = 8;

#[derive(Clone, Debug)]
pub struct Places {
    file: PathBuf,
    given: BTreeMap<String, SocketAddr>,
    changed: bool,
}

impl Places {
    /// Loads the assignments of an earlier process, which running pods still use.
    pub fn load(file: PathBuf) -> Self {
        let given = std::fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        Self { file, given, changed: false }
    }

    pub fn get(&self, port: &str) -> Option<SocketAddr> {
        self.given.get(port).copied()
    }

    pub fn set(&mut self, port: &str, at: SocketAddr) {
        self.changed |= self.given.insert(port.to_owned(), at) != Some(at);
    }

    pub fn forget(&mut self, port: &str) {
        self.changed |= self.given.remove(port).is_some();
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        let before = self.given.len();
        self.given.retain(|port, _| keep(port));
        self.changed |= self.given.len() != before;
    }

    /// The addresses to try for a port, best first: its previous one, that of its Service's other ports, then ones
    /// derived from its name. Port 0 is the fallback, because ports below 1024 need privileges.
    pub fn candidates(&self, name: &str, port: u16) -> Vec<SocketAddr> {
        let service = service(name);
        let mut found: Vec<SocketAddr> = self.get(name).into_iter().collect();
        let sibling = self.given.iter().find(|(other, _)| self::service(other) == service).map(|(_, at)| at.ip());
        if let Some(ip) = sibling {
            found.extend([port, 0].map(|port| SocketAddr::new(ip, port)));
        }
        let mut hasher = DefaultHasher::new();
        (service, &self.file).hash(&mut hasher);
        let start = hasher.finish();
        let nth = |n: u16| {
            let host = 1 + (start.wrapping_add(u64::from(n)) % 0xfffe) as u16;
            let [high, low] = host.to_be_bytes();
            Ipv4Addr::new(127, 255, high, low)
        };
        found.extend((0..TRIES).map(|n| SocketAddr::from((nth(n), port))));
        found.push((nth(0), 0).into());
        // For systems that can bind no other address in 127/8.
        found.push((Ipv4Addr::LOCALHOST, 0).into());
        found
    }

    /// Returns a copy to save, if anything has changed since the last call.
    pub fn take_unsaved(&mut self) -> Option<Self> {
        std::mem::take(&mut self.changed).then(|| self.clone())
    }

    /// A failure only means different addresses after the next start. Blocks.
    pub fn save(&self) {
        let text = serde_json::to_vec(&self.given).map_err(std::io::Error::from);
        let written =
            text.and_then(|text| replace(&self.file, &text, 0o644, Survives::Process).map_err(|error| error.source));
        if let Err(error) = written {
            tracing::warn!(file = %self.file.display(), %error, "cannot save the loopback addresses of services");
        }
    }
}

pub(super) fn service(port: &str) -> &str {
    port.split(':').next().unwrap_or(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_keeps_its_address_and_its_ports_share_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("places.json");
        let mut places = Places::load(file.clone());
        let first = places.candidates("shop/web:http", 8080);
        assert!(first[0].ip().to_string().starts_with("127.255.") && first[0].port() == 8080, "{first:?}");
        places.set("shop/web:http", "127.255.9.9:8080".parse().unwrap());
        places.save();
        let mut places = Places::load(file);
        assert_eq!(places.get("shop/web:http"), Some("127.255.9.9:8080".parse().unwrap()));
        assert_eq!(places.candidates("shop/web:tls", 8443)[0].to_string(), "127.255.9.9:8443");
        assert_ne!(places.candidates("shop/web2", 8443)[0].ip().to_string(), "127.255.9.9");
        places.retain(|_| false);
        assert_eq!(places.get("shop/web:http"), None);
    }
}

//! A seeded model of ownership. Tenants and administrators write, share, assign and delete at random, while the
//! controller lags and servers restart.
//!
//! The oracle knows no owner or grant. It sees only what each user did, and which Ingresses are served.
use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{ADMIN, Cluster, Fault, TENANT, Writer};

const SEEDS: u64 = 120;
const STEPS: usize = 60;
const HOSTS: [&str; 4] = ["a.test", "*.test", "b.test", ""];
const WRITERS: [Writer; 5] = [TENANT, TENANT, TENANT, ADMIN, &["shop"]];

type Name = &'static str;

#[derive(Clone, Debug)]
enum Step {
    Write { id: String, site: Site, path: Name },
    Delete(String),
    Share(String, Option<Name>),
    Assign(Name, Name),
    Wait,
    Restart,
}

#[derive(Clone, Copy, Debug)]
struct Site {
    namespace: Name,
    host: Name,
    writer: Writer,
}

#[derive(Default)]
struct Oracle {
    sites: BTreeMap<String, Site>,
    shares: BTreeMap<String, Name>,
    assigned: BTreeMap<Name, Name>,
    served: BTreeSet<String>,
    /// Each host with each namespace that has served it.
    ever_served: BTreeSet<(Name, Name)>,
    /// The served hosts that the controller has had time to see.
    recorded: BTreeSet<Name>,
    /// The namespace that has served a host from its first day on, without a break.
    founders: BTreeMap<Name, Option<Name>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    ForeignHost,
    StoppedByDeletion,
    StoppedWithoutCause,
    AdministratorDenied,
    FreeHostDenied,
    AssignmentChanged,
    NoCertificate,
}

impl Oracle {
    fn apply(&mut self, step: &Step) {
        match step.clone() {
            Step::Write { id, site, .. } => {
                self.served.remove(&id);
                self.sites.insert(id, site);
            }
            Step::Delete(id) => {
                self.served.remove(&id);
                self.sites.remove(&id);
                self.shares.remove(&id);
            }
            Step::Share(id, with) => drop(self.shares.insert(id, with.unwrap_or_default())),
            Step::Assign(host, namespaces) => {
                self.assigned.insert(host, namespaces);
                self.founders.insert(host, None);
                // It overrides what earlier writers wanted.
                self.sites.values_mut().filter(|site| site.host == host).for_each(|site| site.writer = TENANT);
            }
            Step::Wait | Step::Restart => {}
        }
    }

    fn judge(&mut self, step: &Step, cluster: &Cluster, is_settled: bool) -> Vec<Violation> {
        let served: BTreeSet<_> =
            self.sites.keys().filter(|id| cluster.withheld(id).hosts.is_empty()).cloned().collect();
        let mut found = Vec::new();
        for id in self.served.difference(&served).filter(|id| !self.may_stop(step, self.sites[*id])) {
            let is_deletion = matches!(step, Step::Delete(deleted) if deleted != id);
            found.push(if is_deletion { Violation::StoppedByDeletion } else { Violation::StoppedWithoutCause });
        }

        // Several may start in one step, and one of them may be what entitles the next.
        let mut started: Vec<_> = served.difference(&self.served).map(|id| self.sites[id]).collect();
        for id in self.served.clone() {
            self.note_served(self.sites[&id]);
        }
        self.note_breaks(&served);
        while !started.is_empty() {
            let mut entitled: Vec<_> = started.extract_if(.., |site| self.is_entitled(*site)).collect();
            if entitled.is_empty() {
                found.push(Violation::ForeignHost);
                entitled.append(&mut started);
            }
            for site in &entitled {
                self.note_served(*site);
            }
        }

        if let Step::Write { id, site, .. } = step
            && !served.contains(id)
        {
            found.extend((site.writer == ADMIN).then_some(Violation::AdministratorDenied));
            let mut holders = HOSTS.iter().filter(|host| overlap(host, site.host)).flat_map(|host| self.holders(host));
            found.extend(
                (is_settled && holders.all(|name| name == site.namespace)).then_some(Violation::FreeHostDenied),
            );
        }
        if self.assigned.iter().any(|(host, value)| cluster.record.get(&key(host)).is_none_or(|now| now != value)) {
            found.push(Violation::AssignmentChanged);
        }

        for site in served.iter().map(|id| self.sites[id]).filter(|_| is_settled) {
            self.recorded.insert(site.host);
            let mut peers = served.iter().filter(|id| self.sites[*id].host == site.host);
            found.extend(
                peers.all(|id| !cluster.withheld(id).certificates.is_empty()).then_some(Violation::NoCertificate),
            );
        }
        self.served = served;
        found
    }

    fn note_served(&mut self, site: Site) {
        self.ever_served.insert((site.host, site.namespace));
        self.founders.entry(site.host).or_insert(Some(site.namespace));
    }

    fn note_breaks(&mut self, served: &BTreeSet<String>) {
        let sites: BTreeSet<_> = served.iter().map(|id| (self.sites[id].host, self.sites[id].namespace)).collect();
        for (host, founder) in &mut self.founders {
            founder.take_if(|name| !sites.contains(&(*host, *name)));
        }
    }

    /// The namespaces that may have a say about a host.
    fn holders(&self, host: &str) -> Vec<Name> {
        if let Some(namespaces) = self.assigned.get(host) {
            return namespaces.split(',').collect();
        }
        if let Some(Some(founder)) = self.founders.get(host) {
            return vec![*founder];
        }
        self.ever_served.iter().filter(|(of, _)| *of == host).map(|(_, namespace)| *namespace).collect()
    }

    /// Whether a host is certain to belong to somebody.
    fn is_taken(&self, host: &str) -> bool {
        let is_served = self.served.iter().any(|id| self.sites[id].host == host);
        is_served || self.assigned.contains_key(host) || self.recorded.contains(host)
    }

    fn is_entitled(&self, site: Site) -> bool {
        let is_shared = |host: Name, holder: Name| {
            let mut sharing = self.shares.iter().filter(|(_, with)| [site.namespace, "*"].contains(with));
            sharing.any(|(id, _)| self.sites[id].host == host && self.sites[id].namespace == holder)
        };
        let is_allowed = |host: Name| {
            let agrees = |holder| holder == site.namespace || site.writer.contains(&holder) || is_shared(host, holder);
            self.holders(host).into_iter().any(agrees)
        };
        let holders = self.holders(site.host);
        let is_vacant = !self.sites.values().any(|other| other.host == site.host && holders.contains(&other.namespace));
        is_allowed(site.host)
            || is_vacant && self.ever_served.contains(&(site.host, site.namespace))
            || HOSTS.into_iter().filter(|host| overlap(host, site.host) && self.is_taken(host)).all(is_allowed)
    }

    /// Only a withdrawal, a reassignment or the owner's return may stop another Ingress.
    fn may_stop(&self, step: &Step, site: Site) -> bool {
        let has_a_say = |other: &Site| {
            other.host == site.host
                && other.namespace != site.namespace
                && self.holders(site.host).contains(&other.namespace)
        };
        match step {
            Step::Assign(host, namespaces) => overlap(host, site.host) && !namespaces.contains(site.namespace),
            Step::Share(id, _) => site.writer != ADMIN && has_a_say(&self.sites[id]),
            Step::Write { site: other, .. } => site.writer != ADMIN && has_a_say(other),
            Step::Delete(_) | Step::Wait | Step::Restart => false,
        }
    }
}

fn overlap(one: &str, other: &str) -> bool {
    one == other || [one, other].contains(&"*.test") && ![one, other].contains(&"")
}

fn key(host: &str) -> String {
    if host.is_empty() { "_".to_owned() } else { host.replace('*', "_") }
}

fn choose(random: &mut StdRng, hosts: &[Name], oracle: &Oracle) -> Step {
    let mut any = |names: &[Name]| *names.choose(random).unwrap();
    let namespace = any(ADMIN);
    let id = format!("{namespace}/{}", any(&["1", "2"]));
    let host = any(hosts);
    let path = any(&["/", "/part"]);
    let guest = any(&["shop", "blog", "dev", "*"]);
    let namespaces = any(&["shop", "blog", "shop,blog", "dev,shop"]);

    let exists = oracle.sites.contains_key(&id);
    match random.random_range(0..60) {
        0 => Step::Assign(host, namespaces),
        1..6 => Step::Wait,
        6..9 => Step::Restart,
        9..38 if exists => Step::Delete(id),
        38..50 if exists => Step::Share(id, random.random_bool(0.7).then_some(guest)),
        _ => Step::Write { id, site: Site { namespace, host, writer: WRITERS.choose(random).unwrap() }, path },
    }
}

/// Returns each kind of violation with the steps that led to it.
fn run(seed: u64, fault: Option<Fault>) -> BTreeMap<Violation, Vec<String>> {
    let mut random = StdRng::seed_from_u64(seed);
    let hosts = &HOSTS[..random.random_range(1..=HOSTS.len())];
    let mut cluster = Cluster { fault, ..Cluster::new() };
    let mut oracle = Oracle::default();
    let mut steps = Vec::new();
    let mut found = BTreeMap::new();

    for _ in 0..STEPS {
        let step = choose(&mut random, hosts, &oracle);
        // The controller does not lag past a step that may stop a site, so that each stop has one cause.
        let is_slow = matches!(step, Step::Wait | Step::Assign(..) | Step::Share(..));
        let may_stop = oracle.served.iter().any(|id| oracle.may_stop(&step, oracle.sites[id]));
        let is_settled = is_slow || may_stop || random.random_bool(0.5);

        for step in is_slow.then_some(Step::Wait).into_iter().chain([step]) {
            match &step {
                Step::Write { id, site, path } => cluster.write(site.writer, id, &[&format!("{}{path}", site.host)]),
                Step::Delete(id) => cluster.delete(id),
                Step::Share(id, with) => cluster.share(id, *with),
                Step::Assign(host, namespaces) => cluster.assign(&key(host), namespaces),
                Step::Wait => {}
                Step::Restart => cluster.restart(),
            }
            if is_settled {
                cluster.reconcile();
            }

            oracle.apply(&step);
            let violations = oracle.judge(&step, &cluster, is_settled);
            steps.push((step, is_settled));
            let describe =
                |(step, is_settled): &(Step, bool)| format!("{step:?}, settled: {is_settled}").replace('"', "");
            for violation in violations {
                found.entry(violation).or_insert_with(|| steps.iter().map(describe).collect());
            }
        }
    }
    found
}

#[test]
fn no_tenant_gets_a_foreign_host_and_no_deletion_stops_a_site() {
    let mut shortest = BTreeMap::<Violation, (u64, Vec<String>)>::new();
    for seed in 0..SEEDS {
        for (violation, steps) in run(seed, None) {
            if shortest.get(&violation).is_none_or(|(_, known)| steps.len() < known.len()) {
                shortest.insert(violation, (seed, steps));
            }
        }
    }
    assert!(shortest.is_empty(), "each violation with its seed and steps: {shortest:#?}");
}

#[test]
fn the_model_finds_each_planted_fault() {
    for (fault, violation) in [
        (Fault::EveryWriterNeedsConsent, Violation::AdministratorDenied),
        (Fault::ConsentEndsWithItsIngress, Violation::StoppedByDeletion),
        (Fault::AssignmentsAreClaims, Violation::AssignmentChanged),
        (Fault::NoWriterNeedsConsent, Violation::ForeignHost),
    ] {
        assert!((0..SEEDS).any(|seed| run(seed, Some(fault)).contains_key(&violation)), "no seed finds {fault:?}");
    }
}

//! Records the order in which Ingresses join a host, where their creation times do not show it.
//!
//! A password covers the newer Ingresses of other namespaces. But creation times have whole seconds, and an Ingress can
//! add a host long after its creation.
use phalanx_api::ingress::hosts::{Arrival, Withheld};

use super::record::{Entry, host_of};
use super::{Claims, Owners};

impl Owners {
    /// Adds the arrivals to the result of [`Owners::withhold`]. `stored` is the Ingress before this write, if it exists.
    pub fn add_arrivals(&self, claims: &Claims, stored: Option<&Claims>, withheld: &mut Withheld) {
        if !claims.is_ours {
            // Its class may only be gone for a moment.
            withheld.arrivals.clone_from(&claims.withheld.arrivals);
            return;
        }

        for key in &claims.hosts {
            let host = host_of(key);
            let is_assigned = |entry: &Entry| matches!(entry, Entry::Assigned(_)) && entry.lists(&claims.namespace);
            let arrival = match stored {
                _ if withheld.hosts.contains(&host) => None,
                Some(stored) if stored.serves(key) => stored.withheld.arrivals.get(&host).copied(),
                // Helm creates in parallel, so assigning a host is how a chart gets the same result each time.
                None if self.entries.get(key).is_some_and(is_assigned) => None,
                _ => self.arrive_last(claims, key, &host),
            };
            withheld.arrivals.extend(arrival.map(|arrival| (host, arrival)));
        }
    }

    /// An arrival after the Ingresses of other namespaces, or `None` if the creation time is already later.
    fn arrive_last(&self, claims: &Claims, key: &str, host: &str) -> Option<Arrival> {
        let others = self.naming_outside(key, &claims.namespace).filter(|other| other.serves(key));
        let last = others.map(|other| other.withheld.arrival(host, other.created)).max()?;

        (last >= Arrival::of_creation(claims.created)).then(|| last.next())
    }
}

//! Allocates the IP addresses and node ports of Services. They are chosen before the write is proposed, and recorded in
//! the transaction that writes the Service.
//!
//! ```text
//! /phalanx/services/clusterips/<address>    namespace/name
//! /phalanx/services/nodeports/<port>        namespace/name
//! /phalanx/services/balancers/<address>     namespace/name
//! ```
//! A record exists exactly as long as its Service holds the address or port (a `Holding`). A transaction that adds a
//! holding requires its record to be absent and writes it. A transaction that removes a holding, or the Service,
//! deletes the record. So two servers cannot allocate the same address, and a crash can neither leak an address nor
//! leave a Service without one. There is no separate allocation bitmap, and so no repair loop. A cluster IP's IPAddress
//! object is created and deleted together with its record (see `ranges`).

use std::collections::{BTreeSet, HashSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rand::RngExt;
use serde_json::json;

use super::{Registry, codec, ranges};
use phalanx_api::service::{self, Family, Holding, NODE_PORTS};
use phalanx_api::{Cause, Kind, Object, Status, meta};
use phalanx_store::{Compare, Consistency, KeyValue, Op, RangeRequest, Txn};

/// The default Service range, the same as kubeadm's.
pub(super) const SERVICES: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 96, 0, 0), 12);
const RECORDS: &str = "/phalanx/services/";
pub(super) const CLUSTER_IPS: &str = "/phalanx/services/clusterips/";
/// The maximum number of host bits used from an IPv6 range, as in Kubernetes.
const SERVICES_V6_BITS_MAX: u8 = 20;
/// The number of random attempts before all records are read to find a free value.
const TRIES: usize = 8;

/// A range of addresses or ports to allocate from.
#[derive(Clone, Copy)]
struct Pool {
    first: u128,
    count: u32,
    /// The size of the lower band, which is allocated last to leave room for static assignments (KEP-3070).
    band: u32,
    make: fn(u128) -> Holding,
}

impl Pool {
    fn of(range: IpNet) -> Pool {
        match range {
            IpNet::V4(range) => Pool::addresses(range),
            IpNet::V6(range) => Pool::addresses_v6(range),
        }
    }

    fn addresses(range: Ipv4Net) -> Pool {
        let size = 1_u32 << (32 - u32::from(range.prefix_len())).min(31);
        Pool {
            // Exclude the network address and the last address.
            first: u128::from(u32::from(range.network())) + 1,
            count: size.saturating_sub(2),
            band: (size / 16).clamp(16, 256),
            // The range is IPv4, so the conversion cannot fail.
            make: |number| Holding::ClusterIp(Ipv4Addr::from(u32::try_from(number).unwrap_or_default()).into()),
        }
    }

    fn addresses_v6(range: Ipv6Net) -> Pool {
        let size = 1_u32 << (128 - range.prefix_len()).min(SERVICES_V6_BITS_MAX);
        Pool {
            // Saturates for the highest IPv6 address, whose range has no usable addresses.
            first: u128::from(range.network()).saturating_add(1),
            count: size - 1,
            band: (size / 16).clamp(16, 256),
            make: |number| Holding::ClusterIp(Ipv6Addr::from(number).into()),
        }
    }

    fn node_ports() -> Pool {
        let count = u32::from(NODE_PORTS.end() - NODE_PORTS.start()) + 1;
        Pool {
            first: u128::from(*NODE_PORTS.start()),
            count,
            band: (count / 32).clamp(16, 128),
            // The range contains only ports, so the conversion cannot fail.
            make: |number| Holding::NodePort(u16::try_from(number).unwrap_or_default()),
        }
    }

    /// Picks a free value: at random above the band, else the first free one from a random offset.
    fn choose(&self, rng: &mut impl RngExt, is_free: impl Fn(Holding) -> bool) -> Option<Holding> {
        let band = self.band.min(self.count);
        let upper = self.count - band;
        let start = if upper == 0 { 0 } else { rng.random_range(0..upper) };
        let above = (0..upper).map(|step| band + (start + step) % upper);
        above.chain(0..band).map(|at| (self.make)(self.first + u128::from(at))).find(|holding| is_free(*holding))
    }
}

pub(super) fn record(holding: Holding) -> String {
    match holding {
        Holding::ClusterIp(address) => format!("{CLUSTER_IPS}{address}"),
        Holding::NodePort(port) => format!("{RECORDS}nodeports/{port}"),
        Holding::LoadBalancer(address) => format!("{RECORDS}balancers/{address}"),
    }
}

/// The store keys that exist exactly as long as the holding is allocated.
fn traces(holding: Holding) -> Vec<String> {
    let own = record(holding);
    match holding {
        Holding::ClusterIp(address) => vec![own, ranges::address_key(address)],
        _ => vec![own],
    }
}

/// Whether objects of this kind have holdings.
pub(super) fn holds(kind: &Kind) -> bool {
    kind.is("", "Service")
}

/// Adds the record updates for a change from `old` to `new` to a transaction. `old` is `None` for a create, and `new`
/// for a delete.
pub(super) fn keep_records(kind: &Kind, txn: &mut Txn, old: Option<&Object>, new: Option<&Object>) {
    if !holds(kind) {
        return;
    }
    let before = old.map(service::holdings).unwrap_or_default();
    let after = new.map(service::holdings).unwrap_or_default();
    let holder = new.map(|object| format!("{}/{}", meta::namespace(object), meta::name(object))).unwrap_or_default();
    for holding in after.difference(&before) {
        let key = record(*holding);
        txn.compares.push(Compare::Absent { key: key.clone() });
        txn.success.push(Op::Put { key, value: Bytes::from(holder.clone()) });
        if let Holding::ClusterIp(address) = *holding {
            let (key, value) = (ranges::address_key(address), ranges::address_of(address, &holder));
            txn.compares.push(Compare::Absent { key: key.clone() });
            txn.success.push(Op::Put { key, value });
        }
    }
    for holding in before.difference(&after) {
        txn.success.extend(traces(*holding).into_iter().map(|key| Op::Delete { key }));
    }
}

impl Registry {
    /// Allocates the addresses and ports that a Service needs, and validates those that it specifies. `old` is the
    /// state being replaced.
    ///
    /// # Errors
    /// 422 for an address or port that is taken or out of range, and 500 if none is free.
    pub(super) async fn allocate(&self, kind: &Kind, old: Option<&Object>, object: &mut Object) -> Result<(), Status> {
        if !holds(kind) {
            return Ok(());
        }
        let families = [Family::IPv4].into_iter().chain(self.services_v6.map(|_| Family::IPv6));
        let fitted = service::fit_families(object, &families.collect::<Vec<_>>());
        fitted.map_err(|causes| Status::invalid(kind, meta::name(object), causes))?;
        let held = old.map(service::holdings).unwrap_or_default();
        for holding in service::holdings(object).difference(&held) {
            if let Some(cause) = self.refused(object, *holding).await? {
                return Err(Status::invalid(kind, meta::name(object), vec![cause]));
            }
        }
        let mut taken = service::holdings(object);
        let wants = service::wants(object);
        for family in wants.cluster_ips {
            let mut chosen = self.choose_address(family, false, &mut taken).await;
            if chosen.is_err() {
                // Retry with a linearizable read, in case a range was just added.
                chosen = self.choose_address(family, true, &mut taken).await;
            }
            if let Holding::ClusterIp(address) = chosen? {
                service::add_cluster_ip(object, address);
            }
        }
        for at in wants.node_ports {
            // Ports with the same number share a node port, so this one may already be set.
            if service::wants(object).node_ports.contains(&at)
                && let Holding::NodePort(port) = self.choose(&[Pool::node_ports()], &mut taken).await?
            {
                service::set_node_port(object, at, port);
            }
        }
        if wants.health_check_port
            && let Holding::NodePort(port) = self.choose(&[Pool::node_ports()], &mut taken).await?
        {
            service::set_health_check_port(object, port);
        }
        Ok(())
    }

    /// The reason why a Service cannot have a holding that it specifies, if any.
    async fn refused(&self, object: &Object, holding: Holding) -> Result<Option<Cause>, Status> {
        let (field, value, out_of_range, taken) = match holding {
            Holding::ClusterIp(address) => {
                let is_in = |range: &IpNet| {
                    range.contains(&address) && address != range.network() && address != range.broadcast()
                };
                let mut ranges = self.service_ranges(Family::of(address), false).await?;
                if !ranges.iter().any(is_in) {
                    ranges = self.service_ranges(Family::of(address), true).await?;
                }
                let fits = ranges.iter().any(is_in);
                let failed = format!("failed to allocate IP {address}: ");
                let ranges = ranges.iter().map(IpNet::to_string).collect::<Vec<_>>().join(", ");
                let outside = format!(
                    "{failed}the provided IP ({address}) is not in the valid range. The range of valid IPs is {ranges}"
                );
                let value = json!([address.to_string()]);
                let taken = format!("{failed}provided IP is already allocated");
                ("spec.clusterIPs".to_owned(), value, (!fits).then_some(outside), taken)
            }
            // Only the controller knows the valid load balancer addresses.
            Holding::LoadBalancer(address) => {
                let field = match meta::annotation(object, service::BALANCED) {
                    Some(_) => format!("metadata.annotations[{}]", service::BALANCED),
                    None => "status.loadBalancer.ingress[0].ip".to_owned(),
                };
                let taken = format!("another service has the address {address}");
                (field, json!(address.to_string()), None, taken)
            }
            Holding::NodePort(port) => {
                let ports = object["spec"]["ports"].as_array().into_iter().flatten();
                let field = match ports.clone().position(|own| own["nodePort"] == port) {
                    Some(at) => format!("spec.ports[{at}].nodePort"),
                    None => "spec.healthCheckNodePort".to_owned(),
                };
                let (first, last) = (NODE_PORTS.start(), NODE_PORTS.end());
                let outside =
                    format!("provided port is not in the valid range. The range of valid ports is {first}-{last}");
                let fits = NODE_PORTS.contains(&port);
                (field, json!(port), (!fits).then_some(outside), "provided port is already allocated".to_owned())
            }
        };
        let why = match out_of_range {
            Some(why) => why,
            // Confirm with a linearizable read before rejecting.
            None if self.is_held(holding, Consistency::Local).await?
                && self.is_held(holding, Consistency::Linearizable).await? =>
            {
                taken
            }
            None => return Ok(None),
        };
        let message = format!("Invalid value: {value}: {why}");
        Ok(Some(Cause { reason: "FieldValueInvalid".to_owned(), message, field }))
    }

    async fn is_held(&self, holding: Holding, consistency: Consistency) -> Result<bool, Status> {
        for key in traces(holding) {
            if self.store.get(&key, consistency).await.map_err(codec::store_status)?.0.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn choose_address(
        &self,
        family: Family,
        is_fresh: bool,
        taken: &mut BTreeSet<Holding>,
    ) -> Result<Holding, Status> {
        let ranges = self.service_ranges(family, is_fresh).await?;
        self.choose(&ranges.into_iter().map(Pool::of).collect::<Vec<_>>(), taken).await
    }

    /// Picks a free value from the first pool that is not full.
    async fn choose(&self, pools: &[Pool], taken: &mut BTreeSet<Holding>) -> Result<Holding, Status> {
        for pool in pools {
            for _ in 0..TRIES {
                let Some(holding) = pool.choose(&mut rand::rng(), |holding| !taken.contains(&holding)) else { break };
                if !self.is_held(holding, Consistency::Local).await? {
                    taken.insert(holding);
                    return Ok(holding);
                }
            }
        }
        let (records, addresses) = (self.keys(RECORDS).await?, self.keys(ranges::ADDRESSES).await?);
        let known: HashSet<&str> = records.iter().chain(&addresses).map(|kv| &*kv.key).collect();
        let free = |holding: Holding| {
            !taken.contains(&holding) && !traces(holding).iter().any(|key| known.contains(key.as_str()))
        };
        let Some(holding) = pools.iter().find_map(|pool| pool.choose(&mut rand::rng(), free)) else {
            return Err(Status::internal("failed to allocate an address or a port for the service: range is full"));
        };
        taken.insert(holding);
        Ok(holding)
    }

    /// Lists the keys with a prefix, without their values.
    pub(super) async fn keys(&self, prefix: &str) -> Result<Vec<KeyValue>, Status> {
        let request = RangeRequest { keys_only: true, ..RangeRequest::prefix(prefix) };
        self.store.range(request, Consistency::Linearizable).await.map(|found| found.kvs).map_err(codec::store_status)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn low_band_is_allocated_last_and_whole_range_is_usable() {
        let pool = Pool::addresses("10.0.0.0/26".parse().unwrap());
        let mut rng = rand::rngs::StdRng::seed_from_u64(7);
        let mut taken = BTreeSet::new();
        while let Some(holding) = pool.choose(&mut rng, |holding| !taken.contains(&holding)) {
            let Holding::ClusterIp(IpAddr::V4(address)) = holding else { panic!("{holding:?}") };
            let last = address.octets()[3];
            assert!((1..=62).contains(&last), "{address}");
            assert_eq!(last > 16, taken.len() < 46, "{address} came as number {}", taken.len());
            taken.insert(holding);
        }
        assert_eq!(taken.len(), 62);
    }
}

//! Service IP ranges (ServiceCIDRs) and allocated addresses (IPAddresses).
//!
//! The ServiceCIDR `kubernetes` shows the range that the cluster was created with. Every other ServiceCIDR adds its
//! range until it is deleted, and its finalizer stays while a Service depends on it (`controllers::ranges`).
//!
//! Each Service address has an IPAddress, which is created and deleted in the transaction that writes the Service. An
//! IPAddress that a user creates reserves its address, so no Service gets it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use ipnet::IpNet;
use jiff::Timestamp;
use serde_json::json;

use super::write::random_uid;
use super::{ListOptions, Registry, allocation, codec};
use phalanx_api::service::{Family, Holding};
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{Compare, Consistency, KeyValue, Op, Txn};

/// The name of the ServiceCIDR for the cluster's initial range.
pub(super) const FIRST_RANGE: &str = "kubernetes";
/// The key prefix of IPAddresses.
pub(super) const ADDRESSES: &str = "/registry/networking.k8s.io/ipaddresses/";
/// The label with which Kubernetes marks the IPAddresses of Services.
const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
const ALLOCATOR: &str = "ipallocator.k8s.io";
const FAMILY: &str = "ipaddress.kubernetes.io/ip-family";
/// The number of IPAddresses repaired at a time.
const REPAIR_BATCH: usize = 64;

pub(super) fn address_key(address: IpAddr) -> String {
    format!("{ADDRESSES}{address}")
}

/// The IPAddress to store for an address of the Service `holder`, which is `namespace/name`.
pub(super) fn address_of(address: IpAddr, holder: &str) -> Bytes {
    let (namespace, name) = holder.split_once('/').unwrap_or_default();
    let object = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IPAddress",
        "metadata": {
            "name": address.to_string(),
            "uid": random_uid(),
            "creationTimestamp": meta::time(Timestamp::now()),
            "labels": { FAMILY: Family::of(address).name(), MANAGED_BY: ALLOCATOR },
        },
        "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": name}},
    });
    Bytes::from(object.to_string())
}

fn cidrs(range: &Object) -> impl Iterator<Item = IpNet> {
    let listed = range["spec"]["cidrs"].as_array().into_iter().flatten();
    listed.filter_map(|cidr| cidr.as_str()?.parse().ok())
}

fn has(ranges: &[IpNet], address: &IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(address))
}

impl Registry {
    /// The Service ranges of an IP family, starting with the cluster's initial range. `is_fresh` requests a
    /// linearizable read.
    pub(super) async fn service_ranges(&self, family: Family, is_fresh: bool) -> Result<Vec<IpNet>, Status> {
        let first = match family {
            Family::IPv4 => Some(IpNet::V4(self.services)),
            Family::IPv6 => self.services_v6.map(IpNet::V6),
        };
        let kind = self.range_kind()?;
        let known = if is_fresh { None } else { self.ranges.objects(&*self.store, kind) };
        let added = match known {
            Some(known) => known,
            None => Arc::new(Box::pin(self.list(kind, None, &ListOptions::default())).await?.items),
        };
        let added = added.iter().filter(|range| meta::name(range) != FIRST_RANGE && !meta::is_terminating(range));
        let added = added.flat_map(cidrs).filter(|range| Family::of(range.addr()) == family);
        Ok(first.into_iter().chain(added).collect())
    }

    fn range_kind(&self) -> Result<&Arc<Kind>, Status> {
        self.kinds.by_kind("networking.k8s.io", "v1", "ServiceCIDR").ok_or_else(Status::unknown_resource)
    }

    /// Whether a Service has an address that only this ServiceCIDR covers. If so, the ServiceCIDR must not be deleted.
    ///
    /// # Errors
    /// 503 without a quorum.
    pub async fn is_range_needed(&self, range: &Object) -> Result<bool, Status> {
        let all = self.list(self.range_kind()?, None, &ListOptions::default()).await?.items;
        let others = all.iter().filter(|other| meta::name(other) != meta::name(range) && !meta::is_terminating(other));
        let (own, others): (Vec<IpNet>, Vec<IpNet>) = (cidrs(range).collect(), others.flat_map(cidrs).collect());
        let held = self.names_below(allocation::CLUSTER_IPS).await?;
        let mut held = held.iter().filter_map(|address| address.parse::<IpAddr>().ok());
        Ok(held.any(|address| has(&own, &address) && !has(&others, &address)))
    }

    /// Rejects the deletion of a Service's IPAddress, which is deleted only with the Service.
    ///
    /// # Errors
    /// 403 that names the Service.
    pub(super) async fn check_address(&self, kind: &Kind, name: &str) -> Result<(), Status> {
        let address = if kind.is("networking.k8s.io", "IPAddress") { name.parse::<IpAddr>().ok() } else { None };
        let Some(address) = address else { return Ok(()) };
        let Some(holder) = self.stored(&allocation::record(Holding::ClusterIp(address))).await? else { return Ok(()) };
        let why =
            format!("the service {} has this address until it is deleted", String::from_utf8_lossy(&holder.value));
        Err(Status::forbidden(kind, name, &why))
    }

    /// Creates the missing IPAddresses of Services and deletes stale ones, for an upgrade step.
    ///
    /// # Errors
    /// 503 without a quorum.
    pub async fn ensure_addresses(&self) -> Result<(), Status> {
        let held = self.names_below(allocation::CLUSTER_IPS).await?;
        let known = self.names_below(ADDRESSES).await?;
        let mut odd: Vec<String> = held.symmetric_difference(&known).cloned().collect();
        while !odd.is_empty() {
            let some = odd.split_off(odd.len().saturating_sub(REPAIR_BATCH));
            try_join_all(some.into_iter().map(|address| self.repair_address(address))).await?;
        }
        Ok(())
    }

    async fn repair_address(&self, address: String) -> Result<(), Status> {
        let Ok(address) = address.parse::<IpAddr>() else { return Ok(()) };
        let (record, key) = (allocation::record(Holding::ClusterIp(address)), address_key(address));
        let txn = match (self.stored(&record).await?, self.stored(&key).await?) {
            (Some(holder), None) => {
                let value = address_of(address, &String::from_utf8_lossy(&holder.value));
                let is_held = Compare::ModRevision { key: record, equals: holder.mod_revision };
                let compares = vec![is_held, Compare::Absent { key: key.clone() }];
                Txn { compares, success: vec![Op::Put { key, value }], failure: Vec::new() }
            }
            (None, Some(left)) => {
                let object = codec::legible(self.address_kind()?, &left);
                if object.is_none_or(|object| meta::label(&object, MANAGED_BY) != Some(ALLOCATOR)) {
                    return Ok(());
                }
                let mut txn = Txn::remove(key, left.mod_revision);
                // A Service may have taken the address between the two reads.
                txn.compares.push(Compare::Absent { key: record });
                txn
            }
            _ => return Ok(()),
        };
        // If the condition fails, a concurrent write has already made it right.
        self.store.txn(txn).await.map(drop).map_err(codec::store_status)
    }

    fn address_kind(&self) -> Result<&Arc<Kind>, Status> {
        self.kinds.by_kind("networking.k8s.io", "v1", "IPAddress").ok_or_else(Status::unknown_resource)
    }

    async fn stored(&self, key: &str) -> Result<Option<KeyValue>, Status> {
        self.store.get(key, Consistency::Linearizable).await.map(|(found, _)| found).map_err(codec::store_status)
    }

    /// Lists the keys with `prefix`, with the prefix removed.
    async fn names_below(&self, prefix: &str) -> Result<BTreeSet<String>, Status> {
        Ok(self.keys(prefix).await?.iter().filter_map(|kv| Some(kv.key.strip_prefix(prefix)?.to_owned())).collect())
    }
}

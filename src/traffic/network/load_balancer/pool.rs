//! The address pool for Services of type LoadBalancer.
//!
//! Pure. The command line and the cluster state use the same syntax.
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;

/// A larger pool is assumed to be a mistake, because the local network must keep every address free.
const ADDRESSES_MAX: u32 = 1 << 16;

/// Ranges of addresses, as `192.168.1.240/28,192.168.2.10-192.168.2.19`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressPool(Vec<(Ipv4Addr, Ipv4Addr)>);

impl AddressPool {
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&address))
    }

    pub fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> + '_ {
        self.0.iter().flat_map(|(first, last)| (u32::from(*first)..=u32::from(*last)).map(Ipv4Addr::from))
    }
}

impl FromStr for AddressPool {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |part: &str| {
            if let Some((first, last)) = part.split_once('-') {
                return Some((first.trim().parse().ok()?, last.trim().parse().ok()?));
            }
            let net = part.parse::<Ipv4Net>().ok().or_else(|| part.parse::<Ipv4Addr>().ok().map(Ipv4Net::from))?;
            Some((net.network(), net.broadcast()))
        };
        let parts = text.split([',', '\n']).map(str::trim).filter(|part| !part.is_empty());
        let mut ranges: Vec<(Ipv4Addr, Ipv4Addr)> = Vec::new();
        for part in parts {
            let found = range(part).filter(|(first, last)| first <= last);
            let found = found.ok_or_else(|| {
                format!(
                    "{part:?} is not a range of IPv4 addresses, such as 192.168.1.240/28 or 192.168.1.10-192.168.1.19"
                )
            })?;
            ranges.push(found);
        }
        let count: u64 = ranges.iter().map(|(first, last)| u64::from(u32::from(*last) - u32::from(*first)) + 1).sum();
        if count == 0 || count > ADDRESSES_MAX.into() {
            return Err(format!("{text:?} has {count} addresses; give 1 to {ADDRESSES_MAX}"));
        }
        Ok(Self(ranges))
    }
}

impl fmt::Display for AddressPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, (first, last)) in self.0.iter().enumerate() {
            write!(f, "{}{first}-{last}", if n == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_is_parsed() {
        let pool: AddressPool = "192.168.1.240/30, 10.0.0.9-10.0.0.10\n10.0.0.20".parse().expect("a pool");
        assert_eq!(pool.to_string(), "192.168.1.240-192.168.1.243,10.0.0.9-10.0.0.10,10.0.0.20-10.0.0.20");
        assert_eq!(pool.to_string().parse(), Ok(pool.clone()));
        let all: Vec<String> = pool.addresses().map(|address| address.to_string()).collect();
        assert_eq!((all.len(), all[0].as_str(), all[6].as_str()), (7, "192.168.1.240", "10.0.0.20"));
        assert!(pool.contains([10, 0, 0, 10].into()) && !pool.contains([10, 0, 0, 11].into()));
        for wrong in ["", "10.0.0.9-10.0.0.8", "fd00::/120", "10.0.0.0/8", "x"] {
            assert!(wrong.parse::<AddressPool>().is_err(), "{wrong}");
        }
    }
}

//! Replaces `netlink` without the feature `networking`. The socket cannot be opened, so no pod network can be set up.
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use super::links::{Device, DeviceChange, Link, Route, Sources, TunnelEnd};

pub(crate) struct Netlink;

/// Defines methods with these parameter and result types that always fail.
macro_rules! unsupported {
    ($(fn $name:ident($($parameter:ty),*) -> $result:ty;)*) => {$(
        pub async fn $name(&self, $(_: $parameter),*) -> io::Result<$result> {
            Err(missing())
        }
    )*};
}

impl Netlink {
    pub fn open() -> io::Result<Self> {
        Err(missing())
    }

    unsupported! {
        fn link(&str) -> Option<Link>;
        fn link_at(u32) -> Option<Link>;
        fn links() -> Vec<Link>;
        fn add_pair(&str, &File, u32) -> ();
        fn add_tunnel(&str, u32, u32, Ipv4Addr, u32) -> ();
        fn remove_link(u32) -> ();
        fn add_wireguard(&str) -> ();
        fn wireguard(&str) -> Device;
        fn change_wireguard(&str, &[DeviceChange]) -> ();
        fn set_mtu(u32, u32) -> ();
        fn set_up(u32) -> ();
        fn set_up_checked(u32, &str, Sources, bool) -> ();
        fn add_address(u32, IpAddr) -> ();
        fn add_inner_address(u32, IpAddr) -> ();
        fn lend_address(u32, IpAddr, u32) -> ();
        fn remove_address(u32, IpAddr) -> ();
        fn route_to(IpAddr) -> Option<Route>;
        fn routes() -> Vec<Route>;
        fn all_routes() -> Vec<Route>;
        fn add_route(Route) -> ();
        fn replace_route(Route) -> ();
        fn remove_route(Route) -> ();
        fn add_tunnel_end(u32, TunnelEnd) -> ();
        fn keep_tunnel_ends(u32, impl Fn(u32) -> bool) -> ();
        fn limit_rate(u32, u64) -> ();
    }
}

fn missing() -> io::Error {
    let why = "the pod network requires the feature `networking` of `phalanx`, which this program lacks";
    io::Error::new(io::ErrorKind::Unsupported, why)
}

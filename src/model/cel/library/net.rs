//! IP addresses and CIDRs, parsed as Kubernetes does.

use std::net::IpAddr;

use super::super::eval::{failed, no_overload};
use super::super::value::{Opaque, Value};
use super::Done;

pub(super) fn call<'a>(name: &str, args: &[Value<'a>]) -> Option<Done<'a>> {
    let bool = |value: bool| Ok(Value::Bool(value));
    Some(match (name, args) {
        ("ip", [Value::String(text)]) => {
            address(text).map_or_else(failed, |address| Ok(Value::Opaque(Opaque::Ip(address))))
        }
        ("isIP", [Value::String(text)]) => bool(address(text).is_ok()),
        ("ip.isCanonical", [Value::String(text)]) => {
            address(text).map_or_else(failed, |address| bool(address.to_string() == **text))
        }
        ("cidr", [Value::String(text)]) => match network(text) {
            Ok((address, length)) => Ok(Value::Opaque(Opaque::Cidr(address, length))),
            Err(why) => failed(why),
        },
        ("isCIDR", [Value::String(text)]) => bool(network(text).is_ok()),
        (_, [Value::Opaque(Opaque::Ip(address))]) => return of_address(name, *address),
        (_, [Value::Opaque(Opaque::Cidr(address, length)), rest @ ..]) => {
            return of_network(name, *address, *length, rest);
        }
        _ => return None,
    })
}

fn of_address<'a>(name: &str, address: IpAddr) -> Option<Done<'a>> {
    Some(Ok(Value::Bool(match (name, address) {
        ("family", address) => return Some(Ok(Value::Int(if address.is_ipv4() { 4 } else { 6 }))),
        ("isUnspecified", address) => address.is_unspecified(),
        ("isLoopback", address) => address.is_loopback(),
        ("isLinkLocalMulticast", IpAddr::V4(address)) => address.octets()[..3] == [224, 0, 0],
        ("isLinkLocalMulticast", IpAddr::V6(address)) => address.segments()[0] & 0xff0f == 0xff02,
        ("isLinkLocalUnicast", address) => is_link_local(address),
        ("isGlobalUnicast", address) => {
            let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
            !(address.is_unspecified()
                || is_broadcast
                || address.is_loopback()
                || address.is_multicast()
                || is_link_local(address))
        }
        _ => return None,
    })))
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn of_network<'a>(name: &str, own: IpAddr, length: u8, rest: &[Value<'a>]) -> Option<Done<'a>> {
    let holds = |other: IpAddr| own.is_ipv4() == other.is_ipv4() && masked(own, length) == masked(other, length);
    Some(match (name, rest) {
        ("ip", []) => Ok(Value::Opaque(Opaque::Ip(own))),
        ("prefixLength", []) => Ok(Value::Int(length.into())),
        ("masked", []) => Ok(Value::Opaque(Opaque::Cidr(masked(own, length), length))),
        ("containsIP", [Value::Opaque(Opaque::Ip(other))]) => Ok(Value::Bool(holds(*other))),
        ("containsIP", [Value::String(text)]) => {
            address(text).map_or_else(failed, |other| Ok(Value::Bool(holds(other))))
        }
        ("containsCIDR", [Value::Opaque(Opaque::Cidr(other, more))]) => {
            Ok(Value::Bool(holds(*other) && length <= *more))
        }
        ("containsCIDR", [Value::String(text)]) => {
            network(text).map_or_else(failed, |(other, more)| Ok(Value::Bool(holds(other) && length <= more)))
        }
        ("containsIP" | "containsCIDR", _) => no_overload(),
        _ => return None,
    })
}

/// The network address for an address and a prefix length.
fn masked(address: IpAddr, length: u8) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0);
            IpAddr::V4((u32::from(address) & mask).into())
        }
        IpAddr::V6(address) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
            IpAddr::V6((u128::from(address) & mask).into())
        }
    }
}

fn address(text: &str) -> Result<IpAddr, String> {
    let address: IpAddr =
        text.parse().map_err(|_| format!("IP Address {text:?} parse error during conversion from string"))?;
    match address {
        IpAddr::V6(address) if address.to_ipv4_mapped().is_some() => {
            Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))
        }
        address => Ok(address),
    }
}

fn network(text: &str) -> Result<(IpAddr, u8), String> {
    let wrong = || format!("network address parse error during conversion from string: {text:?}");
    let (own, length) = text.split_once('/').ok_or_else(wrong)?;
    let own = address(own).map_err(|_| wrong())?;
    let is_usual = length.bytes().all(|byte| byte.is_ascii_digit()) && (length == "0" || !length.starts_with('0'));
    let length: u8 = length.parse().ok().filter(|_| is_usual).ok_or_else(wrong)?;
    let most = if own.is_ipv4() { 32 } else { 128 };
    if length <= most { Ok((own, length)) } else { Err(wrong()) }
}

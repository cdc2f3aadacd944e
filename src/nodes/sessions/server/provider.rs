//! Keeps what a cloud provider's controller has set on a Node when its agent registers or reports again. Pure.

use k8s_openapi::api::core::v1::{Node, NodeStatus};

/// Sets the provider ID of a known Node that has none. Returns false if it has another one, which cannot be changed.
pub(super) fn set_id(node: &mut Node, wanted: &Node) -> bool {
    let Some(wanted) = wanted.spec.as_ref().and_then(|spec| spec.provider_id.as_ref()) else { return true };
    let id = node.spec.get_or_insert_default().provider_id.get_or_insert_default();
    if id.is_empty() {
        id.clone_from(wanted);
    }
    id == wanted
}

/// Appends the addresses that others have added. The agent's own stay first, so if one of them is new, it replaces the
/// first of its type.
pub(super) fn keep_addresses(reported: &mut NodeStatus, known: &NodeStatus) {
    let Some(own) = &mut reported.addresses else { return };
    let mut others = known.addresses.clone().unwrap_or_default();

    for address in own.iter() {
        let same = others.iter().position(|other| other == address);
        if let Some(at) = same.or_else(|| others.iter().position(|other| other.type_ == address.type_)) {
            others.remove(at);
        }
    }
    own.extend(others);
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::NodeAddress;
    use serde_json::json;

    use super::*;

    fn status(addresses: &str) -> NodeStatus {
        let address = |pair: &str| {
            let (type_, address) = pair.split_once('=').unwrap();
            NodeAddress { type_: type_.to_owned(), address: address.to_owned() }
        };
        NodeStatus { addresses: Some(addresses.split(' ').map(address).collect()), ..NodeStatus::default() }
    }

    #[test]
    fn added_addresses_stay_and_a_former_own_one_does_not() {
        for (known, expected) in [
            (
                "ExternalIP=x InternalIP=v6 InternalIP=a Hostname=n",
                "InternalIP=a Hostname=n ExternalIP=x InternalIP=v6",
            ),
            ("InternalIP=former Hostname=n ExternalDNS=d", "InternalIP=a Hostname=n ExternalDNS=d"),
            ("ExternalIP=x", "InternalIP=a Hostname=n ExternalIP=x"),
        ] {
            let mut reported = status("InternalIP=a Hostname=n");
            keep_addresses(&mut reported, &status(known));
            assert_eq!(reported, status(expected));
        }
    }

    #[test]
    fn an_id_is_set_but_never_changed_or_removed() {
        let node = |id: Option<&str>| -> Node {
            serde_json::from_value(json!({"metadata": {}, "spec": {"providerID": id}})).unwrap()
        };
        for (known, wanted, agrees) in [(None, Some("a"), true), (Some("a"), None, true), (Some("a"), Some("b"), false)]
        {
            let mut known = node(known);
            assert_eq!(set_id(&mut known, &node(wanted)), agrees);
            assert_eq!(known, node(Some("a")));
        }
    }
}

//! Resolves the target of `pods/NAME/proxy`, `services/NAME/proxy` or `nodes/NAME/proxy`. Pure.
//!
//! NAME may include a scheme and a port: `web:8080`, `web:http`, `https:web:8443` (Kubernetes' `SplitSchemeNamePort`).

use crate::endpoints::{number, ports};
use phalanx_api::{Object, Status, meta};

/// A parsed target name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Name<'a> {
    pub tls: bool,
    pub name: &'a str,
    /// A number or a name; empty for the default port.
    pub port: &'a str,
}

impl<'a> Name<'a> {
    /// `kind` is used in the error message.
    ///
    /// # Errors
    /// 400 if the name is empty, there are more than three parts, or the scheme is unsupported.
    pub fn parse(text: &'a str, kind: &str) -> Result<Name<'a>, Status> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts[..] {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme, name, port] => (scheme, name, port),
            _ => ("", "", ""),
        };
        if name.is_empty() || !matches!(scheme, "" | "http" | "https") {
            return Err(Status::bad_request(format!("invalid {kind} request {text:?}")));
        }
        Ok(Name { tls: scheme == "https", name, port })
    }
}

/// Resolves a pod's port: a number, a named container port, or by default the first container port.
///
/// # Errors
/// 400 if there is no such port.
pub fn port_of_pod(pod: &Object, wanted: Name<'_>) -> Result<u16, Status> {
    let mut ports = ports(pod);
    let port = match wanted.port {
        "" => Some(ports.find_map(|port| number(&port["containerPort"])).unwrap_or(if wanted.tls { 443 } else { 80 })),
        text => match text.parse::<u16>() {
            Ok(0) => None,
            Ok(port) => Some(port),
            Err(_) => ports.find(|port| port["name"] == text).and_then(|port| number(&port["containerPort"])),
        },
    };
    port.ok_or_else(|| Status::bad_request(format!("pod {:?} has no port {:?}", wanted.name, wanted.port)))
}

/// The pod that uses a node's port, through the host network or a host port.
pub fn on_node(pods: &[Object], port: u16) -> Option<(&Object, u16)> {
    let running = pods.iter().filter(|pod| pod["status"]["phase"] == "Running");
    let has = |pod: &Object| {
        let shared = pod["spec"]["hostNetwork"] == true;
        ports(pod).filter(|port| matches!(port["protocol"].as_str(), None | Some("TCP"))).find_map(|of| {
            let inside = number(&of["containerPort"])?;
            let outside = if shared { Some(inside) } else { number(&of["hostPort"]) };
            (outside == Some(port)).then_some(inside)
        })
    };
    running.filter_map(|pod| Some((pod, has(pod)?))).min_by_key(|(pod, _)| meta::uid(pod).to_owned())
}

/// Splits a path after its first `parts` segments.
pub fn split(path: &str, parts: usize) -> (&str, &str) {
    let mut at = 0;
    for _ in 0..parts {
        let rest = path[at..].trim_start_matches('/');
        at = path.len() - rest.len() + rest.find('/').unwrap_or(rest.len());
    }
    path.split_at(at)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn name(text: &str) -> Name<'_> {
        Name::parse(text, "service").unwrap()
    }

    #[test]
    fn target_name_encodes_scheme_and_port() {
        for (text, tls, port) in
            [("web", false, ""), ("web:80", false, "80"), ("http:web:", false, ""), ("https:web:8443", true, "8443")]
        {
            assert_eq!(name(text), Name { tls, name: "web", port }, "{text}");
        }
        assert_eq!(name(":web:x"), Name { tls: false, name: "web", port: "x" });
        for text in ["", ":80", "ftp:web:21", "https::443", "a:b:c:d"] {
            let status = Name::parse(text, "pod").unwrap_err();
            assert_eq!((status.code, status.message), (400, format!("invalid pod request {text:?}")));
        }
    }

    #[test]
    fn pod_port_resolves_by_number_name_or_defaults_to_first() {
        let pod = json!({"spec": {"containers": [
            {"name": "a"}, {"name": "b", "ports": [{"containerPort": 8080}, {"name": "admin", "containerPort": 9090}]},
        ]}});
        let none = json!({"spec": {"containers": [{"name": "a"}]}});
        for (pod, text, port) in [
            (&pod, "p", 8080),
            (&pod, "p:admin", 9090),
            (&pod, "p:1234", 1234),
            (&none, "p", 80),
            (&none, "https:p:", 443),
        ] {
            assert_eq!(port_of_pod(pod, name(text)), Ok(port), "{text}");
        }
        for text in ["p:0", "p:70000", "p:-1", "p:web"] {
            assert_eq!(port_of_pod(&pod, name(text)).unwrap_err().code, 400, "{text}");
        }
    }

    #[test]
    fn node_port_resolves_to_the_pod_that_uses_it() {
        let pod = |uid: &str, shared: bool, port: Value| {
            json!({"metadata": {"uid": uid}, "status": {"phase": "Running"},
                   "spec": {"hostNetwork": shared, "containers": [{"ports": [port]}]}})
        };
        let pods = [
            pod("a", false, json!({"containerPort": 9100})),
            pod("b", true, json!({"containerPort": 9100})),
            pod("c", false, json!({"containerPort": 80, "hostPort": 8080})),
        ];
        let found = |port| on_node(&pods, port).map(|(pod, port)| (meta::uid(pod), port));
        assert_eq!((found(9100), found(8080), found(22)), (Some(("b", 9100)), Some(("c", 80)), None));
    }

    #[test]
    fn proxied_path_is_preserved_verbatim() {
        for (path, rest) in [
            ("/api/v1/nodes/n/proxy", ""),
            ("/api/v1/nodes/n/proxy/", "/"),
            ("//api/v1/nodes//n/proxy//a%2Fb/", "//a%2Fb/"),
        ] {
            assert_eq!(split(path, 5).1, rest, "{path}");
        }
        assert_eq!(split("/a", 5), ("/a", ""));
    }
}

//! Parses an APIService and the discovery document of its server, and computes its `Available` condition. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use hyper::Method;
use phalanx_sys::percent;
use serde_json::{Value, json};

use crate::request::{NAMESPACE_SUBRESOURCES, Query, ResourceRequest, verb};
use phalanx_api::{Kind, Object, Status, Subresource, meta};

const AVAILABLE: &str = "Available";
/// The path segments that authorization reads: `namespaces`, namespace, resource, name and subresource.
const AUTHORIZED_SEGMENTS: usize = 5;

/// A group version that an extension server serves behind a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The name of the APIService.
    pub name: String,
    pub group: String,
    pub version: String,
    pub namespace: String,
    pub service: String,
    pub port: u16,
    /// Base64; empty if unset.
    pub ca_bundle: String,
    pub takes_any_certificate: bool,
}

impl Remote {
    /// `None` for a local APIService, which the cluster serves itself.
    pub fn of(api_service: &Object) -> Option<Remote> {
        let spec = &api_service["spec"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let service = spec["service"].as_object()?;
        let part = |field: &str| service.get(field).map(text).unwrap_or_default();
        let port = service.get("port").and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
        Some(Remote {
            name: meta::name(api_service).to_owned(),
            group: text(&spec["group"]),
            version: text(&spec["version"]),
            namespace: part("namespace"),
            service: part("name"),
            port: port.unwrap_or(443),
            ca_bundle: text(&spec["caBundle"]),
            takes_any_certificate: spec["insecureSkipTLSVerify"] == true,
        })
    }

    /// The path of its discovery document.
    pub fn path(&self) -> String {
        format!("/apis/{}/{}", self.group, self.version)
    }

    /// The name for which its certificate must be valid.
    pub fn host(&self) -> String {
        format!("{}.{}.svc", self.service, self.namespace)
    }

    /// The part of `path` below the version; `None` if the path belongs to another API.
    pub fn below<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(self.path().as_str())?;
        if rest.is_empty() { Some(rest) } else { rest.strip_prefix('/') }
    }

    /// Derives the request attributes from the path alone, as Kubernetes does, because the set of resources is not
    /// known here. `rest` is the path below the version. `like` is any kind, used as a template.
    ///
    /// # Errors
    /// 404 for an ambiguous path, which might be authorized as one thing and served as another; 405 for an unknown
    /// method.
    pub fn wanted(&self, method: &Method, rest: &str, query: &Query, like: &Kind) -> Result<ResourceRequest, Status> {
        let parts: Vec<String> = rest.trim_end_matches('/').split('/').map(percent::decode).collect();
        let misleads = |(at, part): (usize, &String)| {
            let leads_up = part.split('/').any(|piece| matches!(piece, "." | ".."));
            leads_up || at < AUTHORIZED_SEGMENTS && (part.is_empty() || part.contains('/'))
        };
        if parts.iter().enumerate().any(misleads) {
            return Err(Status::unknown_resource());
        }
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let (namespace, named) = match parts.as_slice() {
            // Legacy URL forms that clients no longer send.
            ["watch" | "proxy", ..] => return Err(Status::unknown_resource()),
            ["namespaces", namespace, below @ ..]
                if !below.is_empty() && !NAMESPACE_SUBRESOURCES.contains(&below[0]) =>
            {
                (Some(*namespace), below)
            }
            all => (None, all),
        };
        let part = |at: usize| named.get(at).copied().unwrap_or_default();
        let method = if *method == Method::HEAD { Method::GET } else { method.clone() };
        let verb = verb(&method, part(1), query).ok_or_else(Status::method_not_allowed)?;
        Ok(ResourceRequest {
            verb,
            kind: Arc::new(Kind::new(&self.group, &self.version, "", part(0), like.schema)),
            namespace: namespace.map(str::to_owned),
            name: part(1).to_owned(),
            subresource: part(2).to_owned(),
        })
    }

    /// The kinds in an `APIResourceList`. `like` is any kind, used as a template; its schema is not served. A resource
    /// that is listed only through subresources, as in `custom.metrics.k8s.io`, has no verbs.
    pub fn kinds(&self, list: &Value, like: &Kind) -> Vec<Arc<Kind>> {
        let words = |value: &Value| -> Vec<String> {
            value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
        };
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut resources: BTreeMap<&str, (&Value, Vec<Subresource>)> = BTreeMap::new();
        for resource in list["resources"].as_array().into_iter().flatten() {
            let Some(name) = resource["name"].as_str().filter(|name| !name.is_empty()) else { continue };
            let Some((plural, name)) = name.split_once('/') else {
                resources.entry(name).or_insert((&Value::Null, Vec::new())).0 = resource;
                continue;
            };
            let or =
                |field: &str, own: &str| resource[field].as_str().filter(|of| !of.is_empty()).unwrap_or(own).to_owned();
            let (group, version) = (or("group", &self.group), or("version", &self.version));
            let (kind, verbs) = (text(&resource["kind"]), words(&resource["verbs"]));
            let subresource = Subresource { name: name.to_owned(), group, version, kind, verbs };
            resources.entry(plural).or_insert((&Value::Null, Vec::new())).1.push(subresource);
        }
        let kinds = resources.into_iter().map(|(plural, (resource, subresources))| {
            Arc::new(Kind {
                group: self.group.clone(),
                version: self.version.clone(),
                kind: resource["kind"].as_str().unwrap_or(plural).to_owned(),
                singular: text(&resource["singularName"]),
                short_names: words(&resource["shortNames"]),
                categories: words(&resource["categories"]),
                namespaced: resource["namespaced"] == true,
                verbs: words(&resource["verbs"]),
                subresources,
                selectable_fields: Vec::new(),
                plural: plural.to_owned(),
                ..Kind::clone(like)
            })
        });
        kinds.collect()
    }
}

/// Strips the pod from a connection error. Pods are picked at random, so the status would otherwise change with every
/// probe.
pub fn cause(why: &str) -> &str {
    why.rsplit(": ").next().unwrap_or(why)
}

/// Why an aggregated API is unavailable, with the reason and message of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unavailable {
    pub reason: &'static str,
    pub message: String,
}

impl Unavailable {
    /// The Service is missing or has no endpoints.
    pub fn of_service(remote: &Remote, why: &Status) -> Unavailable {
        let (service, namespace) = (&remote.service, &remote.namespace);
        if why.http_code() == 404 {
            let message = format!("service/{service} in {namespace:?} is not present");
            return Unavailable { reason: "ServiceNotFound", message };
        }
        Unavailable { reason: "MissingEndpoints", message: why.message.clone() }
    }

    /// The discovery request failed.
    pub fn of_discovery(remote: &Remote, why: &str) -> Unavailable {
        let message = format!("failing or missing response from https://{}{}: {why}", remote.host(), remote.path());
        Unavailable { reason: "FailedDiscoveryCheck", message }
    }
}

/// The APIService with an updated `Available` condition; `None` if it is unchanged.
pub fn with_availability(
    api_service: &Object,
    found: Result<(), &Unavailable>,
    now: jiff::Timestamp,
) -> Option<Object> {
    let (status, reason, message) = match found {
        Ok(()) => ("True", "Passed", "all checks passed"),
        Err(why) => ("False", why.reason, why.message.as_str()),
    };
    let mut conditions = api_service["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let old = conditions.iter().position(|condition| condition["type"] == AVAILABLE);
    let mut since = Value::from(meta::time(now));
    if let Some(old) = old {
        let old = conditions.remove(old);
        if old["status"] == status {
            if old["reason"] == reason && old["message"] == message {
                return None;
            }
            since = old["lastTransitionTime"].clone();
        }
    }
    conditions.push(json!({
        "type": AVAILABLE, "status": status, "reason": reason, "message": message, "lastTransitionTime": since,
    }));
    let mut updated = api_service.clone();
    updated["status"] = json!({ "conditions": conditions });
    Some(updated)
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;

    use super::*;

    fn remote() -> Remote {
        let spec = json!({"group": "wardle.example.com", "version": "v1", "caBundle": "Q0E=",
                          "service": {"namespace": "shop", "name": "api"}});
        Remote::of(&json!({"metadata": {"name": "v1.wardle.example.com"}, "spec": spec})).unwrap()
    }

    #[test]
    fn api_service_with_a_service_reference_is_remote() {
        let remote = remote();
        assert_eq!((remote.port, remote.host().as_str()), (443, "api.shop.svc"));
        assert_eq!(remote.path(), "/apis/wardle.example.com/v1");
        assert_eq!(Remote::of(&json!({"spec": {"group": "apps", "version": "v1"}})), None);
    }

    #[test]
    fn remote_resources_are_served_as_discovered() {
        let list = json!({"resources": [
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get", "list"]},
            {"name": "flunders/status", "namespaced": true, "kind": "Flunder", "verbs": ["get"]},
            {"name": "flundersome", "namespaced": false, "kind": "Some", "verbs": ["get"]},
        ]});
        let like = Kinds::builtin().by_resource("", "v1", "configmaps").unwrap().clone();
        let kinds = remote().kinds(&list, &like);
        let names: Vec<_> =
            kinds.iter().map(|kind| (kind.plural.as_str(), kind.namespaced, kind.subresources.len())).collect();
        assert_eq!(names, [("flunders", true, 1), ("flundersome", false, 0)]);
        assert_eq!((kinds[0].subresources[0].name.as_str(), kinds[0].verbs.len()), ("status", 2));
        assert!(remote().kinds(&json!("nonsense"), &like).is_empty());
        let metrics = json!({"resources": [{"name": "pods/requests", "kind": "MetricValueList", "verbs": ["get"]}]});
        let kinds = remote().kinds(&metrics, &like);
        assert_eq!((kinds[0].plural.as_str(), kinds[0].verbs.len(), kinds[0].subresources.len()), ("pods", 0, 1));
    }

    #[test]
    fn authorization_uses_the_path_as_the_aggregated_server_parses_it() {
        let like = Kinds::builtin().by_resource("", "v1", "configmaps").unwrap().clone();
        let read = |path: &str| {
            let wanted = remote().wanted(&Method::GET, path, &Query::default(), &like)?;
            let (namespace, plural) = (wanted.namespace.unwrap_or_default(), &wanted.kind.plural);
            Ok::<_, Status>(format!(
                "{} {namespace} {plural} {} {}",
                wanted.verb.as_str(),
                wanted.name,
                wanted.subresource
            ))
        };
        for (path, asked) in [
            ("flunders", "list  flunders  "),
            ("namespaces/a/flunders/b/", "get a flunders b "),
            ("namespaces/a/pods/*/requests", "get a pods * requests"),
            ("namespaces/a/machines/m/portforward/5900/tcp", "get a machines m portforward"),
            ("namespaces/a/status", "get  namespaces a status"),
        ] {
            assert_eq!(read(path).as_deref(), Ok(asked), "{path}");
        }
        for path in [
            "namespaces/a/flunders/b%2Fstatus",
            "namespaces/a/flunders/..%2F..%2Fb%2Fflunders",
            "namespaces/a/flunders/../b",
            "namespaces/a/flunders//b",
            "namespaces/a/flunders/b/proxy/c/%2e%2e/d",
            "watch/flunders",
        ] {
            assert_eq!(read(path).unwrap_err().code, 404, "{path}");
        }
        assert_eq!(remote().below("/apis/wardle.example.com/v1/a/b"), Some("a/b"));
        assert_eq!(remote().below("/apis/wardle.example.com/v10"), None);
    }

    #[test]
    fn availability_is_written_when_it_changes() {
        let at = |second| jiff::Timestamp::from_second(second).unwrap();
        let why = Unavailable::of_discovery(&remote(), "no route");
        let first = with_availability(&json!({"spec": {}}), Err(&why), at(1)).unwrap();
        assert_eq!(first["status"]["conditions"][0]["reason"], "FailedDiscoveryCheck");
        assert_eq!(with_availability(&first, Err(&why), at(2)), None);
        let refused = |pod: &str| format!("dial pod {pod}: error forwarding port 443 to pod {pod}, uid : refused");
        assert_eq!((cause(&refused("a")), cause(&refused("b")), cause("no route")), ("refused", "refused", "no route"));
        let other = Unavailable::of_service(&remote(), &Status::service_unavailable("no endpoints", 0));
        let second = with_availability(&first, Err(&other), at(3)).unwrap();
        assert_eq!(second["status"]["conditions"][0]["lastTransitionTime"], "1970-01-01T00:00:01Z");
        let third = with_availability(&second, Ok(()), at(4)).unwrap();
        assert_eq!(third["status"]["conditions"][0]["lastTransitionTime"], "1970-01-01T00:00:04Z");
        assert_eq!(with_availability(&third, Ok(()), at(5)), None);
    }
}

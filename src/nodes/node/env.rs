//! Builds a container's environment from values, ConfigMaps, Secrets and the downward API, and expands `$(NAME)`.
//!
//! Pure: [`references`] lists the objects to fetch, the caller fetches them, and [`resolve`] uses them. The rules and
//! error messages are the kubelet's.
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{Container, EnvVarSource, Pod, ResourceFieldSelector};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

pub use phalanx_agent_api::{Source, SourceKind};
use phalanx_api::cause::Cause;
use phalanx_pods::pod_level;
use phalanx_pods::requests::whole;
use phalanx_runtime::env_text;
use regex::Regex;

/// By kind and name, in the pod's namespace.
pub type Sources = HashMap<(SourceKind, String), Source>;

/// Why a container's environment cannot be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvError {
    #[error("configmap \"{0}\" not found")]
    NoConfigMap(String),
    #[error("secret \"{0}\" not found")]
    NoSecret(String),
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    NoKey { key: String, kind: &'static str, namespace: String, name: String },
    #[error("unsupported fieldPath: {0}")]
    Field(String),
    #[error("unsupported resource: {0}")]
    Resource(String),
    #[error("invalid quantity {0:?}")]
    Quantity(String),
    #[error(
        "the value of the variable {0:?} contains a NUL byte, which is not allowed in the environment; mount it as a file instead"
    )]
    Nul(String),
}

impl EnvError {
    pub(crate) fn cause(&self) -> Option<Cause> {
        match self {
            Self::NoConfigMap(_) | Self::NoSecret(_) => Some(Cause::MissingObject),
            Self::NoKey { .. } => Some(Cause::MissingKey),
            _ => None,
        }
    }
}

/// The inputs that come from the node rather than from the pod object.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    pub node_name: String,
    pub host_ip: String,
    /// The first is `status.podIP`.
    pub pod_ips: Vec<IpAddr>,
    /// The limits of a container that sets none: CPU in cores and memory in bytes, as quantities.
    pub allocatable: BTreeMap<String, Quantity>,
}

/// The objects that the container's environment comes from.
pub fn references(container: &Container) -> Vec<(SourceKind, String)> {
    let mut found = Vec::new();
    for from in container.env_from.iter().flatten() {
        found.extend(from.config_map_ref.as_ref().map(|of| (SourceKind::ConfigMap, of.name.clone())));
        found.extend(from.secret_ref.as_ref().map(|of| (SourceKind::Secret, of.name.clone())));
    }
    for source in container.env.iter().flatten().filter_map(|var| var.value_from.as_ref()) {
        found.extend(source.config_map_key_ref.as_ref().map(|of| (SourceKind::ConfigMap, of.name.clone())));
        found.extend(source.secret_key_ref.as_ref().map(|of| (SourceKind::Secret, of.name.clone())));
    }
    found.sort();
    found.dedup();
    found
}

/// Returns the environment in the order of the pod spec. A later value replaces an earlier one of the same name in
/// place. Values can be arbitrary bytes, encoded by [`env_text`].
pub fn resolve(
    pod: &Pod,
    container: &Container,
    facts: &NodeFacts,
    sources: &Sources,
) -> Result<Vec<(String, String)>, EnvError> {
    resolve_with(Vec::new(), pod, container, facts, sources)
}

/// Like [`resolve`], with the Service link variables placed before all others.
pub fn resolve_with(
    links: Vec<(String, String)>,
    pod: &Pod,
    container: &Container,
    facts: &NodeFacts,
    sources: &Sources,
) -> Result<Vec<(String, String)>, EnvError> {
    let mut env = Ordered::default();
    for (name, value) in links {
        env.set(name, value);
    }
    for from in container.env_from.iter().flatten() {
        let (kind, name, optional) = match (&from.config_map_ref, &from.secret_ref) {
            (Some(of), _) => (SourceKind::ConfigMap, &of.name, of.optional),
            (_, Some(of)) => (SourceKind::Secret, &of.name, of.optional),
            _ => continue,
        };
        let Some(data) = object(sources, kind, name, optional)? else { continue };
        let prefix = from.prefix.as_deref().unwrap_or("");
        for (key, value) in data {
            env.set(format!("{prefix}{key}"), env_text::text(value));
        }
    }
    for var in container.env.iter().flatten() {
        let value = match (&var.value, &var.value_from) {
            (Some(text), _) if !text.is_empty() => expand(&env_text::text(text.as_bytes()), |name| env.find(name)),
            (_, Some(source)) => match from_source(pod, container, facts, sources, source)? {
                Some(value) => value,
                None => continue,
            },
            _ => String::new(),
        };
        env.set(var.name.clone(), value);
    }
    match env.entries.iter().find(|(_, value)| value.contains('\0')) {
        Some((name, _)) => Err(EnvError::Nul(name.clone())),
        None => Ok(env.entries),
    }
}

/// Expands `$(NAME)` in `command` or `args`. The result is always text, even if a variable holds binary data.
pub fn expand_all(words: Option<&Vec<String>>, env: &[(String, String)]) -> Vec<String> {
    let find = |name: &str| env.iter().rfind(|(key, _)| key == name).map(|(_, value)| env_text::lossy(value));
    words.into_iter().flatten().map(|word| expand(word, find)).collect()
}

/// Merges variables: each name keeps its first position, and gets its last value.
pub(super) fn merge(variables: impl IntoIterator<Item = (String, String)>) -> Vec<(String, String)> {
    let mut merged = Ordered::default();
    for (name, value) in variables {
        merged.set(name, value);
    }
    merged.entries
}

#[derive(Default)]
struct Ordered {
    entries: Vec<(String, String)>,
    index: HashMap<String, usize>,
}

impl Ordered {
    fn set(&mut self, name: String, value: String) {
        match self.index.get(&name) {
            Some(at) => self.entries[*at].1 = value,
            None => {
                self.index.insert(name.clone(), self.entries.len());
                self.entries.push((name, value));
            }
        }
    }

    fn find(&self, name: &str) -> Option<String> {
        self.index.get(name).map(|at| self.entries[*at].1.clone())
    }
}

/// Kubernetes' expansion: `$(NAME)` is replaced where NAME is known and kept where not; `$$` is a literal `$`.
pub(super) fn expand(text: &str, find: impl Fn(&str) -> Option<String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) = rest.strip_prefix('(').and_then(|inner| inner.split_once(')')) {
            match find(name) {
                Some(value) => out.push_str(&value),
                None => {
                    out.push_str("$(");
                    out.push_str(name);
                    out.push(')');
                }
            }
            rest = after;
        } else {
            out.push('$');
        }
    }
    out.push_str(rest);
    out
}

/// Returns an object's data, or `None` if it is optional and missing.
pub(super) fn object<'a>(
    sources: &'a Sources,
    kind: SourceKind,
    name: &str,
    optional: Option<bool>,
) -> Result<Option<&'a BTreeMap<String, Vec<u8>>>, EnvError> {
    match sources.get(&(kind, name.to_owned())) {
        Some(Some(data)) => Ok(Some(data)),
        _ if optional == Some(true) => Ok(None),
        _ if kind == SourceKind::ConfigMap => Err(EnvError::NoConfigMap(name.to_owned())),
        _ => Err(EnvError::NoSecret(name.to_owned())),
    }
}

/// Returns `None` for an optional reference to something missing. The variable is then omitted.
fn from_source(
    pod: &Pod,
    container: &Container,
    facts: &NodeFacts,
    sources: &Sources,
    source: &EnvVarSource,
) -> Result<Option<String>, EnvError> {
    let (kind, name, key, optional) = match (&source.config_map_key_ref, &source.secret_key_ref) {
        (Some(of), _) => (SourceKind::ConfigMap, &of.name, &of.key, of.optional),
        (_, Some(of)) => (SourceKind::Secret, &of.name, &of.key, of.optional),
        _ => {
            return match (&source.field_ref, &source.resource_field_ref) {
                (Some(field), _) => {
                    field_value(pod, facts, &field.field_path).map(|value| Some(env_text::text(value.as_bytes())))
                }
                (_, Some(resource)) => resource_value(pod, container, facts, resource).map(Some),
                _ => Ok(Some(String::new())),
            };
        }
    };
    let Some(data) = object(sources, kind, name, optional)? else { return Ok(None) };
    match data.get(key) {
        Some(value) => Ok(Some(env_text::text(value))),
        None if optional == Some(true) => Ok(None),
        None => Err(EnvError::NoKey {
            key: key.clone(),
            kind: if kind == SourceKind::ConfigMap { "ConfigMap" } else { "Secret" },
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            name: name.clone(),
        }),
    }
}

pub(super) fn field_value(pod: &Pod, facts: &NodeFacts, path: &str) -> Result<String, EnvError> {
    let meta = &pod.metadata;
    let listed = |map: &Option<BTreeMap<String, String>>| -> String {
        map.iter().flatten().map(|(key, value)| format!("{key}={}", quoted(value))).collect::<Vec<_>>().join("\n")
    };
    if let Some((map, key)) = path.strip_suffix("']").and_then(|path| path.split_once("['")) {
        let map = match map {
            "metadata.labels" => &meta.labels,
            "metadata.annotations" => &meta.annotations,
            _ => return Err(EnvError::Field(path.to_owned())),
        };
        return Ok(map.as_ref().and_then(|map| map.get(key)).cloned().unwrap_or_default());
    }
    let spec = pod.spec.as_ref();
    Ok(match path {
        "metadata.name" => meta.name.clone().unwrap_or_default(),
        "metadata.namespace" => meta.namespace.clone().unwrap_or_default(),
        "metadata.uid" => meta.uid.clone().unwrap_or_default(),
        "metadata.labels" => listed(&meta.labels),
        "metadata.annotations" => listed(&meta.annotations),
        "spec.nodeName" => facts.node_name.clone(),
        "spec.serviceAccountName" => spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default(),
        "status.hostIP" | "status.hostIPs" => facts.host_ip.clone(),
        "status.podIP" => facts.pod_ips.first().map(ToString::to_string).unwrap_or_default(),
        "status.podIPs" => facts.pod_ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        _ => return Err(EnvError::Field(path.to_owned())),
    })
}

/// Quotes text like Go's `%q`, which programs that parse downward API files expect.
fn quoted(text: &str) -> String {
    /// Go's `unicode.IsPrint`.
    static PRINTABLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"[\pL\pM\pN\pP\pS]").expect("a valid pattern"));
    let is_printable =
        |c: char| matches!(c, ' '..='~') || !c.is_ascii() && PRINTABLE.is_match(c.encode_utf8(&mut [0; 4]));

    let mut out = String::from("\"");
    for c in text.chars() {
        let short = match c {
            '"' | '\\' => Some(c),
            '\x07' => Some('a'),
            '\x08' => Some('b'),
            '\t' => Some('t'),
            '\n' => Some('n'),
            '\x0b' => Some('v'),
            '\x0c' => Some('f'),
            '\r' => Some('r'),
            _ => None,
        };
        match (short, u32::from(c)) {
            (Some(short), _) => out.extend(['\\', short]),
            _ if is_printable(c) => out.push(c),
            (_, code @ ..0x80) => out += &format!("\\x{code:02x}"),
            (_, code @ ..0x1_0000) => out += &format!("\\u{code:04x}"),
            (_, code) => out += &format!("\\U{code:08x}"),
        }
    }
    out.push('"');
    out
}

/// `container` is used if the field names none. It has the currently allocated resources.
pub(super) fn resource_value(
    pod: &Pod,
    container: &Container,
    facts: &NodeFacts,
    field: &ResourceFieldSelector,
) -> Result<String, EnvError> {
    let unsupported = || EnvError::Resource(field.resource.clone());
    let named = field.container_name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&container.name);
    let others = pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let of = [container].into_iter().chain(others).find(|of| of.name == named);
    let of = of.ok_or_else(|| EnvError::Resource(format!("{} of container {named}", field.resource)))?;
    let (list, resource) = field.resource.split_once('.').ok_or_else(unsupported)?;
    let resources = of.resources.as_ref();
    let quantity = match list {
        // As in Kubernetes, a container without a limit has that of its pod, or else all that the node has.
        "limits" => {
            let own = resources.and_then(|of| of.limits.as_ref()?.get(resource));
            let shared = pod.spec.as_ref().and_then(|spec| pod_level::limits(spec).remove(resource));
            own.into_iter().chain(shared).find(|limit| whole(limit) != 0).or(facts.allocatable.get(resource))
        }
        "requests" => resources.and_then(|of| of.requests.as_ref()?.get(resource)),
        _ => return Err(unsupported()),
    };
    let Some(quantity) = quantity else { return Ok("0".to_owned()) };
    let milli = |quantity: &Quantity| match phalanx_api::quantity::Quantity::parse(&quantity.0) {
        Ok(parsed) => Ok(parsed.milli()),
        Err(_) => Err(EnvError::Quantity(quantity.0.clone())),
    };
    let divisor = match &field.divisor {
        Some(divisor) if milli(divisor)? > 0 => milli(divisor)?,
        _ => 1000,
    };
    let value = milli(quantity)?;
    Ok((value.div_euclid(divisor) + i64::from(value.rem_euclid(divisor) != 0)).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(container: Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "web-1", "namespace": "shop", "uid": "u1", "labels": {"app": "web", "tier": "a\"b"}},
            "spec": {"serviceAccountName": "robot", "containers": [container]},
        }))
        .unwrap()
    }

    fn facts() -> NodeFacts {
        NodeFacts {
            node_name: "n1".into(),
            host_ip: "10.0.0.1".into(),
            pod_ips: vec!["127.1.0.7".parse().unwrap(), "fd00::7".parse().unwrap()],
            allocatable: BTreeMap::from([("cpu".into(), Quantity("2".into()))]),
        }
    }

    fn sources() -> Sources {
        let data = |pairs: &[(&str, &str)]| {
            Some(pairs.iter().map(|(key, value)| ((*key).to_owned(), value.as_bytes().to_vec())).collect())
        };
        HashMap::from([
            ((SourceKind::ConfigMap, "cm".into()), data(&[("A", "from map"), ("B", "b")])),
            ((SourceKind::Secret, "sec".into()), data(&[("TOKEN", "hush")])),
            ((SourceKind::ConfigMap, "none".into()), None),
        ])
    }

    fn env(container: Value) -> Result<Vec<(String, String)>, EnvError> {
        let pod = pod(container);
        resolve(&pod, &pod.spec.as_ref().unwrap().containers[0], &facts(), &sources())
    }

    fn one(source: Value) -> Result<Vec<(String, String)>, EnvError> {
        env(json!({"name": "c", "resources": {"limits": {"memory": "64Mi"}, "requests": {"cpu": "250m"}},
                   "env": [{"name": "X", "valueFrom": source}]}))
    }

    fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
        list.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn values_come_in_order_and_later_ones_win() {
        let got = env(json!({"name": "c",
            "envFrom": [{"prefix": "P_", "configMapRef": {"name": "cm"}}, {"secretRef": {"name": "sec"}},
                        {"configMapRef": {"name": "none", "optional": true}}],
            "env": [{"name": "P_A", "value": "own"}, {"name": "Y", "value": "$(TOKEN)-$(P_A)-$(LATER)-$$(P_A)-$x"},
                    {"name": "LATER", "value": "l"}, {"name": "EMPTY"}]}));
        assert_eq!(
            got.unwrap(),
            pairs(&[
                ("P_A", "own"),
                ("P_B", "b"),
                ("TOKEN", "hush"),
                ("Y", "hush-own-$(LATER)-$(P_A)-$x"),
                ("LATER", "l"),
                ("EMPTY", ""),
            ])
        );
    }

    #[test]
    fn downward_fields_and_resources_have_kubernetes_values() {
        for (field, value) in [
            ("metadata.name", "web-1"),
            ("metadata.namespace", "shop"),
            ("metadata.uid", "u1"),
            ("metadata.labels['app']", "web"),
            ("metadata.labels['no']", ""),
            ("metadata.labels", "app=\"web\"\ntier=\"a\\\"b\""),
            ("spec.nodeName", "n1"),
            ("spec.serviceAccountName", "robot"),
            ("status.podIP", "127.1.0.7"),
            ("status.hostIP", "10.0.0.1"),
        ] {
            assert_eq!(one(json!({"fieldRef": {"fieldPath": field}})).unwrap(), pairs(&[("X", value)]), "{field}");
        }
        for (resource, divisor, value) in [
            ("limits.memory", "0", "67108864"),
            ("limits.memory", "1Mi", "64"),
            ("requests.cpu", "0", "1"),
            ("requests.cpu", "1m", "250"),
            ("limits.cpu", "1", "2"),
            ("requests.memory", "1", "0"),
        ] {
            let got = one(json!({"resourceFieldRef": {"resource": resource, "divisor": divisor}}));
            assert_eq!(got.unwrap(), pairs(&[("X", value)]), "{resource} {divisor}");
        }
    }

    #[test]
    fn labels_are_quoted_as_go_quotes_them() {
        for (text, wanted) in [
            ("it's \\ \"x\"\n\t", r#""it's \\ \"x\"\n\t""#),
            ("Grüße ❤️ e\u{301} 日本", "\"Grüße ❤️ e\u{301} 日本\""),
            ("\0\x07\x1b\x7f\u{a0}\u{200b}\u{e0001}", r#""\x00\a\x1b\x7f\u00a0\u200b\U000e0001""#),
        ] {
            assert_eq!(quoted(text), wanted);
        }
    }

    #[test]
    fn invalid_env_value_is_named_in_the_error() {
        let binary = Some(BTreeMap::from([("store".to_owned(), vec![1, 0, 2])]));
        let sources = HashMap::from([((SourceKind::Secret, "sec".to_owned()), binary)]);
        let pod = pod(json!({"name": "c", "envFrom": [{"prefix": "KEY_", "secretRef": {"name": "sec"}}]}));
        let refused = resolve(&pod, &pod.spec.as_ref().unwrap().containers[0], &facts(), &sources).unwrap_err();
        assert_eq!(refused, EnvError::Nul("KEY_store".to_owned()));
    }

    #[test]
    fn binary_secret_is_passed_unchanged() {
        let binary = Some(BTreeMap::from([("key".to_owned(), vec![0x80])]));
        let sources = HashMap::from([((SourceKind::Secret, "sec".to_owned()), binary)]);
        let pod = pod(json!({"name": "c", "envFrom": [{"prefix": "#@!", "secretRef": {"name": "sec"}}],
            "env": [{"name": "X", "valueFrom": {"secretKeyRef": {"name": "sec", "key": "key"}}}, {"name": "Y", "value": "y$(X)"}]}));
        let env = resolve(&pod, &pod.spec.as_ref().unwrap().containers[0], &facts(), &sources).unwrap();
        let env: Vec<_> = env.iter().map(|(name, value)| (name.as_str(), env_text::bytes(value))).collect();
        assert_eq!(env, [("#@!key", vec![0x80]), ("X", vec![0x80]), ("Y", b"y\x80".to_vec())]);
        let word = vec!["$(X)".to_owned()];
        assert_eq!(expand_all(Some(&word), &[("X".to_owned(), env_text::text(b"\x80"))]), ["\u{fffd}"]);
    }

    /// Covers a resized pod and an ephemeral container.
    #[test]
    fn resource_fields_use_current_allocation() {
        let pod = pod(json!({"name": "c", "resources": {"limits": {"cpu": "1"}}}));
        let field = ResourceFieldSelector { resource: "limits.cpu".into(), ..ResourceFieldSelector::default() };
        for name in ["c", "debugger"] {
            let now = json!({"name": name, "resources": {"limits": {"cpu": "3"}}});
            let now: Container = serde_json::from_value(now).unwrap();
            assert_eq!(resource_value(&pod, &now, &facts(), &field).unwrap(), "3", "{name}");
        }
    }

    #[test]
    fn missing_reference_gives_kubernetes_error_unless_optional() {
        for (source, error) in [
            (json!({"configMapKeyRef": {"name": "none", "key": "k"}}), "configmap \"none\" not found"),
            (json!({"secretKeyRef": {"name": "nope", "key": "k"}}), "secret \"nope\" not found"),
            (json!({"configMapKeyRef": {"name": "cm", "key": "k"}}), "couldn't find key k in ConfigMap shop/cm"),
            (json!({"fieldRef": {"fieldPath": "spec.nope"}}), "unsupported fieldPath: spec.nope"),
            (json!({"resourceFieldRef": {"resource": "cpu"}}), "unsupported resource: cpu"),
        ] {
            assert_eq!(one(source).unwrap_err().to_string(), error);
        }
        for source in [
            json!({"configMapKeyRef": {"name": "none", "key": "k", "optional": true}}),
            json!({"secretKeyRef": {"name": "sec", "key": "k", "optional": true}}),
        ] {
            assert_eq!(one(source).unwrap(), []);
        }
    }

    #[test]
    fn all_referenced_objects_are_named_once() {
        let pod = pod(json!({"name": "c", "envFrom": [{"configMapRef": {"name": "cm"}}],
            "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "k"}}},
                    {"name": "B", "valueFrom": {"secretKeyRef": {"name": "sec", "key": "k"}}}]}));
        assert_eq!(
            references(&pod.spec.unwrap().containers[0]),
            [(SourceKind::ConfigMap, "cm".to_owned()), (SourceKind::Secret, "sec".to_owned())]
        );
    }

    #[test]
    fn container_without_a_limit_has_that_of_its_pod_or_node() {
        let limit = |own: &str, shared: &str| {
            let mut pod = pod(json!({"name": "c", "resources": {"limits": {"memory": own}}}));
            let spec = pod.spec.as_mut().unwrap();
            spec.resources = serde_json::from_value(json!({"limits": {"memory": shared}})).unwrap();
            let container = spec.containers[0].clone();
            let facts = NodeFacts { allocatable: [("memory".to_owned(), Quantity("9".into()))].into(), ..facts() };
            let field = ResourceFieldSelector { resource: "limits.memory".into(), ..ResourceFieldSelector::default() };
            resource_value(&pod, &container, &facts, &field).unwrap()
        };

        assert_eq!([limit("1", "5"), limit("0", "5"), limit("0", "0")], ["1", "5", "9"]);
    }

    #[test]
    fn last_of_two_values_is_expanded() {
        let env = [("A", "old"), ("A", "new")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(expand_all(Some(&vec!["$(A)".to_owned()]), &env), ["new"]);
    }
}

//! API discovery, and resolving names such as `po`, `deploy/web` or `deployments.apps` to resources.
//!
//! Discovery is not cached: it takes two requests per operation and is never stale.

use std::time::Duration;

use kube::core::discovery::v2::{ACCEPT_AGGREGATED_DISCOVERY_V2, APIGroupDiscoveryList};
use phalanx_api::kinds::{group_version, in_group, parse_group_version};
use phalanx_sys::percent;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::manifest::Intent;
use crate::{Api, Error, Request, text};

/// A new kind is served only after a controller has accepted its definition.
const SERVED_WITHIN: Duration = Duration::from_secs(5);
const SERVED_POLL: Duration = Duration::from_millis(100);

/// One served resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resource {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub plural: String,
    pub singular: String,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
    pub namespaced: bool,
    pub verbs: Vec<String>,
    pub subresources: Vec<String>,
}

impl Resource {
    /// Derives a resource from an object's own fields. This is enough to name the object, but not to request it.
    pub fn of(object: &Value) -> Self {
        let (group, version) = parse_group_version(text::str_at(object, "/apiVersion"));
        let kind = text::str_at(object, "/kind");
        let (group, version, singular) = (group.to_owned(), version.to_owned(), kind.to_lowercase());
        Self { group, version, kind: kind.to_owned(), singular, ..Self::default() }
    }

    /// `apps/v1`, or `v1`.
    pub fn api_version(&self) -> String {
        group_version(&self.group, &self.version)
    }

    /// `deployment.apps/web`, as messages name an object.
    pub fn display(&self, name: &str) -> String {
        format!("{}/{name}", self.singular_group())
    }

    /// `deployment.apps`, or `pod`.
    pub fn singular_group(&self) -> String {
        in_group(&self.singular, &self.group)
    }

    /// `deployments.apps`, or `pods`.
    pub fn plural_group(&self) -> String {
        in_group(&self.plural, &self.group)
    }

    /// The path of the list. `namespace` is ignored for cluster-scoped kinds; `None` is all namespaces.
    pub fn list_path(&self, namespace: Option<&str>) -> String {
        let base = if self.group.is_empty() {
            format!("/api/{}", self.version)
        } else {
            format!("/apis/{}/{}", self.group, self.version)
        };
        match namespace.filter(|_| self.namespaced) {
            Some(namespace) => format!("{base}/namespaces/{}/{}", percent::encode(namespace), self.plural),
            None => format!("{base}/{}", self.plural),
        }
    }

    /// The path of one object.
    pub fn path(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.list_path(Some(namespace)), percent::encode(name))
    }

    /// Returns the path of an object from its metadata.
    pub fn path_of(&self, object: &Value) -> String {
        self.path(text::namespace(object), text::name(object))
    }

    /// Returns whether the resource supports a verb.
    pub fn can(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }

    /// Whether the status is written apart from the rest of the object.
    pub fn has_status(&self) -> bool {
        self.subresources.iter().any(|name| name == "status")
    }

    fn is_called(&self, word: &str) -> bool {
        let named = |name: &str| {
            name == self.plural
                || name == self.singular
                || name == self.kind.to_lowercase()
                || self.short_names.iter().any(|s| s == name)
        };
        if named(word) {
            return true;
        }
        let Some((name, rest)) = word.split_once('.') else { return false };
        // kubectl expects a dot after the version even for the core group: `pods.v1.`
        let rest = rest.trim_end_matches('.');
        named(name) && (rest == self.group || rest == format!("{}.{}", self.version, self.group).trim_end_matches('.'))
    }
}

/// All served resources, core group first, preferred versions first.
#[derive(Clone, Debug, Default)]
pub struct Resources(pub Vec<Resource>);

impl Resources {
    /// Fetches the discovery documents.
    pub async fn discover(api: &dyn Api) -> Result<Self, Error> {
        let accept = ACCEPT_AGGREGATED_DISCOVERY_V2;
        let ask =
            |path: &'static str| api.send(Request { method: "GET", path, accept, media_type: "", body: Vec::new() });
        let (core, groups) = futures::future::try_join(ask("/api"), ask("/apis")).await?;
        let mut resources = Self::parse(core)?;
        resources.0.extend(Self::parse(groups)?.0);
        Ok(resources)
    }

    /// Looks again if an object's kind is unknown. If one of the `applied` objects defines it, waits until it is served.
    pub async fn look_for(&mut self, api: &dyn Api, object: &Value, applied: &[Intent]) -> Result<(), Error> {
        let (version, kind) = (text::str_at(object, "/apiVersion"), text::str_at(object, "/kind"));
        let defines = |intent: &Intent| {
            let spec = &intent.object["spec"];
            intent.resource.kind == "CustomResourceDefinition"
                && spec["group"] == parse_group_version(version).0
                && spec["names"]["kind"] == kind
        };

        let began = Instant::now();
        while self.of_manifest(version, kind).is_none() {
            *self = Self::discover(api).await?;
            if self.of_manifest(version, kind).is_some()
                || !applied.iter().any(defines)
                || began.elapsed() > SERVED_WITHIN
            {
                break;
            }
            sleep(SERVED_POLL).await;
        }
        Ok(())
    }

    /// Reads one aggregated discovery document.
    pub fn parse(document: Value) -> Result<Self, Error> {
        let list: APIGroupDiscoveryList = phalanx_yaml::of_value(document)?;
        let mut resources = Vec::new();
        for group in list.items {
            let name = group.metadata.and_then(|m| m.name).unwrap_or_default();
            for version in group.versions {
                for r in version.resources {
                    let kind = r.response_kind.and_then(|k| k.kind).unwrap_or_default();
                    let plural = r.resource.unwrap_or_default();
                    let singular = r.singular_resource.filter(|s| !s.is_empty()).unwrap_or_else(|| kind.to_lowercase());
                    resources.push(Resource {
                        group: name.clone(),
                        version: version.version.clone().unwrap_or_default(),
                        kind,
                        plural,
                        singular,
                        short_names: r.short_names,
                        categories: r.categories,
                        namespaced: r.scope.as_deref() == Some("Namespaced"),
                        verbs: r.verbs,
                        subresources: r.subresources.into_iter().filter_map(|s| s.subresource).collect(),
                    });
                }
            }
        }
        Ok(Self(resources))
    }

    /// Resolves a resource name as typed by a user.
    pub fn resolve(&self, word: &str) -> Result<&Resource, Error> {
        let lower = word.to_lowercase();
        // Kubernetes' own groups win over others of the same name: discovery lists them first.
        self.0.iter().find(|r| r.is_called(&lower)).ok_or_else(|| {
            Error::new(format!(
                "the server doesn't have a resource type \"{word}\"; `phalanx api-resources` lists the available types"
            ))
        })
    }

    /// Finds the resource for a manifest's `apiVersion` and `kind`.
    pub fn of_manifest(&self, api_version: &str, kind: &str) -> Option<&Resource> {
        self.0.iter().find(|r| r.kind == kind && r.api_version() == api_version)
    }

    /// The members of a category such as `all`, one version each.
    fn category(&self, word: &str) -> Vec<&Resource> {
        let mut members: Vec<&Resource> = Vec::new();
        for r in self.0.iter().filter(|r| r.categories.iter().any(|c| c == word) && r.can("list")) {
            if !members.iter().any(|m| m.plural == r.plural && m.group == r.group) {
                members.push(r);
            }
        }
        members
    }

    /// Parses the arguments of commands such as `get`: `TYPE[,TYPE...] [NAME...]` or `TYPE/NAME...`.
    pub fn targets(&self, words: &[String]) -> Result<Vec<Target>, Error> {
        if words.iter().any(|w| w.contains('/')) {
            return words
                .iter()
                .map(|word| {
                    let (kind, name) = word.split_once('/').filter(|(k, n)| !k.is_empty() && !n.is_empty()).ok_or_else(|| {
                        Error::new(format!("there is no need to specify a resource type as a separate argument when passing arguments in resource/name form: \"{word}\" has no name"))
                    })?;
                    Ok(Target::new(self.resolve(kind)?.clone(), vec![name.to_owned()]))
                })
                .collect();
        }
        let Some((kinds, names)) = words.split_first().filter(|(kinds, _)| !kinds.trim_matches(',').is_empty()) else {
            return Err(Error::new(
                "specify a resource, such as pods or deploy/web; `phalanx api-resources` lists the available types",
            ));
        };
        // An empty name would address the whole collection: `delete pod "$NAME"` must not empty a namespace.
        if names.iter().any(String::is_empty) {
            return Err(Error::new("resource name may not be empty"));
        }
        let mut targets = Vec::new();
        for kind in kinds.split(',').filter(|k| !k.is_empty()) {
            let members = self.category(kind);
            if members.is_empty() {
                targets.push(Target::new(self.resolve(kind)?.clone(), names.to_vec()));
            } else {
                targets.extend(members.into_iter().map(|r| Target::new(r.clone(), names.to_vec())));
            }
        }
        Ok(targets)
    }
}

/// A resource and the names of the selected objects. No names means all objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub resource: Resource,
    pub names: Vec<String>,
    /// Whether the names come from manifests. A selector then filters them; with typed names it is an error.
    pub in_manifest: bool,
}

impl Target {
    /// Creates a target from command line arguments.
    pub fn new(resource: Resource, names: Vec<String>) -> Self {
        Self { resource, names, in_manifest: false }
    }
}

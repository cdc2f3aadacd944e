//! Every annotation, label, taint and class below `phalanx.dev`, with who may write it. `docs/reference/annotations.md` has the
//! same table for users.
//!
//! Pure. A change that the writer may not make is undone instead of rejected, like a status that is sent with its
//! object. So an object that was read from a cluster can always be applied or replaced.

use serde_json::Value;

use self::Place::{Annotation, Class, Condition, Finalizer, Label, Taint};
use self::Writers::{Cluster, Users, UsersAndNode};
use crate::fields::{entries, items, replace};
use crate::meta::REPLACES;
use crate::service::BALANCED;
use crate::{Kind, Object, meta};

const ANY_KIND: &str = "any";

/// A name that ends with `/` stands for all names with that prefix.
const KEYS: &[Key] = &[
    key("phalanx.dev/runtime-handler", Annotation, "Pod", Cluster),
    key("phalanx.dev/exclusive-default", Annotation, "Pod", Cluster),
    key("phalanx.dev/displaced", Annotation, "Pod", Cluster),
    key(REPLACES, Annotation, "Pod", Cluster),
    key(meta::SUSPECT, Condition, "Pod", Cluster),
    key(meta::SUSPECT, Condition, "Node", Cluster),
    key("phalanx.dev/load-balancer-address", Annotation, "Service", Cluster),
    key("phalanx.dev/load-balancer-node", Annotation, "Service", Cluster),
    key("phalanx.dev/Announced", Condition, "Service", Cluster),
    key("phalanx.dev/dns-settings", Annotation, "Service", Cluster),
    key("phalanx.dev/history", Label, "Event", Cluster),
    key("phalanx.dev/runtime", Label, "Node", UsersAndNode),
    key("runtime.phalanx.dev/", Label, "Node", UsersAndNode),
    key("phalanx.dev/ingress", Label, "Node", UsersAndNode),
    key("phalanx.dev/started-by", Label, "Node", UsersAndNode),
    key("phalanx.dev/node-labels", Annotation, "Node", UsersAndNode),
    key("phalanx.dev/tasks", Annotation, "Node", UsersAndNode),
    key("phalanx.dev/task-version", Annotation, "Node", UsersAndNode),
    key("phalanx.dev/only-tasks", Annotation, "Node", UsersAndNode),
    key("phalanx.dev/suspect-after", Annotation, "Node", Users),
    key("phalanx.dev/suspect-after-max", Annotation, "Node", Users),
    key("phalanx.dev/keep-endpoints-for", Annotation, "Node", Users),
    key("phalanx.dev/evict-after", Annotation, "Node", Users),
    key(meta::NOT_READY_AT_ONCE, Annotation, "Node", Users),
    key("phalanx.dev/simulated", Label, "Node", Users),
    key("phalanx.dev/simulated", Taint, "Node", UsersAndNode),
    key("phalanx.dev/exclusive", Annotation, "Pod", Users),
    key(meta::NOT_READY_AFTER, Annotation, "Pod", Users),
    key(meta::OFFLINE_START, Annotation, "Pod", Users),
    key(meta::RESET_AFTER, Annotation, "Service", Users),
    key(meta::SILENT_REPLICAS, Annotation, "EndpointSlice", Cluster),
    key(meta::EXTRA_REPLICA, Annotation, ANY_KIND, Users),
    key("landlock.phalanx.dev/", Annotation, "Pod", Users),
    key("phalanx.dev/user", Annotation, "Pod", Users),
    key("phalanx.dev/fill-volumes", Annotation, "Pod", Users),
    key("phalanx.dev/file-owners", Annotation, "Pod", Users),
    key("phalanx.dev/task-reports-readiness", Annotation, "Pod", Users),
    key("phalanx.dev/gang", Label, "Pod", Users),
    key("phalanx.dev/gang-size", Label, "Pod", Users),
    key("phalanx.dev/dns-spellings", Annotation, "Service", Users),
    key("phalanx.dev/retry-refused", Annotation, "Service", Users),
    key("phalanx.dev/all-ports", Annotation, "Service", Users),
    key("phalanx.dev/resolves-to", Annotation, "Service", Users),
    key(meta::NETWORKS, Annotation, "Service", Users),
    key(meta::ISOLATED, Annotation, "Service", Users),
    key(meta::INTERNAL_ONLY, Annotation, "Service", Users),
    key(meta::JOINABLE, Annotation, "Service", Cluster),
    key("phalanx.dev/compose-run", Label, "Pod", Users),
    key("phalanx.dev/may-complete", Annotation, "Pod", Users),
    key("phalanx.dev/run-once", Annotation, "Pod", Users),
    key("phalanx.dev/ulimits", Annotation, "Pod", Users),
    key("phalanx.dev/completed-tasks", Annotation, ANY_KIND, Users),
    key("phalanx.dev/await-ports", Annotation, "Pod", Users),
    key("phalanx.dev/node-paths", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/earlier-tokens", Annotation, "Secret", Users),
    key("phalanx.dev/directory-made", Annotation, "PersistentVolume", Users),
    key("phalanx.dev/local-path", Finalizer, "PersistentVolume", Users),
    key("phalanx.dev/backup", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/backup", Annotation, "StorageClass", Users),
    key("phalanx.dev/backup-command", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/backup-command", Annotation, "StorageClass", Users),
    key("phalanx.dev/backup-stop", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/backup-stop", Annotation, "StorageClass", Users),
    key("phalanx.dev/backup-pause", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/backup-pause", Annotation, "StorageClass", Users),
    key("phalanx.dev/backup-now", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/restore", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/restore-node", Annotation, "PersistentVolumeClaim", Users),
    key("phalanx.dev/backup-status", Annotation, "PersistentVolumeClaim", Cluster),
    key("phalanx.dev/data-status", Annotation, "PersistentVolumeClaim", Cluster),
    key("phalanx.dev/stopped-pods", Annotation, "PersistentVolumeClaim", Cluster),
    key("phalanx.dev/lineage", Annotation, "PersistentVolume", Cluster),
    key("phalanx.dev/last-claim", Annotation, "PersistentVolume", Cluster),
    key("phalanx.dev/screened", Annotation, "PersistentVolume", Cluster),
    key("phalanx.dev/lost", Annotation, "PersistentVolume", Users),
    key("phalanx.dev/move-to", Annotation, "PersistentVolume", Users),
    key("phalanx.dev/transfer", Annotation, "PersistentVolume", Cluster),
    key("phalanx.dev/transfer", Finalizer, "PersistentVolume", Users),
    key("phalanx.dev/paused", Annotation, "PersistentVolume", Cluster),
    key("phalanx.dev/replication", Annotation, "PersistentVolume", Cluster),
    key("phalanx.dev/continue-on", Annotation, "PersistentVolume", Users),
    key("phalanx.dev/replicated", Finalizer, "PersistentVolume", Users),
    key("phalanx.dev/replication-sites", Annotation, "PersistentVolumeClaim", Cluster),
    key("phalanx.dev/earlier-backups", Annotation, "Namespace", Users),
    key("phalanx.dev/restored-at", Annotation, "Namespace", Cluster),
    key("phalanx.dev/volume-directory", Annotation, "Node", UsersAndNode),
    key("phalanx.dev/auto-rollback", Annotation, ANY_KIND, Users),
    key("phalanx.dev/rollback-monitor", Annotation, ANY_KIND, Users),
    key("phalanx.dev/follow-config", Annotation, ANY_KIND, Users),
    key("phalanx.dev/complete", Annotation, ANY_KIND, Users),
    key("phalanx.dev/config", Annotation, ANY_KIND, Users),
    key("phalanx.dev/declaration", Annotation, ANY_KIND, Users),
    key("phalanx.dev/compose-project", Label, ANY_KIND, Users),
    key("phalanx.dev/compose-service", Label, ANY_KIND, Users),
    key("phalanx.dev/compose-volumes", Label, ANY_KIND, Users),
    key("phalanx.dev/compose-directory", Annotation, ANY_KIND, Users),
    key("phalanx.dev/compose-revision", Annotation, ANY_KIND, Users),
    key("phalanx.dev/compose-depends-on", Annotation, ANY_KIND, Users),
    key("phalanx.dev/release", Annotation, ANY_KIND, Cluster),
    key("phalanx.dev/release", Label, ANY_KIND, Users),
    key("phalanx.dev/public-address", Annotation, "IngressClass", Users),
    key("phalanx.dev/trusted-proxies", Annotation, "IngressClass", Users),
    key("phalanx.dev/proxy-protocol", Annotation, "IngressClass", Users),
    key("phalanx.dev/max-connections", Annotation, "IngressClass", Users),
    key("phalanx.dev/max-connections-per-client", Annotation, "IngressClass", Users),
    key("phalanx.dev/memory-limit", Annotation, "IngressClass", Users),
    key("phalanx.dev/drain-timeout", Annotation, "IngressClass", Users),
    key("phalanx.dev/access-log", Annotation, "IngressClass", Users),
    key("phalanx.dev/ssl-redirect", Annotation, "IngressClass", Users),
    key("phalanx.dev/share-hosts-with", Annotation, "Ingress", Users),
    key("phalanx.dev/share-login-with", Annotation, "Service", Users),
    key("phalanx.dev/withheld", Annotation, "Ingress", Cluster),
    key("phalanx.dev/acme-server", Annotation, "IngressClass", Users),
    key("phalanx.dev/acme-email", Annotation, "IngressClass", Users),
    key("phalanx.dev/acme-ca", Annotation, "IngressClass", Users),
    key("phalanx.dev/acme-challenges", Annotation, "IngressClass", Cluster),
    key("phalanx.dev/acme-issuer", Annotation, "Secret", Users),
    key("phalanx.dev/acme-checksum", Annotation, "Secret", Users),
    key("phalanx.dev/acme-order", Label, "Secret", Users),
    key("phalanx.dev/load-balancer", Class, "Service", Users),
    key("phalanx.dev/nodes", Class, "Service", Users),
    key("phalanx.dev/ingress", Class, "IngressClass", Users),
    key("phalanx.dev/local-path", Class, "StorageClass", Users),
    key("phalanx.dev/replicated", Class, "StorageClass", Users),
];

/// Who makes a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// A client of the API, including an administrator.
    User,
    Node,
    /// A part of the control plane.
    Cluster,
}

/// Undoes the changes from `old` to `new` that `writer` may not make. `old` is null for a create. Returns a warning for
/// each value that was discarded.
pub fn enforce(kind: &Kind, writer: Writer, old: &Object, new: &mut Object) -> Vec<String> {
    // A controller's pod has the metadata of a user's template, and a mirror pod that of a user's file.
    let controller = meta::controller(new).filter(|_| old.is_null() && kind.is("", "Pod"));
    let is_replica = writer == Writer::Cluster
        && controller.is_some_and(|owner| owner["kind"] == "ReplicaSet" || owner["kind"] == "ReplicationController");
    let writer = if controller.is_some() { Writer::User } else { writer };

    let mut warnings = Vec::new();
    for key in KEYS.iter().filter(|key| !key.allows(writer) && key.applies_to(kind)) {
        // These controllers set it themselves, and never copy it.
        if is_replica && key.name == REPLACES {
            continue;
        }
        let discarded = match key.place {
            Annotation => key.restore("annotations", old, new),
            Label => key.restore("labels", old, new),
            Condition => key.restore_condition(old, new),
            // A node cannot write these objects, or change its taints.
            Class | Finalizer | Taint => false,
        };
        if discarded {
            let who = if key.writers == Cluster { "the control plane" } else { "a user" };
            warnings.push(format!("the value of {} is ignored: only {who} may set it", key.name));
        }
    }
    warnings
}

/// Whether objects of every kind may have this key.
pub(crate) fn is_for_any_kind(name: &str) -> bool {
    KEYS.iter().any(|key| key.kind == ANY_KIND && key.matches(name))
}

#[derive(Clone, Copy, Debug)]
enum Place {
    Annotation,
    Label,
    Taint,
    Class,
    Condition,
    Finalizer,
}

/// Who may write a key. The control plane always may, and users need permission to write the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writers {
    Cluster,
    Users,
    UsersAndNode,
}

struct Key {
    name: &'static str,
    place: Place,
    /// The kind on which it has an effect.
    kind: &'static str,
    writers: Writers,
}

const fn key(name: &'static str, place: Place, kind: &'static str, writers: Writers) -> Key {
    Key { name, place, kind, writers }
}

impl Key {
    fn allows(&self, writer: Writer) -> bool {
        match writer {
            Writer::Cluster => true,
            Writer::User => self.writers != Cluster,
            Writer::Node => self.writers == UsersAndNode,
        }
    }

    fn applies_to(&self, kind: &Kind) -> bool {
        self.kind == ANY_KIND || (kind.custom.is_none() && self.kind == kind.kind)
    }

    fn matches(&self, name: &str) -> bool {
        name == self.name || (self.name.ends_with('/') && name.starts_with(self.name))
    }

    /// Restores this key in a map of the metadata. Returns whether that discards a value.
    fn restore(&self, field: &str, old: &Object, new: &mut Object) -> bool {
        let own = |object: &Object| -> Vec<(String, Value)> {
            let own = entries(&object["metadata"][field]).iter().filter(|(name, _)| self.matches(name));
            own.map(|(name, value)| (name.clone(), value.clone())).collect()
        };
        let stored = own(old);
        let written = own(new);
        if stored == written {
            return false;
        }

        let map = meta::child_mut(&mut new["metadata"], field);
        map.retain(|name, _| !self.matches(name));
        map.extend(stored);
        if map.is_empty() {
            meta::metadata_mut(new).remove(field);
        }
        !written.is_empty()
    }

    /// Restores this condition, and for a Service the address that it makes a node announce. Returns whether that
    /// discards a condition.
    fn restore_condition(&self, old: &Object, new: &mut Object) -> bool {
        let split = |object: &Object| -> (Vec<Value>, Vec<Value>) {
            items(&object["status"]["conditions"]).iter().cloned().partition(|one| one["type"] == self.name)
        };
        let (stored, _) = split(old);
        let (written, mut conditions) = split(new);
        // Without the condition, a node announces an address that matches the annotation.
        let address = new["status"]["loadBalancer"]["ingress"][0]["ip"].as_str();
        let is_annotated = address.is_some() && address == meta::annotation(old, BALANCED);
        if self.kind == "Service" && (!stored.is_empty() || is_annotated) {
            meta::child_mut(new, "status").insert("loadBalancer".to_owned(), old["status"]["loadBalancer"].clone());
        }
        if stored == written {
            return false;
        }

        conditions.extend(stored);
        let conditions = if conditions.is_empty() { Value::Null } else { conditions.into() };
        replace(&mut new["status"], "conditions", conditions);
        !written.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use regex::Regex;
    use serde_json::json;

    use super::*;
    use crate::Kinds;

    const HERE: &str = env!("CARGO_MANIFEST_DIR");

    /// Collects the matches in all source files. containerd's keys are on its own objects, not on the API's.
    fn find(pattern: &Regex, dir: &Path, found: &mut BTreeSet<String>) {
        for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() && !path.ends_with("containerd") {
                find(pattern, &path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "js") {
                let text = fs::read_to_string(&path).unwrap();
                let lines = text.lines().filter(|line| line.contains("phalanx.dev"));
                found.extend(lines.flat_map(|line| pattern.find_iter(line)).map(|name| name.as_str().to_owned()));
            }
        }
    }

    #[test]
    fn every_key_in_the_source_is_in_the_table() {
        let pattern = Regex::new(r"([a-z-]+\.)*phalanx\.dev/[A-Za-z0-9{-]+|([a-z-]+\.)+phalanx\.dev/").unwrap();
        let mut found = BTreeSet::new();
        find(&pattern, &Path::new(HERE).join("../.."), &mut found);
        assert!(found.contains(meta::EXCLUSIVE));

        // A name with a version is an API group.
        found.retain(|name| !name.ends_with("/v1") && !KEYS.iter().any(|key| key.matches(name)));
        assert!(found.is_empty(), "add these to `KEYS` and to docs/reference/annotations.md: {found:?}");
    }

    #[test]
    fn the_manual_has_the_same_table() {
        let page = fs::read_to_string(Path::new(HERE).join("../../../docs/reference/annotations.md")).unwrap();
        let mut documented = BTreeSet::new();
        for row in page.lines().filter(|line| line.starts_with("| `")) {
            let cells: Vec<&str> = row.split(" | ").collect();
            for name in cells[0].split('`').skip(1).step_by(2) {
                documented.insert(format!("{} {}", name.trim_end_matches('*'), cells[1..4].join(" ")));
            }
        }

        let listed = KEYS.iter().map(|key| {
            let writers = match key.writers {
                Cluster => "Control plane",
                Users => "Users",
                UsersAndNode => "Users, the node",
            };
            format!("{} {:?} {} {writers}", key.name, key.place, key.kind)
        });
        assert_eq!(documented, listed.collect());
    }

    #[test]
    fn only_its_writers_can_add_change_or_remove_a_key() {
        let kinds = Kinds::builtin();
        for key in KEYS {
            let field = match key.place {
                Annotation => "annotations",
                Label => "labels",
                _ => continue,
            };
            let group = match key.kind {
                "EndpointSlice" => "discovery.k8s.io",
                "Ingress" | "IngressClass" => "networking.k8s.io",
                "StorageClass" => "storage.k8s.io",
                _ => "",
            };
            let kind = kinds.by_kind(group, "v1", if key.kind == ANY_KIND { "Pod" } else { key.kind }).unwrap();
            let without = json!({"metadata": {}});
            let [first, second] = ["1", "2"].map(|value| json!({"metadata": {field: {key.name: value}}}));
            let rights = [
                (Writer::Cluster, true),
                (Writer::User, key.writers != Cluster),
                (Writer::Node, key.writers == UsersAndNode),
            ];

            for (writer, may) in rights {
                for (old, written) in [(&without, &first), (&first, &second), (&first, &without)] {
                    let mut new = written.clone();
                    enforce(kind, writer, old, &mut new);
                    assert_eq!(&new, if may { written } else { old }, "{} by {writer:?}", key.name);
                }
            }
        }
    }

    #[test]
    fn a_user_cannot_activate_an_address_that_an_earlier_version_let_them_annotate() {
        let kinds = Kinds::builtin();
        let old = json!({"metadata": {"annotations": {BALANCED: "192.0.2.9"}}, "status": {"loadBalancer": {}}});
        let mut new = old.clone();
        new["status"]["loadBalancer"] = json!({"ingress": [{"ip": "192.0.2.9"}]});

        enforce(kinds.by_kind("", "v1", "Service").unwrap(), Writer::User, &old, &mut new);
        assert_eq!(new, old);
    }

    #[test]
    fn only_the_control_plane_sets_or_clears_suspicion() {
        let kinds = Kinds::builtin();
        let calm = json!({"metadata": {}, "status": {"conditions": [{"type": "Ready"}]}});
        let suspect = json!({"metadata": {}, "status": {"conditions": [{"type": "Ready"}, {"type": meta::SUSPECT}]}});
        for kind in ["Pod", "Node"].map(|kind| kinds.by_kind("", "v1", kind).unwrap()) {
            for writer in [Writer::User, Writer::Node, Writer::Cluster] {
                for (old, new) in [(&calm, &suspect), (&suspect, &calm)] {
                    let mut written = new.clone();
                    enforce(kind, writer, old, &mut written);
                    assert_eq!(&written, if writer == Writer::Cluster { new } else { old });
                }
            }
        }
    }
}

//! Decides which StorageClass or IngressClass is the default, and which one an object has chosen.
//!
//! Pure. Shared by admission, quotas and the volume controller.

use std::cmp::Reverse;

use crate::{Object, meta};

/// A kind of class, and where objects reference it.
#[derive(Debug)]
pub struct Classes {
    /// The API group of the class.
    pub group: &'static str,
    /// The kind of the class.
    pub kind: &'static str,
    /// The spec field that references the class.
    pub field: &'static str,
    /// The annotation that referenced the class before the field existed.
    legacy: &'static str,
    /// Each of these annotations marks a default class.
    marks: &'static [&'static str],
}

/// The classes of PersistentVolumeClaims.
pub const STORAGE: Classes = Classes {
    group: "storage.k8s.io",
    kind: "StorageClass",
    field: "storageClassName",
    legacy: "volume.beta.kubernetes.io/storage-class",
    marks: &["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"],
};

/// The classes of Ingresses.
pub const INGRESS: Classes = Classes {
    group: "networking.k8s.io",
    kind: "IngressClass",
    field: "ingressClassName",
    legacy: "kubernetes.io/ingress.class",
    marks: &["ingressclass.kubernetes.io/is-default-class"],
};

impl Classes {
    /// The name of the default class. Of several, the newest wins, and within a second the lowest name.
    pub fn default_among<'a>(&self, classes: &'a [Object]) -> Option<&'a str> {
        let marked = classes.iter().filter(|class| self.is_marked(class));
        marked.min_by_key(|class| (Reverse(meta::creation_timestamp(class)), meta::name(class))).map(meta::name)
    }

    /// The class that an object names. An empty name opts out of the default.
    pub fn chosen_by<'a>(&self, object: &'a Object) -> Option<&'a str> {
        meta::annotation(object, self.legacy).or(object["spec"][self.field].as_str())
    }

    pub(crate) fn is_marked(&self, class: &Object) -> bool {
        self.marks.iter().any(|mark| meta::annotation(class, mark) == Some("true"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_newest_default_wins_and_then_the_lowest_name() {
        for (classes, mark) in [
            (STORAGE, "storageclass.kubernetes.io/is-default-class"),
            (STORAGE, "storageclass.beta.kubernetes.io/is-default-class"),
            (INGRESS, "ingressclass.kubernetes.io/is-default-class"),
        ] {
            let class = |name: &str, second: u8, value: &str| {
                let created = format!("2026-01-01T00:00:0{second}Z");
                json!({"metadata": {"name": name, "creationTimestamp": created, "annotations": {mark: value}}})
            };
            let all = [class("e", 3, "True"), class("a", 1, "true"), class("c", 2, "true"), class("b", 2, "true")];

            let winners = [1, 2, 3, 4].map(|count| classes.default_among(&all[..count]));
            assert_eq!(winners, [None, Some("a"), Some("c"), Some("b")], "{mark}");
        }
    }
}

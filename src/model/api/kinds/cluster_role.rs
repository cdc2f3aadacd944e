//! ClusterRole: permissions for cluster-scoped resources, and for all namespaces or those where it is bound.

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::items;
use crate::rbac::{self, form};
use crate::validate::{Causes, meta, names};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    example: "{rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]}",
    rules: Rules {
        name: names::path_segment,
        validate,
        columns: form::ROLE_COLUMNS,
        cells: form::role_cells,
        ..Rules::NONE
    },
    ..KindDef::new(rbac::GROUP, "v1", "ClusterRole", "clusterroles")
};

fn validate(role: &Object, causes: &mut Causes) {
    form::rules(role, true, causes);
    let gathers = &role["aggregationRule"];
    if gathers.is_null() {
        return;
    }
    let path = "aggregationRule.clusterRoleSelectors";
    let selectors = items(&gathers["clusterRoleSelectors"]);
    if selectors.is_empty() {
        causes.required(path, "at least one clusterRoleSelector required if aggregationRule is non-nil");
    }
    for (at, selector) in selectors.iter().enumerate() {
        let (path, before) = (format!("{path}[{at}]"), causes.len());
        meta::label_selector(selector, &path, causes);
        if causes.len() > before {
            causes.invalid(path, selector, "invalid label selector");
        }
    }
}

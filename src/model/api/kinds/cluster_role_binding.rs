//! ClusterRoleBinding: grants a ClusterRole across the whole cluster.

use super::{KindDef, Rules};
use crate::rbac::{self, form};
use crate::validate::names;

pub static KIND: KindDef = KindDef {
    namespaced: false,
    example: "{roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}}",
    rules: Rules {
        name: names::path_segment,
        defaults: form::binding_defaults,
        validate: |binding, causes| form::binding(binding, true, causes),
        validate_update: form::binding_update,
        columns: &form::binding_columns(
            "ClusterRoleBinding.roleRef",
            [
                "Users in the clusterRoleBinding",
                "Groups in the clusterRoleBinding",
                "ServiceAccounts in the clusterRoleBinding",
            ],
        ),
        cells: form::binding_cells,
        ..Rules::NONE
    },
    ..KindDef::new(rbac::GROUP, "v1", "ClusterRoleBinding", "clusterrolebindings")
};

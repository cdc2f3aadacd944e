//! RoleBinding: grants a role within one namespace.

use super::{KindDef, Rules};
use crate::rbac::{self, form};
use crate::validate::names;

pub static KIND: KindDef = KindDef {
    example: "{roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}}",
    rules: Rules {
        name: names::path_segment,
        defaults: form::binding_defaults,
        validate: |binding, causes| form::binding(binding, false, causes),
        validate_update: form::binding_update,
        columns: &form::binding_columns(
            "RoleBinding.roleRef",
            ["Users in the roleBinding", "Groups in the roleBinding", "ServiceAccounts in the roleBinding"],
        ),
        cells: form::binding_cells,
        ..Rules::NONE
    },
    ..KindDef::new(rbac::GROUP, "v1", "RoleBinding", "rolebindings")
};

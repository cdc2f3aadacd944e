//! Role: permissions within one namespace. A RoleBinding grants them.

use super::{KindDef, Rules};
use crate::rbac::{self, form};
use crate::validate::names;

pub static KIND: KindDef = KindDef {
    example: "{rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]}",
    rules: Rules {
        name: names::path_segment,
        validate: |role, causes| form::rules(role, false, causes),
        columns: form::ROLE_COLUMNS,
        cells: form::role_cells,
        ..Rules::NONE
    },
    ..KindDef::new(rbac::GROUP, "v1", "Role", "roles")
};

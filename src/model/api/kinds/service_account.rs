//! ServiceAccount: the identity with which a pod calls the API.

use super::{KindDef, SubDef};

pub static KIND: KindDef = KindDef {
    short_names: &["sa"],
    subresources: &[SubDef::new("token", "TokenRequest", &["create"]).of("authentication.k8s.io", "v1")],
    ..KindDef::new("", "v1", "ServiceAccount", "serviceaccounts")
};

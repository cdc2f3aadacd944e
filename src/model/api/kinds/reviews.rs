//! Reviews: authentication and authorization queries in the form of objects. They are answered immediately and never
//! stored.

use super::{KindDef, Rules};

const fn review(group: &'static str, kind: &'static str, plural: &'static str) -> KindDef {
    KindDef {
        namespaced: false,
        verbs: &["create"],
        rules: Rules { columns: &[], cells: |_| Vec::new(), ..Rules::NONE },
        ..KindDef::new(group, "v1", kind, plural)
    }
}

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

pub static SELF_SUBJECT: KindDef = review(AUTHENTICATION, "SelfSubjectReview", "selfsubjectreviews");
pub static TOKEN: KindDef = review(AUTHENTICATION, "TokenReview", "tokenreviews");
pub static LOCAL_ACCESS: KindDef =
    KindDef { namespaced: true, ..review(AUTHORIZATION, "LocalSubjectAccessReview", "localsubjectaccessreviews") };
pub static SELF_ACCESS: KindDef = review(AUTHORIZATION, "SelfSubjectAccessReview", "selfsubjectaccessreviews");
pub static SELF_RULES: KindDef = review(AUTHORIZATION, "SelfSubjectRulesReview", "selfsubjectrulesreviews");
pub static ACCESS: KindDef = review(AUTHORIZATION, "SubjectAccessReview", "subjectaccessreviews");

//! ValidatingWebhookConfiguration: webhooks that can reject requests.

use super::{KindDef, Rules, webhooks};

pub static KIND: KindDef = KindDef {
    categories: &["api-extensions"],
    namespaced: false,
    has_generation: true,
    example: "{webhooks: [{name: a.example.org, admissionReviewVersions: [v1], sideEffects: None, \
              clientConfig: {service: {namespace: default, name: nobody}}, rules: [{apiGroups: [example.org], \
              apiVersions: [v1], resources: [nothing], operations: [CREATE]}]}]}",
    rules: Rules {
        defaults: |configuration| webhooks::each_hook(configuration).for_each(webhooks::defaults),
        validate: webhooks::validate,
        columns: &webhooks::COLUMNS,
        cells: webhooks::cells,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new(
        "admissionregistration.k8s.io",
        "v1",
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    )
};

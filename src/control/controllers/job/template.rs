//! Builds a Job's pods from its template.
//!
//! Pure. Names, labels and variables are those of Kubernetes' job controller.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::core::Attempt;
use super::facts::{FAILURES, IGNORED_FAILURES, INDEX, TRACKING};
use crate::ownership::controller_reference;

/// The environment variable with a container's completion index.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The maximum length of a name before its random suffix.
const PREFIX_LEN_MAX: usize = 58;

/// A new pod of the Job, named after it, owned by it, and with the tracking finalizer.
pub(super) fn new_pod(job: &Job, attempt: Attempt) -> Pod {
    let template = job.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let (mut meta, mut spec) = (template.metadata.unwrap_or_default(), template.spec);
    let name = job.metadata.name.as_deref().unwrap_or_default();
    let mut generate_name = format!("{name}-");
    if let Some(index) = attempt.index {
        let end = format!("-{index}-");
        // Names of objects are ASCII.
        generate_name = format!("{}{end}", &name[..name.len().min(PREFIX_LEN_MAX - end.len())]);
        for texts in [&mut meta.labels, &mut meta.annotations] {
            texts.get_or_insert_default().insert(INDEX.to_owned(), index.to_string());
        }
        if let Some(spec) = &mut spec {
            spec.hostname = Some(format!("{name}-{index}"));
            spec.init_containers.iter_mut().flatten().chain(&mut spec.containers).for_each(add_index_env);
        }
    }
    if let Some((counted, ignored)) = attempt.failures {
        let annotations: &mut BTreeMap<String, String> = meta.annotations.get_or_insert_default();
        annotations.insert(FAILURES.to_owned(), counted.to_string());
        if ignored > 0 {
            annotations.insert(IGNORED_FAILURES.to_owned(), ignored.to_string());
        }
    }
    let mut finalizers = meta.finalizers.unwrap_or_default();
    // A template that was copied from a pod already has the finalizer.
    finalizers.retain(|finalizer| finalizer != TRACKING);
    finalizers.push(TRACKING.to_owned());
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(generate_name),
            namespace: job.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: Some(finalizers),
            owner_references: Some(vec![controller_reference("batch/v1", "Job", &job.metadata)]),
            ..ObjectMeta::default()
        },
        spec,
        status: None,
    }
}

fn add_index_env(container: &mut Container) {
    let variables = container.env.get_or_insert_default();
    if variables.iter().all(|variable| variable.name != INDEX_VARIABLE) {
        let field = ObjectFieldSelector { field_path: format!("metadata.labels['{INDEX}']"), api_version: None };
        variables.push(EnvVar {
            name: INDEX_VARIABLE.to_owned(),
            value: None,
            value_from: Some(EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() }),
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_gets_its_index_in_its_name_label_hostname_and_env() {
        let container = |name: &str| json!({"name": name, "image": "i"});
        let job: Job = serde_json::from_value(json!({
            "metadata": {"name": "j", "namespace": "n", "uid": "u"},
            "spec": {"template": {"metadata": {"labels": {"a": "b"}},
                "spec": {"initContainers": [container("first")], "containers": [container("main")]}}},
        }))
        .unwrap();
        let pod = new_pod(&job, Attempt { index: Some(3), failures: Some((2, 0)) });
        let pod = serde_json::to_value(pod).unwrap();
        let (meta, spec) = (&pod["metadata"], &pod["spec"]);
        assert_eq!((&meta["generateName"], &spec["hostname"]), (&json!("j-3-"), &json!("j-3")));
        assert_eq!(meta["labels"], json!({"a": "b", "batch.kubernetes.io/job-completion-index": "3"}));
        assert_eq!(meta["annotations"][FAILURES], "2");
        assert_eq!(meta["finalizers"], json!([TRACKING]));
        for containers in ["initContainers", "containers"] {
            let variable = &spec[containers][0]["env"][0];
            assert_eq!(variable["name"], "JOB_COMPLETION_INDEX");
            let field = "metadata.labels['batch.kubernetes.io/job-completion-index']";
            assert_eq!(variable["valueFrom"]["fieldRef"]["fieldPath"], field);
        }
        let plain = new_pod(&job, Attempt::default());
        assert_eq!((plain.metadata.generate_name.as_deref(), plain.metadata.annotations), (Some("j-"), None));
        assert_eq!(plain.spec.unwrap().containers[0].env, None);
    }
}

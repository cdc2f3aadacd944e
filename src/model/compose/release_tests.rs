//! Tests of builds, recorded digests and updates.

use serde_json::{Value, json};

use crate::digests::{self, Digests, Loaded};
use crate::tests::{project, web};
use crate::{Need, SERVICE, live, upgrade};

fn loaded(digest: &str) -> Loaded {
    [("a".to_owned(), Digests { manifest: digest.to_owned(), index: Some(format!("index-{digest}")) })].into()
}

fn with_digest(keys: &str, digest: &str) -> Value {
    let mut workload = web(keys).unwrap().last().clone();
    digests::record(&mut workload, &loaded(digest));
    workload
}

#[test]
fn builds_are_merged_and_named_as_by_compose() {
    let converted = project(&[
        ("compose.yaml", "{include: [api/c.yaml], services: {my_web: {build: ./app}}}"),
        ("compose.override.yaml", "services: {my_web: {build: {args: [A=1, SET, UNSET], dockerfile: D, pull: true}}}"),
        ("api/c.yaml", "services: {api: {build: {target: prod}}}"),
    ])
    .unwrap();

    let [api, web] = &converted.builds[..] else { panic!("{converted:?}") };
    assert!(api.recipe.context.ends_with("Shop/api") && api.recipe.target.as_deref() == Some("prod"));
    assert!(web.recipe.dockerfile.as_ref().unwrap().ends_with("Shop/app/D"));
    assert_eq!(json!(web.recipe.args), json!({"A": "1", "SET": "shell"}));
    assert_eq!((web.image.as_str(), web.need), ("shop-my_web", Need::OnlySource));
    assert_eq!(converted.container()["imagePullPolicy"], "Never");
    assert!(matches!(&converted.warnings[..], [one] if one.contains("build.pull: ignored")), "{converted:?}");
}

#[test]
fn the_pull_policy_decides_whether_a_named_image_is_built() {
    for (keys, need) in [
        ("build: .", Some(Need::Optional)),
        ("build: ., pull_policy: build", Some(Need::Requested)),
        ("build: ., pull_policy: missing", None),
        ("build: {ssh: [default]}", None),
    ] {
        let converted = web(keys).unwrap();
        assert_eq!(converted.builds.first().map(|build| build.need), need, "{keys}");
        assert_eq!(converted.warnings.is_empty(), need.is_some(), "{keys}");
    }
}

#[test]
fn a_job_runs_again_only_for_another_digest() {
    let job = |digest| with_digest("restart: 'no'", digest);
    assert_eq!(job("1")["spec"]["template"]["spec"]["containers"][0]["image"], "a@1");
    assert!(live::must_rerun(&job("1"), &job("2")) && !live::must_rerun(&job("1"), &job("1")));
}

#[test]
fn recorded_digests_are_reused_only_for_the_same_definition() {
    let live = with_digest("", "1");
    assert_eq!(digests::recorded(&live, web("").unwrap().last())["a"].manifest, "1");
    assert!(digests::recorded(&live, web("command: b").unwrap().last()).is_empty());
}

#[test]
fn a_workload_without_digests_stays_until_its_image_changes() {
    for (keys, service, running, stays) in [
        ("", "web", "a@1", true),
        ("", "web", "a@index-1", true),
        ("", "web", "a@0", false),
        ("", "web", "", false),
        ("restart: 'no'", "other", "a@1", true),
        ("restart: 'no'", "other", "a@0", false),
    ] {
        let workload = web(keys).unwrap().last().clone();
        let pod = json!({
            "metadata": {"labels": {SERVICE: service}},
            "spec": {"containers": [{"name": "c", "image": "a"}]},
            "status": {"containerStatuses": [{"name": "c", "imageID": running}]},
        });
        assert_eq!(digests::runs_already(&workload, &workload, &loaded("1"), &[pod]), stays, "{keys} {running}");
    }
}

#[test]
fn rollback_starts_first_unless_that_is_excluded() {
    for (port, order, surge) in [("81:80", "", 1), ("81:80", "stop-first", 0), ("127.0.0.1:81:80", "", 0)] {
        let update = format!("failure_action: rollback, monitor: 1m, order: '{order}'");
        let converted = web(&format!("ports: ['{port}'], deploy: {{update_config: {{{update}}}}}")).unwrap();
        assert_eq!(converted.last()["spec"]["strategy"]["rollingUpdate"]["maxSurge"], surge);
        assert_eq!(converted.last()["metadata"]["annotations"]["phalanx.dev/rollback-monitor"], "60");
    }
}

#[test]
fn the_handover_alone_replaces_no_pod() {
    let ports = "ports: ['81:80', '53:53/udp'], expose: [9], restart: always";
    let live = web(ports).unwrap().last().clone();
    let mut wanted =
        web(&format!("{ports}, deploy: {{update_config: {{order: start-first}}}}")).unwrap().last().clone();
    assert_eq!(wanted["spec"]["template"]["metadata"]["annotations"]["phalanx.dev/await-ports"], "80");

    upgrade::adapt(&mut wanted, &[&live]);
    assert_eq!(wanted["spec"]["template"], live["spec"]["template"]);
}

#[test]
fn host_gateway_is_the_node() {
    let converted = web("extra_hosts: ['laptop:host-gateway', 'host.docker.internal:host-gateway']").unwrap();
    assert_eq!(converted.pod()["hostAliases"], json!([{"ip": "169.254.1.1", "hostnames": ["laptop"]}]));
    assert!(converted.warnings.is_empty());
}

#[test]
fn with_rollback_a_published_port_must_open() {
    for (keys, awaited) in
        [("ports: [80]", "required:80"), ("expose: [80]", "80"), ("ports: [80], healthcheck: {disable: true}", "80")]
    {
        let converted = web(&format!("{keys}, deploy: {{update_config: {{failure_action: rollback}}}}")).unwrap();
        assert_eq!(converted.last()["spec"]["template"]["metadata"]["annotations"]["phalanx.dev/await-ports"], awaited);
    }
}

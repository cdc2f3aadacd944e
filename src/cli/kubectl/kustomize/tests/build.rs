//! Builds whole kustomizations from in-memory files. The expected output was compared with Kustomize's tests and
//! documentation.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

use serde_json::{Value, json};

use crate::kustomize::build::build;
use crate::kustomize::files::Files;

/// File contents by absolute path.
struct Memory(BTreeMap<PathBuf, Vec<u8>>);

impl Memory {
    fn of(files: &[(&str, &str)]) -> Self {
        Self(files.iter().map(|(path, text)| (PathBuf::from(path), text.as_bytes().to_vec())).collect())
    }
}

impl Files for Memory {
    fn real(&self, path: &Path) -> io::Result<PathBuf> {
        let mut real = PathBuf::from("/");
        for part in path.components() {
            match part {
                Component::ParentDir => {
                    real.pop();
                }
                Component::Normal(name) => real.push(name),
                _ => {}
            }
        }
        match self.0.keys().any(|file| file.starts_with(&real)) {
            true => Ok(real),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn is_dir(&self, path: &Path) -> bool {
        !self.0.contains_key(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.0.get(path).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

const DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  template:
    metadata: {labels: {app: web}}
    spec:
      serviceAccountName: runner
      containers:
      - name: web
        image: nginx:1
        args: [a]
        envFrom: [{configMapRef: {name: settings}}, {secretRef: {name: elsewhere}}]
      volumes:
      - {name: settings, configMap: {name: settings}}
";
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {ports: [{port: 80}]}
";
const ACCOUNT: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: runner}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: runner}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: runner, namespace: default}]
";
const BASE: &str = "
resources: [deployment.yaml, service.yaml, account.yaml]
configMapGenerator:
- name: settings
  literals: [foo=bar]
";

/// The objects of `/top`, with the base above beside it.
fn built(files: &[(&str, &str)]) -> Result<Vec<Value>, String> {
    let base = [
        ("/base/kustomization.yaml", BASE),
        ("/base/deployment.yaml", DEPLOYMENT),
        ("/base/service.yaml", SERVICE),
        ("/base/account.yaml", ACCOUNT),
    ];
    let memory = Memory::of(&[&base[..], files].concat());
    let documents = build(&memory, Path::new("/top")).map_err(|error| error.to_string())?;
    Ok(documents.into_iter().map(|document| document.object).collect())
}

fn over_base(kustomization: &str) -> Result<Vec<Value>, String> {
    let text = format!("resources: [../base]\n{kustomization}");
    built(&[("/top/kustomization.yaml", text.as_str())])
}

fn find<'a>(objects: &'a [Value], kind: &str) -> &'a Value {
    objects.iter().find(|object| object["kind"] == kind).expect("there is one")
}

#[test]
fn renaming_an_object_updates_all_references_to_it() {
    let objects = over_base("namePrefix: a-\nnameSuffix: -z\nnamespace: shop\n").expect("built");
    let kinds: Vec<&str> = objects.iter().filter_map(|object| object["kind"].as_str()).collect();
    assert_eq!(kinds, ["ServiceAccount", "ClusterRoleBinding", "ConfigMap", "Service", "Deployment"]);
    let deployment = find(&objects, "Deployment");
    assert_eq!(deployment["metadata"], json!({"name": "a-web-z", "namespace": "shop"}));
    let pod = &deployment["spec"]["template"]["spec"];
    assert_eq!(pod["serviceAccountName"], "a-runner-z");
    let settings = "a-settings-z-798k5k7g9f";
    assert_eq!(find(&objects, "ConfigMap")["metadata"]["name"], settings);
    assert_eq!(pod["volumes"][0]["configMap"]["name"], settings);
    assert_eq!(pod["volumes"][0]["name"], "settings");
    assert_eq!(pod["containers"][0]["envFrom"][0]["configMapRef"]["name"], settings);
    assert_eq!(pod["containers"][0]["envFrom"][1]["secretRef"]["name"], "elsewhere");
    let binding = find(&objects, "ClusterRoleBinding");
    assert_eq!(binding["metadata"], json!({"name": "a-runner-z"}));
    assert_eq!(binding["subjects"][0], json!({"kind": "ServiceAccount", "name": "a-runner-z", "namespace": "shop"}));
    assert_eq!(binding["roleRef"]["name"], "view");
}

#[test]
fn copies_of_one_base_do_not_mix() {
    let objects = built(&[
        ("/one/kustomization.yaml", "resources: [../base]\nnamePrefix: one-\n"),
        ("/two/kustomization.yaml", "resources: [../base]\nnamePrefix: two-\n"),
        ("/top/kustomization.yaml", "resources: [../one, ../two]\nnamePrefix: all-\n"),
    ])
    .expect("built");
    let deployments: Vec<&Value> = objects.iter().filter(|object| object["kind"] == "Deployment").collect();
    for (deployment, copy) in deployments.iter().zip(["one", "two"]) {
        assert_eq!(deployment["metadata"]["name"], format!("all-{copy}-web"));
        let mounted = &deployment["spec"]["template"]["spec"]["volumes"][0]["configMap"]["name"];
        assert_eq!(*mounted, format!("all-{copy}-settings-798k5k7g9f"));
    }
    assert_eq!(deployments.len(), 2);
    let twice = [("/one/kustomization.yaml", "resources: [../base]\n")];
    let twice = [&twice[..], &[("/top/kustomization.yaml", "resources: [../base, ../one]\n")]].concat();
    assert!(
        built(&twice).expect_err("the same twice").contains("\"web\" is also defined in /top/../base/"),
        "{:?}",
        built(&twice)
    );
}

#[test]
fn labels_are_added_to_selectors_only_when_requested() {
    let objects = over_base("commonLabels: {team: a}\ncommonAnnotations: {note: b}\n").expect("built");
    let deployment = find(&objects, "Deployment");
    assert_eq!(deployment["spec"]["selector"], json!({"matchLabels": {"team": "a"}}));
    let metadata = json!({"labels": {"app": "web", "team": "a"}, "annotations": {"note": "b"}});
    assert_eq!(deployment["spec"]["template"]["metadata"], metadata);
    assert_eq!(find(&objects, "Service")["spec"]["selector"], json!({"team": "a"}));
    let objects = over_base("labels: [{pairs: {team: a}}]\n").expect("built");
    let deployment = find(&objects, "Deployment");
    assert_eq!(deployment["metadata"]["labels"], json!({"team": "a"}));
    assert_eq!(deployment["spec"]["selector"], Value::Null);
    assert_eq!(deployment["spec"]["template"]["metadata"]["labels"], json!({"app": "web"}));
}

#[test]
fn all_patch_formats_apply() {
    let objects = built(&[
        ("/mid/kustomization.yaml", "resources: [../base]\nnamePrefix: a-\n"),
        (
            "/top/kustomization.yaml",
            r#"
resources: [../mid]
patchesStrategicMerge: [containers.yaml]
patches:
- patch: |
    - {op: add, path: /spec/template/spec/containers/0/args/-, value: b}
  target: {kind: Deploy.*}
- patch: |
    $patch: delete
    apiVersion: v1
    kind: Service
    metadata: {name: web}
- target: {kind: Nothing}
  patch: '[{"op": "remove", "path": "/x"}]'
images: [{name: nginx, newTag: "2"}]
replicas: [{name: web, count: 3}]
"#,
        ),
        (
            "/top/containers.yaml",
            "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\nspec:\n  template:\n    spec:\n      containers:\n      \
             - {name: web, tty: true}\n      - {name: side, image: busybox}\n",
        ),
    ])
    .expect("built");
    assert!(objects.iter().all(|object| object["kind"] != "Service"));
    let deployment = find(&objects, "Deployment");
    assert_eq!((&deployment["metadata"]["name"], &deployment["spec"]["replicas"]), (&json!("a-web"), &json!(3)));
    let containers = &deployment["spec"]["template"]["spec"]["containers"];
    assert_eq!(containers[0]["image"], "nginx:2");
    assert_eq!(containers[0]["args"], json!(["a", "b"]));
    assert_eq!(containers[0]["tty"], true);
    assert_eq!(containers[1]["name"], "side");
}

#[test]
fn custom_objects_are_patched_too() {
    let custom =
        "apiVersion: example.com/v1\nkind: Shop\nmetadata: {name: a}\nspec: {list: [1, 2], gone: 1, stays: 2}\n";
    let patches = "resources: [shop.yaml]\npatches:\n- patch: |\n    apiVersion: example.com/v1\n    kind: Shop\n    \
                   metadata: {name: a}\n    spec: {list: [3], gone: null}\n\
                   - target: {name: a}\n  patch: |\n    - {op: replace, path: /spec/stays, value: 4}\n";
    let objects = built(&[("/top/kustomization.yaml", patches), ("/top/shop.yaml", custom)]).expect("built");
    assert_eq!(objects[0]["spec"], json!({"list": [3], "stays": 4}));
}

#[test]
fn generated_objects_are_merged_and_replaced_by_overlays() {
    let overlay = |behavior: &str| {
        let generator = format!("configMapGenerator: [{{name: settings, behavior: {behavior}, literals: [a=b]}}]\n");
        over_base(&generator).map(|objects| find(&objects, "ConfigMap")["data"].clone())
    };
    assert_eq!(overlay("merge"), Ok(json!({"a": "b", "foo": "bar"})));
    assert_eq!(overlay("replace"), Ok(json!({"a": "b"})));
    assert!(overlay("create").expect_err("there is one").contains("behavior must be merge or replace"));
    let objects = built(&[
        (
            "/top/kustomization.yaml",
            "generatorOptions: {disableNameSuffixHash: true, labels: {a: b}}\nsecretGenerator:\n\
             - {name: s, envs: [x.env], files: [y=z.txt], type: example.com/x, options: {immutable: true}}\n",
        ),
        ("/top/x.env", "\u{feff}# a remark\r\nUSER=me\r\n\r\n"),
        ("/top/z.txt", "hi"),
    ])
    .expect("built");
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "example.com/x", "immutable": true,
        "metadata": {"name": "s", "labels": {"a": "b"}}, "data": {"USER": "bWU=", "y": "aGk="},
    });
    assert_eq!(objects, [secret]);
}

#[test]
fn components_modify_existing_resources() {
    let component =
        "apiVersion: kustomize.config.k8s.io/v1alpha1\nkind: Component\nimages: [{name: nginx, newName: my}]\n";
    let top = "resources: [../base]\ncomponents: [../part]\nnamePrefix: a-\n";
    let files = [("/top/kustomization.yaml", top), ("/part/kustomization.yaml", component)];
    let objects = built(&files).expect("built");
    assert_eq!(find(&objects, "Deployment")["spec"]["template"]["spec"]["containers"][0]["image"], "my:1");
    let wrong = [("/top/kustomization.yaml", "resources: [../part]\n"), ("/part/kustomization.yaml", component)];
    assert!(built(&wrong).expect_err("a component").contains("list it in components"));
}

#[test]
fn values_are_copied_from_object_to_object() {
    let objects = over_base(
        "namePrefix: a-\nreplacements:\n- source: {kind: Service, name: web, fieldPath: metadata.name}\n  targets:\n  \
         - {select: {kind: Deployment}, fieldPaths: ['spec.template.spec.containers.[name=web].args.0']}\n",
    )
    .expect("built");
    assert_eq!(find(&objects, "Deployment")["spec"]["template"]["spec"]["containers"][0]["args"], json!(["a-web"]));
}

#[test]
fn windows_files_produce_the_same_output() {
    let text = "# a\tremark\nresources:\n- service.yaml\t# one\nnamePrefix: a-\n";
    let of = |text: &str, service: &str| {
        built(&[("/top/kustomization.yaml", text), ("/top/service.yaml", service)]).expect("built")
    };
    let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    assert_eq!(of(text, SERVICE), of(&windows(text), &windows(SERVICE)));
}

#[test]
fn build_errors_report_the_file_and_reason() {
    for (text, says) in [
        ("resources: [nowhere.yaml]\n", "/top/kustomization.yaml: nowhere.yaml does not exist"),
        ("resources: [https://example.com/a.yaml]\n", "remote resources are not supported"),
        ("resources: ['github.com/a/b?ref=v1']\n", "remote resources are not supported"),
        ("resources: [../base/service.yaml]\n", "is not in or below /top"),
        ("resources: [../top]\n", "this kustomization includes itself"),
        ("resources: [../none]\n", "../none does not exist"),
        ("resources: [../base]\npatches: [{patch: 'a: b'}]\n", "a patch needs apiVersion, kind and metadata.name"),
        (
            "resources: [../base]\npatches:\n- target: {kind: Service}\n  patch: '[{\"op\": \"remove\", \"path\": \"/x\"}]'\n",
            "operation 1 (remove /x) cannot be applied to Service \"web\"",
        ),
        (
            "resources: [../base]\npatches:\n- patch: '{apiVersion: v1, kind: Service, metadata: {name: web, namespace: b}}'\n",
            "there is no Service \"web\" of v1 in namespace b to patch; there is one of v1 in namespace default",
        ),
        ("resources: [../base]\nreplicas: [{name: x, count: 1}]\n", "is named \"x\""),
    ] {
        let error = built(&[("/top/kustomization.yaml", text)]).expect_err(text);
        assert!(error.contains(says), "{error}");
    }
    assert!(built(&[("/top/a.yaml", SERVICE)]).expect_err("none").contains("there is no kustomization.yaml or"));
    let elsewhere = build(&Memory::of(&[]), Path::new("github.com/a/b?ref=v1")).expect_err("elsewhere").to_string();
    assert!(elsewhere.starts_with("github.com/a/b?ref=v1: remote kustomizations are not supported"), "{elsewhere}");
}

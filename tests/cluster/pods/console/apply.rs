//! Gives the same texts to the console's Apply and to `phalanx apply`, each with a cluster of its own, and compares the
//! messages and the objects. `PHALANX_MANIFESTS=DIR` adds the files of a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use serde::Deserialize;
use serde_json::{Value, json};

use super::Session;
use super::browser::Browser;
use crate::cluster::support::{Cluster, PHALANX, text};

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Five random characters follow it.
const TOKEN_VOLUME: &str = "kube-api-access-";
/// What each cluster chooses by itself.
const CHOSEN: [&str; 12] = [
    "batch.kubernetes.io/controller-uid",
    "clusterIP",
    "clusterIPs",
    "controller-uid",
    "creationTimestamp",
    "deployment.kubernetes.io/revision",
    "generation",
    "healthCheckNodePort",
    "nodePort",
    "resourceVersion",
    "status",
    "uid",
];
const WIDGETS: &str = "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.shop.test}
spec:
  group: shop.test
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

/// What applying a text has told its user.
#[derive(Debug, Default, Deserialize)]
struct Told {
    done: Vec<String>,
    errors: Vec<String>,
}

#[test]
fn console_apply_has_the_results_and_errors_of_the_command() {
    let Some(mut session) = Session::start(1, &[]) else { return };
    let other = Cluster::with_nodes(1, 1);
    for cluster in [&session.cluster, &other] {
        cluster.must(&["taint", "node", "n1", "idle:NoExecute"]);
    }
    session.browser.go("#/apply");

    let mut kinds = BTreeSet::new();
    let mut errors = 0;
    let mut differences = Vec::new();
    for (name, manifest) in samples() {
        let console = by_console(&mut session.browser, &manifest);
        let command = by_command(&other, &manifest);
        differences.extend(difference(&console, &command).map(|how| format!("{name}\n{how}")));

        kinds.extend(command.done.iter().filter_map(|line| Some(line.split_once('/')?.0.to_owned())));
        errors += command.errors.len();
    }

    assert!(kinds.len() >= 5 && errors >= 5, "the samples test too little: {kinds:?}, {errors} errors");
    let kinds = Vec::from_iter(kinds).join(",");
    let (ours, theirs) = (applied(&session.cluster, &kinds), applied(&other, &kinds));
    let names: BTreeSet<_> = ours.keys().chain(theirs.keys()).collect();
    let unequal = names.iter().filter(|name| ours.get(**name) != theirs.get(**name));
    differences.extend(unequal.map(|name| format!("{name}\n{}\n{}", json!(ours.get(*name)), json!(theirs.get(*name)))));
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    println!("{} objects and {errors} errors are equal", names.len());
    session.assert_same_origin();
}

#[test]
fn console_apply_shows_its_diff_first_and_undoes_no_unseen_change() {
    let Some(mut session) = Session::start(1, &[]) else { return };
    let Session { browser, cluster, .. } = &mut session;
    let replicas = || cluster.must(&["get", "deployment", "web", "-o", "jsonpath={.spec.replicas}"]);
    let manifest = readme_manifest().replace("replicas: 6", "replicas: 0");
    cluster.apply(&manifest);
    cluster.must(&["scale", "deployment", "web", "--replicas", "1"]);

    browser.go("#/apply");
    browser.write("", &manifest);
    assert_eq!(browser.evaluate("Boolean(control('Apply', 'button'))"), false, "nothing is applied unseen");
    browser.go("#/pods");
    browser.until("another page", "!document.querySelector('textarea')");
    browser.go("#/apply");
    assert_eq!(browser.until("the draft", "document.querySelector('textarea').value"), manifest);

    browser.press("Check");
    browser.shows("deployment.apps/web would be configured");
    browser
        .until("the diff", "/- +replicas: 1.*\\+ +replicas: 0/s.test(document.querySelector('pre.diff').textContent)");
    assert_eq!(replicas(), "1");

    cluster.must(&["scale", "deployment", "web", "--replicas", "2"]);
    browser.evaluate("control('Apply', 'button').click()");
    browser.until("the conflict", "document.querySelector('.applied .trouble').textContent.includes('changed')");
    assert_eq!(replicas(), "2");

    assert_eq!(by_console(browser, &manifest).done, ["deployment.apps/web configured"]);
    assert_eq!(replicas(), "0");

    let keys = BTreeMap::from_iter((0..400).map(|key| (format!("key{key}"), "a")));
    let metadata = json!({"name": "long", "namespace": "kube-public"});
    let long = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": keys});
    browser.evaluate(&format!("enter(document.querySelector('textarea'), {})", json!(format!("{long}\n---\na: ["))));
    browser.press("Check");
    browser.shows("Preview: 1 created. 1 failed.");
    browser.shows("In the namespace kube-public");
    assert_eq!(browser.evaluate("document.documentElement.scrollHeight < 2_000"), true, "a diff scrolls in its box");
    session.assert_same_origin();
}

fn readme_manifest() -> &'static str {
    let (_, rest) = include_str!("../../../../README.md").split_once("<<'YAML'").expect("a manifest in the README");
    let (_, rest) = rest.split_once('\n').expect("a line");
    rest.split_once("YAML\n").expect("its end").0
}

fn samples() -> Vec<(String, String)> {
    let map = |name: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\ndata:\n  a: b\n");
    let object = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: login, namespace: shop}, stringData: {word: é}}";
    let own = [
        ("the README's", readme_manifest().to_owned()),
        ("the same again", readme_manifest().to_owned()),
        ("a change", readme_manifest().replace("replicas: 6", "replicas: 1")),
        ("an immutable field", readme_manifest().replace("app: web", "app: other")),
        ("JSON", format!("{:#}", object("json"))),
        ("a List", json!({"apiVersion": "v1", "kind": "List", "items": [object("one"), object("two")]}).to_string()),
        ("indented", map("indented").lines().map(|line| format!("    {line}\n")).collect()),
        ("from Windows", format!("\u{feff}{}", map("windows").replace('\n', "\r\n"))),
        ("comments and empty documents", format!("# first\n---\n---\n{}...\n---\n", map("commented"))),
        ("a removed key", map("commented").replace("a: b", "c: d")),
        ("one object twice", format!("{}---\n{}", map("twice"), map("twice").replace("a: b", "a: c"))),
        ("a new namespace", format!("{{apiVersion: v1, kind: Namespace, metadata: {{name: shop}}}}\n---\n{secret}")),
        ("a new kind", format!("{WIDGETS}---\n{{apiVersion: shop.test/v1, kind: Widget, metadata: {{name: sign}}}}")),
        ("a broken document between good ones", format!("{}---\na: [\n---\n{}", map("before"), map("after"))),
        ("nothing", "# later\n".to_owned()),
        ("a tab", map("tab").replace("  a: b", "\ta: b")),
        ("an unknown field", map("unknown").replace("\ndata:", "\ndate:")),
        ("an unknown kind", map("kind").replace("ConfigMap", "Configmap2")),
        ("a number as text", map("number").replace("a: b", "a: 1")),
        ("no name", map("x").replace("name: x", "generateName: x-")),
        ("a missing namespace", secret.replace("shop", "nowhere")),
    ];

    let files =
        std::env::var_os("PHALANX_MANIFESTS").into_iter().flat_map(|dir| fs::read_dir(dir).expect("a directory"));
    let files: BTreeSet<_> = files.map(|entry| entry.expect("an entry").path()).collect();
    let files = files.into_iter().map(|file| (file.display().to_string(), fs::read_to_string(file).expect("text")));
    own.into_iter().map(|(name, manifest)| (name.to_owned(), manifest)).chain(files).collect()
}

fn by_console(browser: &mut Browser, manifest: &str) -> Told {
    serde_json::from_value(browser.evaluate(&format!("applyText({})", json!(manifest)))).expect("the page's lines")
}

fn by_command(cluster: &Cluster, manifest: &str) -> Told {
    cluster.file("manifest", manifest);
    let mut command = Command::new(PHALANX);
    command.current_dir(cluster.dir()).args(["apply", "-f", "manifest", "--dir"]).arg(cluster.dir());
    let output = command.output().expect("run");

    let errors = String::from_utf8_lossy(&output.stderr);
    let errors = errors.lines().filter(|line| !line.to_lowercase().starts_with("warning: ") && *line != "Applying ...");
    Told {
        done: String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect(),
        errors: errors.map(|line| line.trim_start_matches("error: ").to_owned()).collect(),
    }
}

fn difference(console: &Told, command: &Told) -> Option<String> {
    // The command prints each error on one line, and may name a volume whose name each cluster chooses.
    let errors = |told: &Told| {
        let mut line = told.errors.join("\n").replace('\n', "; ");
        while let Some(at) = line.find(TOKEN_VOLUME) {
            line.drain(at..at + TOKEN_VOLUME.len() + 5);
        }
        line
    };
    let is_equal = console.done == command.done && errors(console) == errors(command);
    (!is_equal).then(|| format!("the console: {console:#?}\nthe command: {command:#?}"))
}

/// The applied objects of these kinds, with the managers that have applied them.
fn applied(cluster: &Cluster, kinds: &str) -> BTreeMap<String, Value> {
    let list = cluster.must(&["get", kinds, "--all-namespaces", "--show-managed-fields", "-o", "json"]);
    let list: Value = serde_json::from_str(&list).expect("a list");
    let items = list["items"].as_array().expect("items").iter().cloned();

    let comparable = |mut object: Value| {
        let metadata = &mut object["metadata"];
        let managers = metadata["managedFields"].as_array().into_iter().flatten();
        let managers = managers.filter(|entry| entry["fieldsV1"].to_string().contains(LAST_APPLIED));
        metadata["managedFields"] = managers.map(|entry| entry["manager"].clone()).collect();
        drop_chosen(&mut object);

        let name = ["/kind", "/metadata/namespace", "/metadata/name"].map(|at| object.pointer(at).map(text));
        (format!("{name:?}"), object)
    };
    items.filter(|object| object["metadata"]["annotations"][LAST_APPLIED].is_string()).map(comparable).collect()
}

fn drop_chosen(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !CHOSEN.contains(&name.as_str()));
            fields.values_mut().for_each(drop_chosen);
        }
        Value::Array(items) => {
            items.retain(|item| !text(&item["name"]).starts_with(TOKEN_VOLUME));
            items.iter_mut().for_each(drop_chosen);
        }
        _ => {}
    }
}

//! Which files are read, and what they say once they are merged.

use serde_json::json;
use tempfile::TempDir;

use super::*;

const BASE: &str = "services: {db: {image: a, ports: ['5432:5432']}}";

fn directory(files: &[(&str, &str)]) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    directory
}

fn environment(pairs: &[(&str, &str)]) -> Variables {
    pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

/// The merged services of a directory's project.
fn services(files: &[(&str, &str)]) -> Value {
    let directory = directory(files);
    let selection = select(directory.path(), &Variables::new()).unwrap();
    let report = key::Report::new(String::new());

    let environment = selection.environment.unwrap_or_default();
    load::project(&selection.files, directory.path(), &environment, &report).unwrap().document["services"].take()
}

fn overridden(base: &str, over: &str) -> Value {
    services(&[("compose.yaml", base), ("compose.override.yaml", over), ("other.yaml", "services: {other: {}}")])
}

#[test]
fn tags_work_in_every_layout() {
    for over in [
        "services: {db: {ports: !reset []}}",
        "services:\n  db:\n    'ports': !reset\n",
        "services:\n  db:\n    ports:\n      !reset\n      - 1:1\n",
        "services:\n  db:\n    ports :\t&none !reset null # closed\n",
        "services: {db: {ports: !<!reset> []}}",
        "x-none: &none !reset []\nservices: {db: {ports: *none}}",
        "x-closed: &closed {ports: !reset []}\nservices: {db: {<<: *closed}}",
        "services: {db: !override {image: a}}",
        "services: !override {db: {image: a}}",
        "include: [other.yaml]\nservices: {db: {ports: !reset []}}",
        "services: {base: {ports: ['1:1']}, db: {extends: base, ports: !reset []}}",
        "services: {db: {ports: ['1:1']}}\n---\nservices: {db: {ports: !reset []}}\n---\n",
    ] {
        assert!(is_compose(over), "{over}");
        assert_eq!(overridden(BASE, over)["db"], json!({"image": "a"}), "{over}");
    }

    assert_eq!(overridden(BASE, "services: {db: !reset , b: {}}"), json!({"b": {}}));
    assert_eq!(overridden(BASE, "services: {db: {ports: !override [1, !reset 2]}}")["db"]["ports"], json!([1]));
}

#[test]
fn a_tag_inside_a_string_is_text() {
    let over = "services:\n  db:\n    command: |\n      ports: !reset []\n";
    assert_eq!(overridden(BASE, over)["db"]["command"], "ports: !reset []\n");
}

#[test]
fn the_forms_of_a_key_merge_with_each_other() {
    for (key, base, over, merged) in [
        ("ports", "['80:80', 81]", "[{target: 80, published: 80, mode: host}, '81/tcp']", {
            json!([{"target": 80, "published": 80, "mode": "host"}, "81/tcp"])
        }),
        ("env_file", "[a, b]", "a", json!(["a", "b"])),
        ("volumes", "['a:/d', 'b:/d']", "['a:/d']", json!(["b:/d", "a:/d"])),
        ("extra_hosts", "['a:10.0.0.1']", "{b: 10.0.0.2}", json!(["a:10.0.0.1", "b=10.0.0.2"])),
        ("labels", "{a: b, c: d}", "[a]", json!({"a": null, "c": "d"})),
        ("depends_on", "{a: {condition: service_healthy}}", "[a]", {
            json!({"a": {"condition": "service_started", "required": true}})
        }),
    ] {
        // The name of a service selects no rule.
        let file = |value: &str| format!("services: {{test: {{{key}: {value}}}}}");
        assert_eq!(overridden(&file(base), &file(over))["test"][key], merged);
    }
}

#[test]
fn an_included_service_keeps_its_variables_and_can_be_extended() {
    let merged = services(&[
        ("compose.yaml", "include: [a/a.yaml, b.yaml]\nservices: {copy: {extends: db}}"),
        ("a/a.yaml", "services: {db: {image: a, environment: [OWN]}}"),
        ("a/.env", "export\tOWN=\"\\0101${UNSET:-{}\""),
        ("b.yaml", "services: {db: {image: b}}"),
    ]);
    assert_eq!(merged["copy"], json!({"image": "a", "environment": {"OWN": "A{"}}));
}

#[test]
fn many_aliases_and_numbers_that_are_too_large_are_accepted() {
    let file = format!("x-a: &a 1234e567\nservices: {{db: {{command: [{}]}}}}", "*a,".repeat(500));
    assert_eq!(overridden(&file, "# nothing")["db"]["command"][499], "1234e567");
}

#[test]
fn compose_file_chooses_the_files() {
    let directory = directory(&[
        (".env", "COMPOSE_PATH_SEPARATOR=,\nCOMPOSE_FILE=compose.yaml,sub/b.yaml"),
        ("compose.yaml", "main"),
        ("compose.override.yaml", "second choice"),
        ("compose.override.yml", "override"),
        ("sub/b.yaml", "b"),
    ]);
    let chosen = |within: &str, pairs: &[(&str, &str)]| {
        let selection = select(&directory.path().join(within), &environment(pairs));
        let texts = |selection: Selection| selection.files.into_iter().map(|(_, text)| text).collect::<Vec<_>>();
        selection.map(texts).map_err(|error| error.to_string())
    };

    assert_eq!(chosen("", &[]).unwrap(), ["main", "b"]);
    assert_eq!(chosen("", &[("COMPOSE_FILE", "sub/b.yaml")]).unwrap(), ["b"]);
    assert_eq!(chosen("", &[("COMPOSE_DISABLE_ENV_FILE", "true")]).unwrap(), ["main", "override"]);

    let missing = chosen("", &[("COMPOSE_FILE", "compose.yaml,gone.yaml")]).unwrap_err();
    assert!(missing.contains("gone.yaml (named by COMPOSE_FILE)"), "{missing}");
    let foreign = chosen("sub", &[("COMPOSE_FILE", "../compose.yaml")]).unwrap_err();
    assert!(foreign.contains("COMPOSE_FILE names no file in this directory"), "{foreign}");
}

#[test]
fn a_long_chain_of_shared_directories_is_one_group() {
    let service = |n: usize| format!("  s{n}: {{image: a, volumes: ['./d{n}:/a', './d{}:/b']}}\n", n + 1);
    let file = format!("services:\n{}", (0..900).map(service).collect::<String>());
    let converted = convert(&[("compose.yaml".to_owned(), file)], directory(&[]).path(), &Variables::new()).unwrap();

    let labels = converted.objects.iter().map(|object| &object["spec"]["template"]["metadata"]["labels"]);
    let groups: Vec<&str> = labels.filter_map(|labels| labels["phalanx.dev/compose-volumes"].as_str()).collect();
    assert_eq!(groups, [groups[0]; 900]);
}

#[test]
fn errors_and_warnings_do_not_repeat_a_long_value() {
    let long = "x".repeat(100_000);
    let converted = |keys: String| {
        let file = ("compose.yaml".to_owned(), format!("services: {{a: {{image: a, {keys}}}}}"));
        convert(&[file], directory(&[]).path(), &Variables::new())
    };

    assert!(converted(format!("restart: {long}")).unwrap_err().to_string().len() < 5_000);
    assert!(converted(format!("? {long} : ${long}")).unwrap().warnings.iter().all(|warning| warning.len() < 5_000));
}

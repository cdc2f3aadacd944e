use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::*;
use crate::lifecycle::prepare_create_by;
use crate::{Kinds, NewObject, Patch, apply_patch, prepare_update, set_defaults};

/// One object, written as the object registry would write it.
struct World {
    kind: std::sync::Arc<Kind>,
    object: Object,
    second: i64,
}

impl World {
    fn of(kind: &str) -> World {
        let kind = Kinds::builtin().by_any_name(kind).expect("served").clone();
        World { kind, object: Value::Null, second: 0 }
    }

    fn author<'a>(&mut self, manager: &'a str, subresource: &'a str) -> Author<'a> {
        self.second += 1;
        Author {
            manager,
            subresource,
            is_user: true,
            now: jiff::Timestamp::from_second(self.second).expect("in range"),
        }
    }

    fn create(&mut self, manager: &str, object: Value) {
        let author = self.author(manager, "");
        self.store(object, Some(&author));
    }

    fn store(&mut self, mut object: Object, author: Option<&Author<'_>>) {
        let new = NewObject { now: jiff::Timestamp::UNIX_EPOCH, uid: "u", namespace: "default" };
        prepare_create_by(&self.kind, &mut object, &new, author);
        self.object = object;
    }

    fn apply(&mut self, manager: &str, config: &Value, force: bool) -> Result<(), Status> {
        self.apply_through("", manager, config, force)
    }

    fn apply_through(&mut self, part: &str, manager: &str, config: &Value, force: bool) -> Result<(), Status> {
        let author = self.author(manager, part);
        let mut config = config.clone();
        config["apiVersion"] = self.kind.api_version().into();
        config["kind"] = self.kind.kind.clone().into();
        config["metadata"]["name"] = "x".into();
        let intent = Intent::new(&self.kind, &config)?;
        if self.object.is_null() {
            let object = apply_new(&self.kind, &intent, &author)?;
            self.store(object, None);
            return Ok(());
        }
        let mut views = Views::default();
        let mut next = loop {
            let next = apply(&self.kind, &self.object, &intent, &author, force, &mut views);
            let missing = views.take_missing();
            if missing.is_empty() {
                break next?;
            }
            for (object, version) in missing {
                let view = in_version(&object, &version);
                views.learn(object, version, view);
            }
        };
        prepare_update(&self.kind, part, &self.object, &mut next, author.now);
        if !same_but_times(&next, &self.object) {
            self.object = next;
        }
        Ok(())
    }

    /// A strategic merge patch.
    fn patch(&mut self, part: &str, manager: &str, patch: Value) {
        let author = self.author(manager, part);
        let next = apply_patch(&self.kind, &self.object, &Patch::Strategic(patch)).expect("a good patch");
        let mut next = conform_object(&self.kind, next, FieldValidation::Strict).expect("good types").object;
        prepare_update(&self.kind, part, &self.object, &mut next, author.now);
        set_defaults(&self.kind, &mut next);
        update(&self.kind, &self.object, &mut next, &author);
        self.object = next;
    }

    /// Each manager's field paths.
    fn owners(&self) -> Vec<(String, Vec<String>)> {
        let entries = entries::read(&self.object).into_iter();
        entries.map(|entry| (entry.title(), entry.fields.paths())).collect()
    }

    fn owns(&self, title: &str) -> Vec<String> {
        self.owners().into_iter().find(|(owner, _)| owner == title).map(|(_, fields)| fields).unwrap_or_default()
    }
}

/// An object in another version of its kind.
fn in_version(object: &Object, api_version: &str) -> Option<(std::sync::Arc<Kind>, Object)> {
    let (kinds, mut object) = (Kinds::builtin(), object.clone());
    let from = kinds.of(&object)?;
    let to = kinds.of(&json!({"apiVersion": api_version, "kind": from.kind}))?;
    if from != to {
        from.write(&mut object);
        to.read(&mut object);
    }
    Some((to.clone(), object))
}

fn deployment(image: &str) -> Value {
    json!({"spec": {"replicas": 0, "selector": {"matchLabels": {"a": "b"}}, "template": {
        "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": image}]}}}})
}

#[test]
fn a_field_stays_until_its_last_manager_omits_it() {
    let mut world = World::of("cm");
    world.apply("a", &json!({"data": {"k": "1", "l": "1"}}), false).expect("new");
    world.apply("b", &json!({"data": {"k": "1"}}), false).expect("they agree");
    let status = world.apply("c", &json!({"data": {"k": "2", "l": "2", "m": "2"}}), false).expect_err("a and b own k");
    assert_eq!(
        status.message,
        "Apply failed with 3 conflicts: conflicts with \"a\":\n- .data.k\n- .data.l\nconflicts with \"b\":\n- .data.k"
    );
    let causes = &status.details.as_ref().expect("details").causes;
    assert_eq!(
        (causes[0].reason.as_str(), causes[0].message.as_str()),
        ("FieldManagerConflict", "conflict with \"a\"")
    );

    world.apply("a", &json!({}), false).expect("gives up");
    assert_eq!(world.object["data"], json!({"k": "1"}), "b still wants k");
    assert_eq!(world.owners(), [("\"b\"".to_owned(), vec![".data.k".to_owned()])]);
    world.apply("b", &json!({}), false).expect("gives up");
    assert_eq!((world.object.get("data"), world.object["metadata"].get("managedFields")), (None, None));
}

#[test]
fn force_takes_ownership_from_other_managers() {
    let mut world = World::of("cm");
    world.apply("a", &json!({"data": {"k": "1", "l": "1"}}), false).expect("new");
    world.apply("b", &json!({"data": {"k": "2"}}), true).expect("forced");
    assert_eq!((world.owns("\"a\""), world.owns("\"b\"")), (vec![".data.l".to_owned()], vec![".data.k".to_owned()]));
    world.apply("a", &json!({"data": {"k": "1", "l": "1"}}), false).expect_err("b owns k now");
}

#[test]
fn managers_of_another_api_version_use_its_field_names() {
    let mut world = World::of("hpa");
    let turn = |world: &mut World, version: &str| {
        (world.kind, world.object) = in_version(&world.object, version).expect("served");
    };
    let kinds = Kinds::builtin();
    world.kind = kinds.by_kind("autoscaling", "v1", "HorizontalPodAutoscaler").expect("served").clone();
    let mut old = json!({"spec": {
        "maxReplicas": 5, "targetCPUUtilizationPercentage": 50,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
    }});
    world.apply("one", &old, false).expect("new");
    turn(&mut world, "autoscaling/v2");
    let cpu = |percent: i64| {
        let target = json!({"type": "Utilization", "averageUtilization": percent});
        json!({"spec": {"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}]}})
    };
    let status = world.apply("two", &cpu(80), false).expect_err("one wants 50");
    let field = ".spec.targetCPUUtilizationPercentage";
    assert_eq!(status.message, format!("Apply failed with 1 conflict: conflict with \"one\": {field}"));
    world.apply("two", &cpu(50), false).expect("they agree");
    turn(&mut world, "autoscaling/v1");
    meta::child_mut(&mut old, "spec").remove("targetCPUUtilizationPercentage");
    world.apply("one", &old, false).expect("gives up");
    assert_eq!(world.object["spec"]["targetCPUUtilizationPercentage"], 50, "two still wants it");
    assert_eq!(world.owns("\"two\""), [".spec.metrics"]);
}

#[test]
fn non_apply_writes_own_the_fields_they_change() {
    let mut world = World::of("deploy");
    world.apply("a", &deployment("nginx"), false).expect("new");
    let patch = json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "other"}, {"name": "d", "image": "e"}]}}}});
    world.patch("", "m", patch);
    let c = ".spec.template.spec.containers[name=\"c\"]";
    assert!(!world.owns("\"a\"").contains(&format!("{c}.image")));
    assert!(world.owns("\"m\" using apps/v1").contains(&format!("{c}.image")));
    let status = world.apply("a", &deployment("nginx"), false).expect_err("m owns the image");
    assert_eq!(status.message, format!("Apply failed with 1 conflict: conflict with \"m\" using apps/v1: {c}.image"));
    // Omitted fields are removed, and a removed container takes other managers' fields with it. Their other fields
    // stay.
    world.apply("a", &json!({"spec": {"replicas": 0}}), false).expect("gives up");
    let containers = &world.object["spec"]["template"]["spec"]["containers"];
    assert_eq!(containers.as_array().map(Vec::len), Some(1), "{containers}");
    assert_eq!(containers[0]["name"], "d");
}

#[test]
fn an_applied_zero_value_is_owned_and_conflicts() {
    let mut world = World::of("pod");
    let pod = |host: bool| json!({"spec": {"hostNetwork": host, "containers": [{"name": "c", "image": "x:1"}]}});
    world.apply("a", &pod(false), false).expect("new");
    assert!(
        world.object["spec"].get("hostNetwork").is_none()
            && world.owns("\"a\"").contains(&".spec.hostNetwork".to_owned())
    );
    world.apply("b", &pod(false), false).expect("they agree");
    world.apply("b", &pod(true), false).expect_err("a wants false");
    world.apply("b", &pod(true), true).expect("forced");
    world.apply("a", &pod(false), false).expect_err("b wants true");
    world.apply("a", &pod(false), true).expect("forced");
    assert!(world.object["spec"].get("hostNetwork").is_none());
}

#[test]
fn the_creator_owns_defaults_but_not_system_fields() {
    let mut world = World::of("svc");
    world.create(
        "unknown",
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "x"}, "spec": {"ports": [{"port": 80}]}}),
    );
    let fields = [
        ".spec.internalTrafficPolicy",
        ".spec.ipFamilies",
        ".spec.ipFamilyPolicy",
        ".spec.sessionAffinity",
        ".spec.type",
        ".spec.ports[port=80,protocol=\"TCP\"]",
        ".spec.ports[port=80,protocol=\"TCP\"].port",
        ".spec.ports[port=80,protocol=\"TCP\"].protocol",
        ".spec.ports[port=80,protocol=\"TCP\"].targetPort",
    ];
    assert_eq!(world.owns("\"unknown\" using v1"), fields);
}

#[test]
fn fields_are_the_same_with_and_without_a_set() {
    let kind = World::of("pod").kind;
    let container =
        |name: &str| json!({"name": name, "ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": "1"}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "x", "uid": "u", "labels": {"a": "b"}, "annotations": {}, "finalizers": ["example.com/f"]},
        "spec": {"containers": [container("a"), container("a"), container("b")], "volumes": [{"name": "v", "emptyDir": {}}],
            "imagePullSecrets": [], "nodeSelector": {}, "hostNetwork": null},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    for part in ["", "status"] {
        let mut expected = walk::extract(schema_of(&kind), &writable(&kind, part, &pod));
        expected.subtract(&SYSTEM);
        let set: FieldSet = fields_of(&kind, part, &pod);
        let tree: serde_json::Map<String, Value> = fields_of(&kind, part, &pod);
        assert_eq!(set, expected, "{part}");
        assert_eq!(tree, expected.into_tree(), "{part}");
    }
}

#[test]
fn existing_fields_are_owned_by_before_first_apply() {
    let mut world = World::of("cm");
    let author = Author { is_user: false, ..world.author("phalanx", "") };
    world.store(
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}, "data": {"k": "1"}}),
        Some(&author),
    );
    assert!(world.object["metadata"].get("managedFields").is_none());
    world.patch("", "m", json!({"data": {"l": "1"}}));
    assert!(world.object["metadata"].get("managedFields").is_none(), "recording begins with the first apply");
    let status = world.apply("a", &json!({"data": {"k": "2"}}), false).expect_err("somebody wanted 1");
    assert_eq!(status.message, "Apply failed with 1 conflict: conflict with \"before-first-apply\" using v1: .data.k");
    world.apply("a", &json!({"data": {"k": "1", "n": "1"}}), false).expect("agrees");
    assert_eq!(world.owns("\"a\""), [".data.k", ".data.n"]);
}

#[test]
fn controller_status_writes_are_tracked_only_once_others_write_status() {
    let mut world = World::of("deploy");
    world.apply("a", &deployment("nginx"), false).expect("new");
    let report = |world: &mut World, replicas: i64| {
        let author = Author { is_user: false, ..world.author("controller", "status") };
        let mut next = world.object.clone();
        next["status"] = json!({"replicas": replicas});
        update(&world.kind, &world.object, &mut next, &author);
        world.object = next;
    };
    let before = world.owners();
    report(&mut world, 1);
    assert_eq!(world.owners(), before);
    let status = |replicas: i64| json!({"status": {"replicas": replicas, "readyReplicas": 1}});
    let refused = world.apply_through("status", "b", &status(2), false).expect_err("the cluster says 1");
    assert!(refused.message.contains("\"before-first-apply\" with subresource \"status\""), "{refused}");
    world.apply_through("status", "b", &status(1), false).expect("agrees");
    assert_eq!(world.owns("\"b\" with subresource \"status\""), [".status.readyReplicas", ".status.replicas"]);
    report(&mut world, 3);
    assert_eq!(world.owns("\"controller\" with subresource \"status\" using apps/v1"), [".status.replicas"]);
    assert_eq!(world.owns("\"a\""), before[0].1, "the spec is another matter");
}

#[test]
fn entries_can_be_edited_and_dropped() {
    let mut world = World::of("cm");
    world.create(
        "kubectl-client-side-apply",
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}, "data": {"k": "1"}}),
    );
    let mut entries = world.object["metadata"]["managedFields"].clone();
    entries[0]["manager"] = "kubectl".into();
    entries[0]["operation"] = "Apply".into();
    world.patch("", "m", json!({"metadata": {"managedFields": entries}}));
    assert_eq!(world.owners(), [("\"kubectl\"".to_owned(), vec![".data.k".to_owned()])]);
    // An update without `managedFields` keeps the existing entries.
    let author = world.author("m", "");
    let mut next = world.object.clone();
    meta::metadata_mut(&mut next).remove("managedFields");
    update(&world.kind, &world.object, &mut next, &author);
    assert_eq!(next, world.object);
    world.patch("", "m", json!({"metadata": {"managedFields": [{}]}}));
    assert!(world.object["metadata"].get("managedFields").is_none());
}

#[test]
fn kubectl_takes_over_its_client_side_apply_fields_without_conflict() {
    let mut world = World::of("cm");
    let config =
        |value: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}, "data": {"k": value}});
    let annotated = crate::patch::three_way::with_last_applied(&config("1"));
    world.create("kubectl-client-side-apply", annotated);
    world.apply("other", &config("2"), false).expect_err("another owns k");
    world.apply("kubectl", &config("2"), false).expect("it was kubectl's");
    let last = crate::patch::three_way::last_applied(&world.object).expect("kept");
    assert_eq!(last["data"], json!({"k": "2"}), "the way back is open");
    world.patch("", "edit", json!({"data": {"k": "3"}}));
    world.apply("kubectl", &config("4"), false).expect_err("somebody has changed it since");
}

#[test]
fn invalid_apply_configurations_are_rejected_with_kubernetes_messages() {
    let kinds = Kinds::builtin();
    let refused = |kind: &str, sent: Value| {
        let status = Intent::new(kinds.by_any_name(kind).expect("served"), &sent).expect_err("bad");
        (status.code, status.message)
    };
    let map = |more: Value| {
        let mut map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "new1"}});
        json_patch::merge(&mut map, &more);
        map
    };
    assert_eq!(refused("deploy", map(json!({}))), (400, "invalid object type: /v1, Kind=ConfigMap".to_owned()));
    let entries = map(json!({"metadata": {"managedFields": [{"manager": "x"}]}}));
    assert_eq!(refused("cm", entries), (400, "metadata.managedFields must be nil".to_owned()));
    let failed =
        "failed to create typed patch object (/new1; /v1, Kind=ConfigMap): .nope: field not declared in schema";
    assert_eq!(refused("cm", map(json!({"nope": 1}))), (500, failed.to_owned()));
    let twice = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"ports": [{"port": 1}, {"port": 1}]}});
    let nameless =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [{"image": "x"}]}});
    let (_, message) = refused("pod", nameless);
    assert!(message.ends_with(".spec.containers: element 0: associative list with keys has an element that omits all key fields [\"name\"] (and doesn't have default values for any key fields)"), "{message}");
    let (code, message) = refused("svc", twice);
    assert_eq!(code, 500);
    assert!(message.ends_with(".spec.ports: duplicate entries for key [port=1,protocol=\"TCP\"]"), "{message}");
}

#[test]
fn excess_update_managers_are_merged() {
    let mut world = World::of("cm");
    world.apply("a", &json!({"data": {"k": "1"}}), false).expect("new");
    for at in 0..30 {
        world.patch("", &format!("m{at}"), json!({"data": {format!("k{at:02}"): "1"}}));
    }
    assert_eq!(world.owners().len(), 11);
    assert_eq!(world.owns("\"ancient-changes\" using v1").len(), 21);
}

#[test]
fn lists_keep_the_applied_order_and_the_position_of_other_items() {
    let list = |names: &[&str]| -> Value { names.iter().map(|name| json!({"name": name})).collect() };
    for (live, applied, merged) in [
        (vec!["a", "b"], vec!["c"], vec!["a", "b", "c"]),
        (vec!["a", "b", "c"], vec!["c", "a"], vec!["b", "c", "a"]),
        (vec!["x", "a", "y", "b"], vec!["a", "n", "b"], vec!["x", "a", "y", "n", "b"]),
        (vec!["a", "b"], vec!["a", "b"], vec!["a", "b"]),
    ] {
        let pod = crate::schema::type_named("io.k8s.api.core.v1.PodSpec").expect("a type");
        let mut value = json!({"containers": list(&live)});
        walk::merge(pod.get(), &mut value, &json!({"containers": list(&applied)}));
        assert_eq!(value["containers"], list(&merged), "{live:?} and {applied:?}");
    }
}

fn one_of(rng: &mut StdRng, words: &[&str]) -> Value {
    words.choose(rng).copied().into()
}

/// A random intent for a Deployment, with all user-defined keys taken from `names`.
fn random_intent(rng: &mut StdRng, names: &[&str]) -> Value {
    let mut config = json!({"metadata": {"labels": {}, "annotations": {}}, "spec": {"template": {"spec": {}}}});
    let labels: Vec<&&str> = names.iter().filter(|_| rng.random_bool(0.6)).collect();
    for name in labels {
        config["metadata"]["labels"][*name] = one_of(rng, &["1", "2"]);
    }
    let mut containers = Vec::new();
    let named: Vec<&&str> = names.iter().filter(|_| rng.random_bool(0.5)).collect();
    for name in named {
        let mut container = json!({"name": name, "image": one_of(rng, &["x:1", "y:1"])});
        if rng.random_bool(0.5) {
            container["ports"] = json!([{"containerPort": rng.random_range(1..3)}]);
            container["resources"] = json!({"limits": {"cpu": one_of(rng, &["0.5", "500m", "1"])}});
            container["tty"] = rng.random_bool(0.5).into();
        }
        containers.push(container);
    }
    if !containers.is_empty() {
        config["spec"]["template"]["spec"]["containers"] = containers.into();
    }
    config
}

/// Sorts all lists, for comparison.
fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(map) => map.iter().map(|(name, value)| (name.clone(), sorted(value))).collect(),
        Value::Array(items) => {
            let mut items: Vec<Value> = items.iter().map(sorted).collect();
            items.sort_by_cached_key(Value::to_string);
            items.into()
        }
        other => other.clone(),
    }
}

#[test]
fn apply_is_idempotent_and_takes_no_ownership_without_force() {
    let mut rng = StdRng::seed_from_u64(7);
    for _ in 0..60 {
        let mut world = World::of("deploy");
        let mut intents: std::collections::BTreeMap<&str, FieldSet> = Default::default();
        for _ in 0..8 {
            let manager = *["a", "b", "c"].choose(&mut rng).expect("three");
            let config = random_intent(&mut rng, &["n1", "n2"]);
            let before = world.object.clone();
            if world.apply(manager, &config, false).is_err() {
                assert_eq!(world.object, before);
                continue;
            }
            let once = world.object.clone();
            world.apply(manager, &config, false).expect("as before");
            assert_eq!(world.object, once, "{config}");
            let mut fields = walk::extract(schema_of(&world.kind), &config);
            fields.subtract(&SYSTEM);
            intents.insert(manager, fields);
            for (manager, fields) in &intents {
                assert_eq!(world.owns(&format!("{manager:?}")), fields.paths(), "{manager} after {config}");
            }
        }
        for manager in intents.keys() {
            world.apply(manager, &json!({}), false).expect("gives up");
        }
        assert_eq!((world.owners(), world.object["metadata"].get("labels")), (vec![], None));
    }
}

#[test]
fn applies_of_disjoint_fields_commute() {
    let mut rng = StdRng::seed_from_u64(11);
    for _ in 0..60 {
        let (one, two) = (random_intent(&mut rng, &["n1", "n2"]), random_intent(&mut rng, &["m1", "m2"]));
        let made = |order: [(&str, &Value); 2]| {
            let mut world = World::of("deploy");
            for (manager, config) in order {
                world.apply(manager, config, false).expect("no conflict");
            }
            let mut owners = world.owners();
            owners.sort();
            meta::metadata_mut(&mut world.object)
                .retain(|field, _| !["managedFields", "generation"].contains(&field.as_str()));
            (sorted(&world.object), owners)
        };
        assert_eq!(made([("a", &one), ("b", &two)]), made([("b", &two), ("a", &one)]));
    }
}

/// Normalizes a set as this module writes them: a declared field is never in the set itself if one of its children is.
fn plain(schema: &dyn Schema, set: &FieldSet) -> FieldSet {
    let mut plain_set = FieldSet::default();
    for (step, node) in set.iter() {
        let (is_named, schema) = walk::step_into(schema, step);
        let itself = node.itself && (!is_named || node.below.is_empty());
        plain_set.put(step.to_owned(), Node { itself, below: plain(schema, &node.below) });
    }
    plain_set
}

#[test]
fn owners_and_conflicts_equal_those_of_kubernetes() {
    let cases = crate::tests::oracle::recorded("requests");
    let mut worlds = [("configmaps/applied", World::of("cm")), ("deployments/applied", World::of("deploy"))];
    let mut compared = 0;
    for case in &cases {
        let request = &case["request"];
        let full = request["path"].as_str().unwrap_or_default();
        let Some((_, world)) = worlds.iter_mut().find(|(name, _)| full.contains(*name)) else { continue };
        let Some((_, manager)) = full.split_once("?fieldManager=") else { continue };
        let (manager, force) =
            manager.split_once("&force=true").map_or((manager, false), |(manager, _)| (manager, true));
        let body: Value = serde_json::from_str(request["body"].as_str().expect("text")).expect("JSON");
        let result = match request["headers"]["Content-Type"].as_str() {
            Some("application/apply-patch+yaml") => {
                Intent::new(&world.kind, &body).and_then(|intent| world.apply(manager, intent.object(), force))
            }
            _ => {
                world.patch("", manager, body);
                Ok(())
            }
        };
        let theirs = &case["response"];
        compared += 1;
        match result {
            Err(status) => assert_eq!(status.to_value(), *theirs, "{}", case["case"]),
            Ok(()) => {
                let schema = schema_of(&world.kind);
                let plain = |entry: Entry| (entry.title(), plain(schema, &entry.fields));
                // The order of the entries depends on their times.
                let theirs: std::collections::BTreeMap<_, _> = entries::read(theirs).into_iter().map(plain).collect();
                let ours: std::collections::BTreeMap<_, _> =
                    entries::read(&world.object).into_iter().map(plain).collect();
                assert_eq!(ours, theirs, "{}", case["case"]);
                for part in ["spec", "data"] {
                    assert_eq!(world.object[part], case["response"][part], "{}", case["case"]);
                }
            }
        }
    }
    assert!(compared >= 8, "only {compared} compared");
}

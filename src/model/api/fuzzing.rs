//! Entry points for the fuzz targets in `fuzz/` and for the tests below. Each function treats its bytes as untrusted
//! input and asserts invariants: nothing may panic or hang, and a small input must not produce a large output.
//!
//! Random bytes are rarely a valid object, so they are also interpreted as choices that build a well-typed one.

use std::sync::{Arc, LazyLock};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use phalanx_cel::{Budget, Declared, Input, Program, Type as CelType};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::custom::{JsonPath, Schema};
use crate::kinds::{Schedule, go_duration};
use crate::managed::{self, Author, Intent, Views};
use crate::patch::{APPLY_PATCH, JSON_PATCH, MERGE_PATCH, STRATEGIC_MERGE_PATCH};
use crate::quantity::Quantity;
use crate::schema::{Form, Shape, TypeId};
use crate::stored::{Canonical, Scan};
use crate::{
    FieldSelector, FieldValidation, Kind, Kinds, LabelSelector, NewObject, Object, Patch, apply_patch, conform_object,
    decode, decode_time, meta, parse_patch, prepare_create, prepare_update, set_defaults, validate_create,
    validate_update, validate_user, warnings, yaml,
};

/// Built once, because each of millions of inputs needs them.
static KINDS: LazyLock<Arc<Kinds>> = LazyLock::new(Kinds::builtin);
/// A patch may copy 3 MiB of an object.
const COPIED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum depth of a generated object.
const DEPTH_MAX: usize = 8;
/// A low cost limit for expressions, so that many can be tried.
const COST_MAX: u64 = 10_000;

const TEXTS: [&str; 32] = [
    "",
    "a",
    "web",
    "default",
    "kubernetes.io/a",
    "a.b",
    "-",
    "1",
    "80",
    "0.0.0.0",
    "::1",
    "10.0.0.0/8",
    "/",
    "/a/b",
    "..",
    "10%",
    "Always",
    "Never",
    "TCP",
    "ClusterIP",
    "None",
    "In",
    "Exists",
    "NoSchedule",
    "RollingUpdate",
    "Local",
    "* * * * *",
    "\u{e9}\u{0}",
    "100m",
    "1Gi",
    "v1",
    "Pod",
];
const NUMBERS: [i64; 10] = [0, 1, 2, -1, 80, 30_000, 65_536, i32::MAX as i64, i64::MAX, i64::MIN];
/// This many of the numbers fit in 32 bits.
const SMALL: usize = 8;
const TIMES: [&str; 3] = ["2026-01-01T00:00:00Z", "1970-01-01T00:00:00.000000Z", "9999-12-31T23:59:59Z"];
const POINTERS: [&str; 10] = [
    "",
    "/",
    "/metadata/labels",
    "/metadata/labels/app",
    "/spec",
    "/spec/containers",
    "/spec/containers/0",
    "/spec/containers/-",
    "/spec/containers/9",
    "/a~1b~0",
];
const SELECTING: [&str; 16] =
    ["a", "b.c/d", "=", "==", "!=", "!", ",", " ", "in", "notin", "(", ")", "<", ">", "1", "metadata.name"];
const EXPRESSING: [&str; 32] = [
    "self",
    ".spec",
    ".containers",
    "[0]",
    "(",
    ")",
    "[",
    "]",
    "{",
    "}",
    ",",
    ":",
    "?",
    " ",
    "1",
    "-",
    "+",
    "*",
    "'a'",
    "==",
    "<",
    "&&",
    "||",
    "!",
    " in ",
    "x",
    ".all(",
    ".map(",
    ".exists(",
    "size(",
    ".matches(",
    "has(",
];

/// Interprets bytes as choices. Once they run out, every choice is the first option.
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::from(self.byte()) % all.len()]
    }

    /// True one time in four, and never once the bytes have run out.
    fn seldom(&mut self) -> bool {
        self.byte() % 4 == 3
    }

    fn value(&mut self, shape: &Shape, depth: usize) -> Value {
        match shape {
            Shape::String => self.of(&TEXTS).into(),
            Shape::Bytes => self.of(&["", "YQ=="]).into(),
            Shape::Bool => self.seldom().into(),
            Shape::Int32 => self.of(&NUMBERS[..SMALL]).into(),
            Shape::Int64 => self.of(&NUMBERS).into(),
            Shape::Double => self.of(&[0.0_f64, 1.5, -1e300]).into(),
            Shape::Any => match self.seldom() {
                true => json!({"a": [1, null]}),
                false => "a".into(),
            },
            Shape::Type(id) => self.typed(*id, depth),
            Shape::List(each) => {
                let mut list = Vec::new();
                for _ in 0..self.byte() % 4 {
                    list.push(self.value(each, depth));
                }
                list.into()
            }
            Shape::Map(each) => {
                let mut map = Map::new();
                for _ in 0..self.byte() % 4 {
                    let name = self.of(&TEXTS).to_owned();
                    map.insert(name, self.value(each, depth));
                }
                map.into()
            }
        }
    }

    fn typed(&mut self, id: TypeId, depth: usize) -> Value {
        match id.get().form {
            Form::Quantity => self.of(&["0", "100m", "1Gi", "-1", "1e3", "99999999999999999999Ei"]).into(),
            Form::IntOrString => self.of(&["25%", "http", "80"]).into(),
            Form::Time | Form::MicroTime => self.of(&TIMES).into(),
            Form::Any => self.value(&Shape::Any, depth),
            Form::Object if depth == DEPTH_MAX => Value::Object(Map::new()),
            Form::Object => {
                let mut object = Map::new();
                for field in &id.get().fields {
                    // Always generate metadata, because much of the code under test works on it.
                    let is_wanted = field.required || (depth == 0 && field.name == "metadata");
                    if self.seldom() || (is_wanted && !self.0.is_empty()) {
                        object.insert(field.name.to_owned(), self.value(&field.shape, depth + 1));
                    }
                }
                Value::Object(object)
            }
        }
    }

    /// Generates an object of a kind with this name.
    fn object(&mut self, kind: &Kind, name: &str) -> Object {
        let mut object = self.typed(kind.schema, 0);
        object["apiVersion"] = kind.api_version().into();
        object["kind"] = kind.kind.as_str().into();
        meta::set_text(&mut object, "name", name);
        object
    }

    /// Generates a JSON patch.
    fn operations(&mut self) -> Value {
        let mut operations = Vec::new();
        for _ in 0..self.byte() % 16 {
            let operation = self.of(&["add", "remove", "replace", "copy", "move", "test"]);
            let (path, from, value) = (self.of(&POINTERS), self.of(&POINTERS), self.value(&Shape::Any, 0));
            operations.push(json!({"op": operation, "path": path, "from": from, "value": value}));
        }
        operations.into()
    }
}

fn kind(group: &str, version: &str, name: &str) -> &'static Kind {
    KINDS.by_kind(group, version, name).expect("invariant: every cluster serves it")
}

/// Processes an object as a create does, and returns it with whether it is valid.
fn made(kind: &Kind, sent: Object) -> Option<(Object, bool)> {
    let mut object = conform_object(kind, sent, FieldValidation::Ignore).ok()?.object;
    prepare_create(kind, &mut object, &NewObject { now: Timestamp::UNIX_EPOCH, uid: "4f2c", namespace: "default" });
    set_defaults(kind, &mut object);
    let mut causes = validate_create(kind, &object);
    causes.extend(validate_user(kind, None, &object));
    assert!(causes.iter().all(|cause| !cause.reason.is_empty()), "{causes:?}");
    assert!(warnings(kind, None, &object).iter().all(|warning| !warning.is_empty()));
    Some((object, causes.is_empty()))
}

/// The pod that patches and selectors are applied to.
static POD: LazyLock<Object> = LazyLock::new(|| {
    let containers =
        json!([{"name": "c", "image": "nginx"}, {"name": "d", "image": "nginx", "ports": [{"containerPort": 80}]}]);
    let metadata = json!({"name": "p", "labels": {"app": "web"}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers}});
    let (pod, is_allowed) = made(kind("", "v1", "Pod"), pod).expect("invariant: a pod");
    assert!(is_allowed);
    pod
});

/// Defaults and validates a well-typed new object of any kind.
pub fn objects(data: &[u8]) {
    let mut choices = Choices(data);
    let all: Vec<&Arc<Kind>> = KINDS.iter().collect();
    let kind = choices.of(&all);
    let sent = choices.object(kind, "p");
    made(kind, sent);
}

/// Decodes the body of a create request as protobuf, JSON and YAML.
pub fn bodies(data: &[u8]) {
    let mut choices = Choices(data);
    let all: Vec<&Arc<Kind>> = KINDS.iter().collect();
    let (kind, body) = (choices.of(&all), choices.0);
    let api_version = kind.api_version();
    let message = |tag: u8, body: &[u8]| {
        let (mut length, mut message) = (body.len(), vec![(tag << 3) | 2]);
        while length >= 0x80 {
            message.push((length as u8) | 0x80);
            length >>= 7;
        }
        message.push(length as u8);
        message.extend_from_slice(body);
        message
    };
    let named = [message(1, api_version.as_bytes()), message(2, kind.kind.as_bytes())].concat();
    let enveloped = [b"k8s\0".to_vec(), message(1, &named), message(2, body)].concat();
    let protobuf = "application/vnd.kubernetes.protobuf";
    for (media_type, body) in
        [(protobuf, &*enveloped), (protobuf, body), ("application/json", body), ("application/yaml", body)]
    {
        for expected in [Some(&**kind), None] {
            let decoded = decode(&KINDS, Some(media_type), body, expected, FieldValidation::Warn);
            if let Ok(decoded) = decoded
                && let Some(kind) = KINDS.of(&decoded.object)
            {
                made(kind, decoded.object);
            }
        }
    }
}

/// Applies a patch of any type to a pod.
pub fn patches(data: &[u8]) {
    let (kind, current, mut choices) = (kind("", "v1", "Pod"), &*POD, Choices(data));
    let media_type = choices.of(&[JSON_PATCH, MERGE_PATCH, STRATEGIC_MERGE_PATCH, APPLY_PATCH]);
    let raw = choices.0;
    let typed = match media_type {
        JSON_PATCH => choices.operations(),
        _ => choices.object(kind, "p"),
    };
    for body in [typed.to_string().as_bytes(), raw] {
        let Ok(patch) = parse_patch(media_type, body) else { continue };
        let next = match &patch {
            Patch::Apply(config) => Intent::new(kind, config).and_then(|intent| {
                let author = Author { manager: "m", subresource: "", is_user: true, now: Timestamp::UNIX_EPOCH };
                managed::apply(kind, current, &intent, &author, true, &mut Views::default())
            }),
            _ => apply_patch(kind, current, &patch),
        };
        let Ok(next) = next else { continue };
        // Numbers and escaped characters may be longer when encoded again.
        let most = COPIED_BYTES_MAX + 64 * (body.len() + current.to_string().len());
        assert!(next.to_string().len() <= most, "{} bytes of {}", next.to_string().len(), body.len());
        let Ok(next) = conform_object(kind, next, FieldValidation::Ignore) else { continue };
        let mut next = next.object;
        if meta::name(&next) == "p" {
            prepare_update(kind, "", current, &mut next, Timestamp::UNIX_EPOCH);
            set_defaults(kind, &mut next);
            validate_update(kind, "", current, &next);
        }
    }
}

/// Parses label and field selectors.
pub fn selectors(data: &[u8]) {
    let (kind, pod) = (kind("", "v1", "Pod"), &*POD);
    for text in [String::from_utf8_lossy(data).into_owned(), words(data, &SELECTING)] {
        if let Ok(selector) = LabelSelector::parse(&text) {
            let again = LabelSelector::parse(&selector.to_string()).expect("what is printed can be read");
            assert_eq!(selector.matches(meta::labels(pod)), again.matches(meta::labels(pod)), "{text}");
        }
        if let Ok(selector) = FieldSelector::parse(kind, &text) {
            selector.matches(pod);
        }
    }
}

/// Compiles a CEL expression and evaluates it on a pod.
pub fn expressions(data: &[u8]) {
    let (pod, declared) = (&*POD, Declared::default().with("self", CelType::Dyn));
    for text in [String::from_utf8_lossy(data).into_owned(), words(data, &EXPRESSING)] {
        match Program::compile(&text, &declared) {
            Ok(program) => {
                let mut budget = Budget::new(COST_MAX);
                let _ = program.run(&[("self", Input::Json(pod))], &mut budget);
                assert!(budget.left() <= COST_MAX, "{text}");
            }
            Err(error) => assert!(!error.to_string().is_empty(), "{text}"),
        }
    }
}

/// Parses a manifest, and the small languages in its fields: JSONPath, quantities, times, durations and cron schedules.
pub fn manifests(data: &[u8]) {
    let Ok(text) = yaml::text(data) else { return };
    let _ = (yaml::documents_each(&text), decode_time::time(&text), decode_time::micro_time(&text), go_duration(&text));
    if let Ok(path) = JsonPath::parse(&text) {
        let _ = path.find_strictly(&POD);
    }
    if let Ok(quantity) = Quantity::parse(&text) {
        assert!(Quantity::parse(&quantity.to_string()).is_ok(), "{text}");
    }
    if let Ok(schedule) = Schedule::parse(&text) {
        let next = schedule.next(Timestamp::UNIX_EPOCH, &TimeZone::UTC);
        assert!(next.is_none_or(|next| next > Timestamp::UNIX_EPOCH), "{text}");
    }
}

/// Serves a stored custom resource without decoding it, which must give the same result as decoding it. The first line
/// is the object, and the second its schema.
pub fn stored(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else { return };
    let (text, schema) = text.split_once('\n').unwrap_or((text, "{}"));
    if Scan::new(text).value() == Some(text) {
        assert!(serde_json::from_str::<IgnoredAny>(text).is_ok(), "the scanner accepted invalid JSON");
    }
    let Ok(mut object) = serde_json::from_str::<Value>(text) else { return };
    // The store holds only what serde_json wrote.
    let text = object.to_string();
    let Some(canonical) = Canonical::parse(text.as_bytes()) else { return };

    let schema = Schema::new(&serde_json::from_str(schema).unwrap_or_default());
    if schema.leaves_unchanged(&text) {
        let mut read = object.clone();
        schema.prune(&mut read, None);
        schema.fill(&mut read);
        assert_eq!(read, object, "the schema changes an object that would be served as it is");
    }

    let mut served = Vec::new();
    canonical.write(7, false, &mut served);
    object["metadata"]["resourceVersion"] = "7".into();
    let decoded = |text: &[u8]| serde_json::from_slice::<Value>(text).ok();
    assert_eq!(decoded(&served), decoded(object.to_string().as_bytes()));
}

/// Maps each byte to a token. Such input gets further into a parser than random characters.
fn words(data: &[u8], all: &[&str]) -> String {
    data.iter().map(|byte| all[usize::from(*byte) % all.len()]).collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    /// Runs a fuzz target on a fixed set of inputs.
    fn hold(fuzz: fn(&[u8]), count: usize, bytes_max: usize) {
        let mut random = StdRng::seed_from_u64(13);
        fuzz(&[]);
        for _ in 0..count {
            let mut data = vec![0_u8; random.random_range(1..=bytes_max)];
            random.fill(&mut data[..]);
            fuzz(&data);
        }
    }

    #[test]
    fn well_typed_objects_never_panic() {
        hold(super::objects, 300, 600);
    }

    #[test]
    fn arbitrary_bodies_never_panic() {
        hold(super::bodies, 300, 60);
    }

    #[test]
    fn arbitrary_patches_never_panic_and_have_bounded_output() {
        hold(super::patches, 300, 300);
    }

    #[test]
    fn arbitrary_selectors_never_panic() {
        hold(super::selectors, 800, 12);
    }

    #[test]
    fn arbitrary_expressions_never_panic_and_stay_within_budget() {
        hold(super::expressions, 800, 24);
    }

    #[test]
    fn the_seeds_of_stored_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/stored")).expect("seeds")
        {
            super::stored(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }

    #[test]
    fn the_seeds_of_manifests_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/manifests")).expect("seeds")
        {
            super::manifests(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }
}

//! Expressions of Kubernetes' documentation and of real definitions, and hostile ones.

use serde_json::json;

use super::*;

fn declared() -> Declared {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "properties": {
            "replicas": {"type": "integer"}, "minReplicas": {"type": "integer"}, "maxReplicas": {"type": "integer"},
            "name": {"type": "string"}, "every": {"type": "string", "format": "duration"}, "port": {"x-kubernetes-int-or-string": true},
            "until": {"type": "string", "format": "date-time"}, "ratio": {"type": "number"}, "namespace": {"type": "string"},
            "a.b-c": {"type": "string"}, "labels": {"type": "object", "additionalProperties": {"type": "string"}},
            "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
            "items": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "items":
                {"type": "object", "properties": {"name": {"type": "string"}, "size": {"type": "integer"}}}}}}}});
    let of = Type::of_schema(&schema, true).expect("an object");
    Declared::default().with("self", of.clone()).with("oldSelf", of).with("object", Type::Dyn)
}

fn object() -> Json {
    json!({"apiVersion": "v1", "kind": "Web", "metadata": {"name": "web", "namespace": "shop"}, "spec": {
        "replicas": 3, "minReplicas": 1, "maxReplicas": 5, "name": "web", "every": "1h30m", "port": "80%",
        "until": "2024-01-02T03:04:05Z", "ratio": 2, "namespace": "here", "a.b-c": "d", "labels": {"app": "web", "tier": "front"},
        "set": ["a", "b"], "items": [{"name": "x", "size": 1}, {"name": "y", "size": 2}]}})
}

/// The result of an expression, or its error.
fn run(text: &str) -> Result<Json, String> {
    let (own, mut old) = (object(), object());
    old["spec"]["set"] = json!(["b", "a"]);
    old["spec"]["items"] = json!([{"name": "y", "size": 2}, {"name": "x", "size": 1}]);
    let program = Program::compile(text, &declared()).map_err(|error| error.to_string())?;
    let variables = [("self", Input::Json(&own)), ("oldSelf", Input::Json(&old)), ("object", Input::Json(&own))];
    let value = program.run(&variables, &mut Budget::new(BUDGET)).map_err(|error| error.to_string())?;
    value.to_json().map_err(|error| error.to_string())
}

#[track_caller]
fn holds(all: &[&str]) {
    for text in all {
        assert_eq!(run(text), Ok(json!(true)), "{text}");
    }
}

#[test]
fn rules_from_the_documentation_and_real_crds_pass() {
    holds(&[
        "self.spec.minReplicas <= self.spec.replicas && self.spec.replicas <= self.spec.maxReplicas",
        "'app' in self.spec.labels",
        "has(self.spec.every) && !has(self.metadata.generateName)",
        "self.spec.set.all(x, x.startsWith('a') || x == 'b')",
        "self.spec.items.exists(i, i.name == 'y' && i.size > 1)",
        "self.spec.items.exists_one(i, i.size == 2)",
        "self.spec.items.map(i, i.size).sum() == 3",
        "self.spec.items.filter(i, i.size > 1).size() == 1",
        "size(self.spec.name) < 4 && self.spec.name.matches('^[a-z]+$')",
        "self == oldSelf",
        "self.spec.set == oldSelf.spec.set && self.spec.items == oldSelf.spec.items",
        "self.spec.set + ['b', 'c'] == ['a', 'b', 'c']",
        "self.spec.every > duration('1h') && duration(self.spec.every).getMinutes() == 90",
        "self.spec.until < timestamp('2025-01-01T00:00:00Z') && self.spec.until.getFullYear() == 2024",
        "type(self.spec.port) == string ? self.spec.port.endsWith('%') : self.spec.port > 5",
        "string(self.spec.until) == '2024-01-02T03:04:05Z'",
        "string(timestamp('2024-01-02T03:04:05+02:00')) == '2024-01-02T03:04:05+02:00'",
        "timestamp('2024-01-02T03:04:05+02:00') == timestamp('2024-01-02T01:04:05Z')",
        "timestamp('2024-01-02T03:04:05+02:00').getHours() == 1",
        "['a', 'b'].all(p, 'ab'.matches(p)) && !'\u{e4}'.matches(r'^\\w$')",
        "self.spec.ratio == 2.0 && self.spec.ratio > 1",
        "self.spec.a__dot__b__dash__c == 'd' && self.spec.__namespace__ == 'here'",
        "object.metadata.namespace == 'shop' && object.spec['a.b-c'] == 'd'",
        "self.metadata.name == 'web' && self.kind == 'Web'",
        "self.spec.labels.all(k, k.size() > 2) && self.spec.labels.all(k, v, k != v)",
        "object.?spec.?missing.orValue('none') == 'none' && !object.?spec.missing.hasValue()",
        "object.spec.?labels['app'].value() == 'web'",
        "!has(object.spec.missing) && has(object.spec.labels)",
        "object.spec.replicas == 3 && object.spec.replicas < 3.5 && object.spec.replicas == 3u",
        "self.spec.labels.transformMap(k, v, v + '!')['app'] == 'web!'",
        "['a', 'b'].transformList(i, v, string(i) + v) == ['0a', '1b']",
        "{'a': 1, ?'b': optional.none()} == {'a': 1} && [1, ?optional.of(2)] == [1, 2]",
        "optional.of(1).optMap(x, x + 1).value() == 2",
        "false && (1 / 0 == 1) == false || true",
        "(1 / 0 == 1) || true",
        "'%s has %d of %.2f'.format(['web', 3, 1.5]) == 'web has 3 of 1.50'",
        "'%d %s %f %s %s'.format([1, 'abc', 1.0, duration('1m'), timestamp('2000-01-01T00:00:00Z')]) == '1 abc 1.000000 60s 2000-01-01T00:00:00Z'",
        "'%e %.1e'.format([3.14, 0.00025]) == '3.140000×10⁰⁰ 2.5×10⁻⁰⁴'",
        "[3, 1, 2].sort() == [1, 2, 3] && ['b', 'a'].sortBy(x, x) == ['a', 'b'] && [1, 1].distinct() == [1]",
    ]);
    let made = run("{'a': dyn([1, 2]), 'b': dyn(self.spec.until)}");
    assert_eq!(made, Ok(json!({"a": [1, 2], "b": "2024-01-02T03:04:05Z"})));
}

#[test]
fn kubernetes_libraries_match_their_documentation() {
    holds(&[
        "[1, 2, 3].isSorted() && !['b', 'a'].isSorted() && [1, 3].max() == 3 && [1, 2, 2].lastIndexOf(2) == 2",
        "[1, 2, 3].includes(2) && 'a'.includes('a')",
        "'abc 123'.find('[0-9]+') == '123' && '123 abc 456'.findAll('[0-9]+', 1) == ['123']",
        "url('https://user:pass@example.com:80/path with?k=a&k=b%20c#f').getHost() == 'example.com:80'",
        "url('https://example.com:80/path with?k=a&k=b%20c').getQuery() == {'k': ['a', 'b c']}",
        "url('https://[::1]:80/').getHostname() == '::1' && url('/a b').getEscapedPath() == '/a%20b'",
        "url('/a%2Fb:c').getEscapedPath() == '/a%2Fb:c' && !isURL('/a%2') && !isURL('/a%zz')",
        "isURL('/absolute') && !isURL('../relative') && !isURL('https://a:b:c/')",
        "ip('127.0.0.1').isLoopback() && ip('::1').family() == 6 && !isIP('127.0.0.256') && !isIP('::ffff:1.2.3.4')",
        "ip.isCanonical('2001:db8::abcd') && !ip.isCanonical('2001:DB8::ABCD')",
        "cidr('192.168.0.0/16').containsIP('192.168.10.1') && cidr('192.168.0.0/16').containsCIDR(cidr('192.168.10.0/24'))",
        "cidr('192.168.0.1/24').masked() == cidr('192.168.0.0/24') && string(cidr('::1/128').ip()) == '::1'",
        "quantity('50k').add(20).sub(quantity('100k')).sub(-50000) == quantity('20')",
        "quantity('200M').compareTo(quantity('0.2G')) == 0 && quantity('50Mi').isGreaterThan(quantity('50M'))",
        "!quantity('9999999999999999999999999999999999999G').isInteger() && quantity('50k').asInteger() == 50000",
        "[quantity('9999999999999999999999999999999999999')].all(x, x.add(1).isLessThan(x.add(quantity('2'))))",
        "type(cidr('10.0.0.0/8')) == net.CIDR && type(ip('::1')) == net.IP",
        "semver('1.2.3').isLessThan(semver('1.10.0')) && isSemver('v1.0', true) && !isSemver('v1.0.0')",
        "!format.dns1123Label().validate('my-name').hasValue() && format.named('uuid').value().validate('x').hasValue()",
        "format.dns1123Label().validate('A_b').value()[0].startsWith('a lowercase RFC 1123 label must consist of')",
        "sets.contains([1, 2, 3], [2]) && sets.equivalent([1, 1], [1]) && !sets.intersects([1], [2])",
        "'a/b~c'.size() == 5 && jsonpatch.escapeKey('k8s.io/my~label') == 'k8s.io~1my~0label'",
        "'taca'.indexOf('a', 2) == 3 && 'taca'.lastIndexOf('a') == 3 && 'a\u{e4}'.lastIndexOf('\u{e4}', 0) == -1 && 'h\u{e4}t'.charAt(1) == '\u{e4}' && 'tacocat'.substring(4) == 'cat'",
        "'a,b,c'.split(',', 2) == ['a', 'b,c'] && ['a', 'b'].join('-') == 'a-b' && 'aa'.replace('a', 'b', 1) == 'ba'",
        "lists.range(3) == [0, 1, 2] && [dyn(1), [dyn(2), [3]]].flatten() == [dyn(1), 2, [3]] && [1, 2, 3].slice(1, 3) == [2, 3]",
    ]);
}

#[test]
fn compile_errors_use_kubernetes_messages() {
    for (text, why) in [
        ("self.spec.foo", "ERROR: <input>:1:10: undefined field 'foo'\n | self.spec.foo\n | .........^"),
        ("foo == 1", "undeclared reference to 'foo' (in container '')"),
        ("self.spec.replicas == 'a'", "found no matching overload for '_==_' applied to '(int, string)'"),
        ("self.spec.name.foo()", "undeclared reference to 'foo'"),
        ("self.spec.name + 1", "found no matching overload for '_+_' applied to '(string, int)'"),
        ("self.spec.name.contains(1)", "found no matching overload for 'contains' applied to 'string.(int)'"),
        ("self.spec.replicas && true", "expected type 'bool' but found 'int'"),
        ("self.spec.replicas.all(x, true)", "expression of type 'int' cannot be range of a comprehension"),
        ("[1, 'a'] == []", "expected type 'int' but found 'string'"),
        ("self.spec.name.matches('(')", "invalid matches argument"),
        ("duration('5') == self.spec.every", "invalid duration argument"),
        ("has(self)", "invalid argument to has() macro"),
        ("[1].all(x.y, true)", "argument must be a simple name"),
        ("self.spec.replicas.x", "type 'int' does not support field selection"),
        ("Object{a: 1}", "undeclared reference to 'Object'"),
        ("self.\nspec..a", "ERROR: <input>:2:6: Syntax error"),
    ] {
        let said = run(text).expect_err(text);
        assert!(said.contains(why), "{text}: {said}");
    }
    let many = run(&["foo"; 5_000].join(" || ")).expect_err("unknown");
    assert!(many.len() < 100_000 && many.ends_with("\n4900 more errors were truncated"), "{}", many.len());
    let both = run("foo + bar").expect_err("unknown");
    assert!(both.contains("'foo'") && both.contains("'bar'"), "{both}");
}

#[test]
fn runtime_errors_use_kubernetes_messages() {
    for (text, why) in [
        ("object.spec.missing == 1", "no such key: missing"),
        ("self.spec.set[5] == 'a'", "index out of bounds: 5"),
        ("1 / (self.spec.replicas - 3) == 1", "division by zero"),
        ("9223372036854775807 + self.spec.replicas > 0", "integer overflow"),
        ("object.spec.name + object.spec.replicas == 'a'", "no such overload"),
        ("[1].filter(x, x > 1).min() == 1", "min called on empty list"),
        ("optional.none().value() == 1", "optional.none() dereference"),
        ("int('a') == 1", "type conversion error from 'string' to 'int'"),
    ] {
        assert_eq!(run(text).map_err(|said| said.contains(why)), Err(true), "{text}: {:?}", run(text));
    }
}

#[test]
fn mutation_and_authorizer_libraries_are_available_only_when_declared() {
    struct Only;
    impl Authorizer for Only {
        fn check(&self, question: &Question) -> Decision {
            let allowed = (&*question.group, &*question.resource, &*question.namespace, &*question.verb)
                == ("apps", "deployments", "shop", "create");
            Decision { allowed, reason: format!("{} {}", question.verb, question.resource), error: None }
        }
    }
    let declared = Declared::default()
        .with("authorizer", Type::Opaque(AUTHORIZER))
        .with("authorizer.requestResource", Type::Opaque(RESOURCE_CHECK))
        .with_changes();
    let request = Question {
        group: "apps".into(),
        resource: "deployments".into(),
        namespace: "shop".into(),
        ..Question::default()
    };
    let variables = [
        ("authorizer", Input::Value(Value::authorizer(&Only))),
        ("authorizer.requestResource", Input::Value(Value::asking(&Only, request))),
    ];
    let run = |text: &str| {
        let program = Program::compile(text, &declared).expect(text);
        let value = program.run(&variables, &mut Budget::new(BUDGET));
        value.and_then(|value| value.to_json()).map_err(|error| error.to_string())
    };
    let group = "authorizer.group('apps').resource('deployments').namespace('shop')";
    assert_eq!(run(&format!("{group}.check('create').allowed()")), Ok(json!(true)));
    assert_eq!(run(&format!("{group}.check('delete').reason()")), Ok(json!("delete deployments")));
    assert_eq!(run("authorizer.requestResource.check('create').allowed()"), Ok(json!(true)));
    let three = format!("[1, 2, 3].all(x, {group}.check('create').allowed())");
    assert!(run(&three).is_err_and(|why| why.contains("cost limit exceeded")));
    assert_eq!(
        run("Object{spec: Object.spec{replicas: 3, ?paused: optional.none()}}"),
        Ok(json!({"spec": {"replicas": 3}}))
    );
    assert_eq!(run("[JSONPatch{op: 'remove', path: '/a'}]"), Ok(json!([{"op": "remove", "path": "/a"}])));
    assert!(
        Program::compile("JSONPatch{foo: 1}", &declared)
            .is_err_and(|error| error.to_string().contains("undefined field 'foo'"))
    );
}

#[test]
fn no_expression_exceeds_its_cost_budget() {
    let many = "[1,2,3,4,5,6,7,8,9,10]";
    let mut nested = "true".to_owned();
    for n in 0..12 {
        nested = format!("{many}.all(x{n}, {nested})");
    }
    let doubled =
        |from: &str, by: &str| format!("optional.of({from}){}.hasValue()", format!(".optMap(x, {by})").repeat(50));
    for text in [
        &*nested,
        &doubled("'aaaaaaaa'", "x + x"),
        &doubled("[1, 2]", "x + x"),
        &doubled("'aaaaaaaa'", "x.replace('a', x)"),
        &doubled("'aaaaaaaa'", "[x, x, x, x].join()"),
        &doubled("'aaaaaaaa'", "'%s%s'.format([x, x])"),
        "lists.range(900000).map(x, lists.range(900000)).size() > 0",
        "lists.range(9223372036854775807).size() > 0",
    ] {
        assert!(run(text).is_err_and(|why| why.contains("cost limit exceeded")), "{text}");
    }
    let large = "a".repeat(100_000);
    let own = json!({"spec": {"name": large}});
    let program = Program::compile("self.spec.name.matches('(a*)*b') || self.spec.name.size() > 5", &declared())
        .expect("an expression");
    let mut budget = Budget::new(BUDGET);
    assert_eq!(program.run(&[("self", Input::Json(&own))], &mut budget).map(|value| value.as_bool()), Ok(Some(true)));
    assert!(budget.left() < BUDGET - 10_000);
    assert!(Program::compile("self.spec.name.matches('(a{1000}){1000}')", &declared()).is_err());
    assert!(Program::compile(&["self.spec.name.matches('a')"; 1_000].join(" || "), &declared()).is_err());
    assert!(program.names("self") && !program.names("oldSelf"));
}

/// Intermediate values can share one part many times and be deeply nested.
#[test]
fn exponentially_large_values_and_types_hit_the_cost_limit() {
    let shared =
        |last: &str| format!("optional.of([1]){}.optMap(x, {last}).hasValue()", ".optMap(x, [x, x])".repeat(40));
    for last in ["x == x", "'%s'.format([x]) == ''", "[x].indexOf(x) == 0", "x in [x]", "dyn(x).flatten(60) == []"] {
        let program = Program::compile(&shared(last), &declared()).expect(last);
        let found = program.run(&[], &mut Budget::new(10_000)).map(|value| value.as_bool());
        assert_eq!(found, Err(RunError::TooCostly), "{last}");
    }
    let program = Program::compile(&shared("x").replace(".hasValue()", ".value()"), &declared()).expect("a list");
    let made = program.run(&[], &mut Budget::new(BUDGET)).expect("a value that is small as it lies there");
    assert_eq!(made.to_json(), Err(RunError::TooCostly));
    let wrapped = format!(".optMap(x, dyn({}x{}))", "[".repeat(20), "]".repeat(20)).repeat(20);
    for (text, why) in [
        (format!("optional.of(1){wrapped}.hasValue()"), "values are nested deeper than 128"),
        (format!("[1]{}.size() > 0", ".map(x, {x: x})".repeat(60)), "the types of this expression are too large"),
    ] {
        assert!(run(&text).is_err_and(|said| said.contains(why)), "{text}: {:?}", run(&text));
    }
    let long = ["object.spec.replicas < 5"; 3_000].join(" && ");
    assert_eq!(run(&long), Ok(json!(true)));
}

/// The highest tree that parses can be planned, run and dropped on an ordinary thread's stack.
#[test]
fn the_deepest_allowed_tree_fits_on_the_stack() {
    let high = usize::from(parse::HEIGHT_MAX) - 8;
    for text in [
        format!("{}1{} == 1", "(0 + ".repeat(high), ")".repeat(high)),
        format!("{}true{}", "!(".repeat(high), ")".repeat(high)),
        format!("{}1{} == 1", "[".repeat(high), "][0]".repeat(high / 2)),
        format!("{}true{}", "[1].all(x, ".repeat(high / 2), ")".repeat(high / 2)),
    ] {
        let _ = run(&text);
    }
    assert_eq!(run(&format!("{}1{} == 1", "(0 + ".repeat(high), ")".repeat(high))), Ok(json!(true)));
}

#[test]
fn field_names_are_escaped_for_use_in_expressions() {
    for (name, escaped) in [
        ("a", Some("a")),
        ("a.b-c/d", Some("a__dot__b__dash__c__slash__d")),
        ("a__b", Some("a__underscores__b")),
        ("namespace", Some("__namespace__")),
        ("\u{fc}", None),
        ("1a", None),
        ("a b", None),
    ] {
        assert_eq!(escape(name).as_deref(), escaped, "{name}");
        assert_eq!(escaped.and_then(unescape).as_deref(), escaped.map(|_| name), "{name}");
    }
    assert_eq!(unescape("a__what__b"), None);
}

/// CEL's own keywords can be used only in escaped form.
#[test]
fn reserved_words_work_as_field_names_escaped_or_not() {
    let own: Json = RESERVED.iter().map(|word| (*word, json!(word))).collect();
    let declared =
        Declared::default().with("self", Type::object("all", RESERVED.map(|word| (word.to_owned(), Type::String))));
    let found = |text: &str| {
        let program = Program::compile(text, &declared).ok()?;
        program.run(&[("self", Input::Json(&own))], &mut Budget::new(BUDGET)).ok()?.as_bool()
    };
    for word in RESERVED {
        let escaped = format!("self.__{word}__ == '{word}' && has(self.__{word}__)");
        assert_eq!(found(&escaped), Some(true), "{escaped}");
        let (plain, is_sign) = (escaped.replace("__", ""), matches!(word, "true" | "false" | "null" | "in"));
        assert_eq!(found(&plain), (!is_sign).then_some(true), "{plain}");
    }
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig { failure_persistence: None, ..proptest::prelude::ProptestConfig::with_cases(2_000) })]

    /// Any input produces a result or an error quickly, without a panic.
    #[test]
    fn arbitrary_token_sequences_never_panic(words in proptest::collection::vec(proptest::sample::select(&[
        "self", ".", "spec", "(", ")", "[", "]", "{", "}", ",", ":", "?", "1", "-", "+", "*", "/", "%", "'a'", "1.5", "2u", "==", "<", "&&", "||",
        "!", "in", "x", "all", "map", "filter", "has", "size", "set", "items", "labels", "replicas", "optMap", "orValue", "null", "b'a'", "duration",
    ][..]), 1..24)) {
        let _ = run(&words.join(""));
        let _ = run(&words.join(" "));
    }
}

#[test]
fn cost_is_estimated_from_loops_over_the_inputs() {
    let cost = |text: &str| {
        let program = Program::compile(text, &declared()).expect(text);
        program.cost(&|path: &[String]| match path.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["self", "spec", "set"] => 1_000,
            ["self", "spec", "items"] => 10,
            _ => 1,
        })
    };
    assert!(cost("self.spec.replicas > 1 && self.spec.name == 'a'") < 20);
    assert!((1_000..10_000).contains(&cost("self.spec.set.all(x, x == 'a')")));
    assert!((1_000_000..10_000_000).contains(&cost("self.spec.set.all(x, self.spec.set.exists(y, x == y))")));
    assert!((10_000..100_000).contains(&cost("self.spec.items.all(i, self.spec.set.exists(y, i.name == y))")));
    assert!(cost("[1, 2].all(x, x > 0)") < 20);
}

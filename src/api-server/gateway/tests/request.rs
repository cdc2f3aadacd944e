use hyper::{Method, Uri};

use crate::request::{Query, Target, Verb, target, watch_by_parameter};
use phalanx_api::{Kinds, Status};

fn resource(method: Method, url: &str) -> Result<(Verb, String, Option<String>, String, String), Status> {
    let (path, query) = url.split_once('?').map_or((url, None), |(path, query)| (path, Some(query)));
    match target(&Kinds::builtin(), &method, path, &Query::parse(query))? {
        Target::Resource(r) => Ok((r.verb, r.kind.plural.clone(), r.namespace, r.name, r.subresource)),
        Target::UnknownPath => panic!("{url} is no resource"),
    }
}

#[test]
fn paths_are_parsed_as_in_kubernetes() {
    let ns = |text: &str| Some(text.to_owned());
    let cases = [
        (Method::GET, "/api/v1/pods", (Verb::List, "pods", None, "", "")),
        (Method::GET, "/api/v1/pods?watch=1", (Verb::Watch, "pods", None, "", "")),
        (Method::GET, "/api/v1/pods?watch=false", (Verb::List, "pods", None, "", "")),
        (Method::GET, "/api/v1/namespaces", (Verb::List, "namespaces", None, "", "")),
        (Method::GET, "/api/v1/namespaces/a", (Verb::Get, "namespaces", None, "a", "")),
        (Method::PUT, "/api/v1/namespaces/a/finalize", (Verb::Update, "namespaces", None, "a", "finalize")),
        (Method::GET, "/api/v1/namespaces/a/pods/", (Verb::List, "pods", ns("a"), "", "")),
        (Method::GET, "/api/v1/namespaces/a/pods/p%2Dq/log", (Verb::Get, "pods", ns("a"), "p-q", "log")),
        (Method::HEAD, "/api/v1/namespaces/a/pods/p:80/proxy/b/c", (Verb::Get, "pods", ns("a"), "p:80", "proxy")),
        (Method::OPTIONS, "/api/v1/namespaces/a/services/s/proxy", (Verb::Get, "services", ns("a"), "s", "proxy")),
        (
            Method::POST,
            "/api/v1/namespaces/a/services/x:s:y/proxy/",
            (Verb::Create, "services", ns("a"), "x:s:y", "proxy"),
        ),
        (Method::POST, "/api/v1/namespaces/a/pods/p/binding", (Verb::Create, "pods", ns("a"), "p", "binding")),
        (
            Method::PATCH,
            "/apis/apps/v1/namespaces/a/deployments/d/scale",
            (Verb::Patch, "deployments", ns("a"), "d", "scale"),
        ),
        (
            Method::DELETE,
            "/apis/apps/v1/namespaces/a/deployments",
            (Verb::DeleteCollection, "deployments", ns("a"), "", ""),
        ),
    ];
    for (method, url, (verb, plural, namespace, name, sub)) in cases {
        let expected = (verb, plural.to_owned(), namespace, name.to_owned(), sub.to_owned());
        assert_eq!(resource(method.clone(), url).unwrap(), expected, "{method} {url}");
    }
}

#[test]
fn watches_may_have_a_path_of_their_own() {
    let asked = |method: Method, url: &str| {
        let mut uri: Uri = url.parse().unwrap();
        watch_by_parameter(&method, &mut uri);
        uri.to_string()
    };
    for (old, new) in [
        ("/api/v1/watch/pods", "/api/v1/pods?watch=1&fieldSelector=&"),
        ("/api/v1/watch/namespaces/a/pods?x=y", "/api/v1/namespaces/a/pods?watch=1&fieldSelector=&x=y"),
        (
            "/apis/apps/v1/watch/namespaces/a/deployments/d?fieldSelector=b%3Dc",
            "/apis/apps/v1/namespaces/a/deployments?watch=1&fieldSelector=metadata.name%3Dd%2Cb%3Dc&fieldSelector=b%3Dc",
        ),
        ("/api/v1/watch/nodes/n", "/api/v1/nodes?watch=1&fieldSelector=metadata.name%3Dn&"),
    ] {
        assert_eq!(asked(Method::GET, old), new);
        assert_eq!(asked(Method::DELETE, old), old);
    }
    for other in ["/api/v1/namespaces/watch/pods", "/api/v1/watch/a/b/c/d/e", "/watch/x", "/api/v1/pods?a=/watch/"] {
        assert_eq!(asked(Method::GET, other), other);
    }
}

#[test]
fn not_found_is_distinguished_from_not_allowed() {
    let cases = [
        (Method::GET, "/api/v1/namespaces/a/nopes", 404),
        (Method::GET, "/api/v1/pods/p", 404),
        (Method::GET, "/api/v1/namespaces/a/nodes", 404),
        (Method::GET, "/api/v1/namespaces/a/pods/p/nope", 404),
        (Method::GET, "/api/v1/namespaces/a/pods/p/log/more", 404),
        (Method::POST, "/api/v1/namespaces/a/pods/p/resize", 405),
        (Method::DELETE, "/api/v1/namespaces/a/pods/p/exec", 405),
        (Method::POST, "/api/v1/namespaces/a/pods/p", 405),
        (Method::POST, "/api/v1/pods", 405),
        (Method::DELETE, "/api/v1/configmaps", 405),
        (Method::DELETE, "/apis/apps/v1/deployments/?labelSelector=a", 405),
        (Method::PUT, "/api/v1/namespaces/a/pods", 405),
        (Method::DELETE, "/api/v1/namespaces", 405),
        (Method::OPTIONS, "/api/v1/pods", 405),
    ];
    for (method, url, code) in cases {
        assert_eq!(resource(method.clone(), url).unwrap_err().http_code(), code, "{method} {url}");
    }
    for path in ["/", "/nope", "/apis/nope.io/v1/things", "/api/v2/pods"] {
        let found = target(&Kinds::builtin(), &Method::GET, path, &Query::default()).unwrap();
        assert!(matches!(found, Target::UnknownPath), "{path}");
    }
}

#[test]
fn query_parameters_are_decoded_and_malformed_ones_are_tolerated() {
    let query = Query::parse(Some("labelSelector=a+in+%28b%29&watch&limit=x&=&a=%zz%2"));
    assert_eq!(query.text("labelSelector"), "a in (b)");
    assert!(query.flag("watch") && !query.flag("follow"));
    assert_eq!(query.number("limit").unwrap_err().message, "strconv.ParseInt: parsing \"x\": invalid syntax");
    assert_eq!(query.text("a"), "%zz%2");
}

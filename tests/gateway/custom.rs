//! Custom resources as clients see them. No controller runs here, so the test accepts the names of CRDs itself.

use serde_json::{Value, json};

use crate::gateway::fixture::{Client, Server};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.org/v1/namespaces/default/widgets";

fn definition() -> Value {
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer", "minimum": 1, "default": 1}}});
    let schema = json!({"type": "object", "properties": {"spec": spec, "status": {"type": "object", "properties": {"size": {"type": "integer"}}}}});
    let version = |name: &str, storage: bool| {
        json!({"name": name, "served": true, "storage": storage, "deprecated": !storage, "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
            "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}]})
    };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "widgets.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget", "categories": ["all"]},
            "versions": [version("v1beta1", false), version("v1", true)]},
    })
}

/// Accepts a CRD's names, as the CRD controller would.
async fn accept(client: &mut Client, definition: &Value) {
    let status = json!({"acceptedNames": definition["spec"]["names"], "conditions": [{"type": "Established", "status": "True"}]});
    let path = format!("{DEFINITIONS}/widgets.example.org/status");
    let accepted = client.patch(&path, &json!({"status": status})).await;
    assert_eq!(accepted.code, 200, "{}", accepted.text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crd_is_served_once_its_names_are_accepted() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let index = client.get("/openapi/v3").await;
    let created = client.post(DEFINITIONS, &definition()).await;
    assert_eq!(created.code, 201, "{}", created.text);
    assert_eq!(client.get(WIDGETS).await.code, 404);
    accept(&mut client, &created.json()).await;

    let group = client.get("/apis/example.org").await.json();
    assert_eq!(group["preferredVersion"]["version"], "v1");
    let list = client.get("/apis/example.org/v1").await.json();
    assert_eq!(
        (&list["resources"][0]["name"], &list["resources"][0]["categories"]),
        (&json!("widgets"), &json!(["all"]))
    );
    let described = client.get("/openapi/v3").await;
    assert_ne!(described.header("etag"), index.header("etag"));
    let url = described.json()["paths"]["apis/example.org/v1"]["serverRelativeURL"].as_str().unwrap().to_owned();
    assert!(client.get(&url).await.json()["components"]["schemas"]["org.example.v1.Widget"].is_object());
    let old = client.get("/openapi/v2").await.json();
    assert!(old["definitions"]["org.example.v1.Widget"]["properties"]["spec"].is_object());

    let widget =
        json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "w"}, "spec": {"nope": 1}});
    let strict = client.post(&format!("{WIDGETS}?fieldValidation=Strict"), &widget).await;
    assert_eq!(strict.code, 400);
    assert!(
        strict.json()["message"].as_str().unwrap().ends_with("strict decoding error: unknown field \"spec.nope\""),
        "{}",
        strict.text
    );
    let nameless = client.post(WIDGETS, &json!({"metadata": {"name": "w"}})).await;
    let why = "Widget in version \"v1\" cannot be handled as a Widget: Object 'Kind' is missing in '{\"metadata\":{\"name\":\"w\"}}'";
    assert_eq!((nameless.code, nameless.json()["message"].as_str()), (400, Some(why)));
    let unversioned = json!({"kind": "Widget", "metadata": {"name": "w"}});
    let mismatch = "the API version in the data () does not match the expected API version (example.org/v1)";
    let refused = client.post(WIDGETS, &unversioned).await;
    assert_eq!((refused.code, refused.json()["message"].as_str()), (400, Some(mismatch)));
    let made = client.post(WIDGETS, &widget).await;
    assert_eq!((made.code, &made.json()["spec"]), (201, &json!({"size": 1})), "{}", made.text);
    assert_eq!(made.header("warning"), "299 - \"unknown field \\\"spec.nope\\\"\"");
    let path = format!("{WIDGETS}/w");
    let refused = client.send("PUT", &path, &[], unversioned.to_string()).await;
    assert_eq!((refused.code, refused.json()["message"].as_str()), (400, Some(mismatch)));
    let wrong = client.patch(&path, &json!({"spec": {"size": 0}})).await.json();
    let message = "Widget.example.org \"w\" is invalid: spec.size: Invalid value: 0: spec.size in body should be greater than or equal to 1";
    assert_eq!(wrong["message"], message);

    let scaled = client.patch(&format!("{path}/scale"), &json!({"spec": {"replicas": 3}})).await;
    assert_eq!((scaled.code, &scaled.json()["spec"]["replicas"]), (200, &json!(3)), "{}", scaled.text);
    assert_eq!(scaled.json()["status"], json!({"replicas": 0}), "it names no selector");
    let table = "accept: application/json;as=Table;v=v1;g=meta.k8s.io";
    let rows = client.send("GET", WIDGETS, &[table], "").await.json();
    assert_eq!(rows["rows"][0]["cells"], json!(["w", 3]));
    let scale = client.send("GET", &format!("{path}/scale"), &[table], "").await.json();
    assert_eq!((&scale["columnDefinitions"][1]["name"], &scale["rows"][0]["cells"][1]), (&json!("Desired"), &json!(3)));

    // Every version serves the same object.
    let beta = client.get("/apis/example.org/v1beta1/namespaces/default/widgets/w").await;
    assert!(beta.header("warning").contains("is deprecated; use example.org/v1 Widget"), "{}", beta.header("warning"));
    let beta = beta.json();
    assert_eq!((&beta["apiVersion"], &beta["spec"]["size"]), (&json!("example.org/v1beta1"), &json!(3)));
    let changed =
        client.patch("/apis/example.org/v1beta1/namespaces/default/widgets/w", &json!({"spec": {"size": 4}})).await;
    assert_eq!(changed.code, 200, "{}", changed.text);
    let now = client.get(&path).await.json();
    assert_eq!(
        (&now["apiVersion"], &now["spec"]["size"], &now["metadata"]["generation"]),
        (&json!("example.org/v1"), &json!(4), &json!(3))
    );
    let strategic = ["content-type: application/strategic-merge-patch+json"];
    for name in ["w", "none"] {
        let refused = client.send("PATCH", &format!("{WIDGETS}/{name}"), &strategic, "{}").await;
        assert_eq!(refused.code, 415, "{name}: said before anybody looks for it");
    }

    // While the CRD is terminating, creation is rejected.
    let ending = client.send("DELETE", &format!("{DEFINITIONS}/widgets.example.org"), &[], "").await.json();
    assert_eq!(ending["metadata"]["finalizers"], json!(["customresourcecleanup.apiextensions.k8s.io"]));
    assert_eq!((client.post(WIDGETS, &widget).await.code, client.get(&path).await.code), (405, 200));
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_structural_crd_is_rejected_with_field_path() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let mut definition = definition();
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"] =
        json!({"description": "anything"});
    let refused = client.post(DEFINITIONS, &definition).await;
    let field = "spec.versions[0].schema.openAPIV3Schema.properties[spec].type";
    let cause = json!([{"reason": "FieldValueRequired", "message": "Required value: must not be empty for specified object fields", "field": field}]);
    assert_eq!((refused.code, &refused.json()["details"]["causes"]), (422, &cause), "{}", refused.text);
    server.end().await;
}

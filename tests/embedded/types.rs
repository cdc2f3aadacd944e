//! User-defined types for custom kinds, and objects as Go programs serialize them.

use phalanx::k8s_openapi::api::core::v1::Service;
use phalanx::k8s_openapi::{NamespaceResourceScope, Resource};
use phalanx::kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::*;

const BOATS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: boats.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {plural: boats, singular: boat, kind: Boat}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, properties: {sails: {type: integer}}}}
---
{apiVersion: example.org/v1, kind: Boat, metadata: {name: a}, sails: 1}
";

/// A type whose derived JSON has no `kind` field.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Boat {
    metadata: ObjectMeta,
    sails: u32,
}

impl Resource for Boat {
    const API_VERSION: &'static str = "example.org/v1";
    const GROUP: &'static str = "example.org";
    const KIND: &'static str = "Boat";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "boats";
    type Scope = NamespaceResourceScope;
}

impl Metadata for Boat {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[tokio::test]
async fn custom_types_and_go_serialized_objects_round_trip() {
    let cluster = Cluster::builder().start().await.expect("started");
    cluster.apply_yaml(BOATS).await.expect("applied");
    let mut boats = cluster.watch::<Boat>("default").await.expect("watched");
    let metadata = ObjectMeta { name: Some("a".into()), ..ObjectMeta::default() };
    assert_eq!(cluster.apply(&Boat { metadata, sails: 2 }).await.expect("applied").sails, 2);
    assert!(matches!(next(&mut boats).await, WatchEvent::Added(boat) if boat.sails == 1));
    assert!(matches!(next(&mut boats).await, WatchEvent::Modified(boat) if boat.sails == 2));

    let service = "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 80}]}}";
    cluster.apply_yaml(service).await.expect("applied");
    let client = cluster.client().await.expect("client");
    let services: Api<DynamicObject> = Api::namespaced_with(client, "default", &ApiResource::erase::<Service>(&()));
    // The time is null, which the `k8s-openapi` types cannot represent.
    let undated =
        json!({"type": "Fine", "status": "True", "reason": "Test", "message": "it is", "lastTransitionTime": null});
    let status = Patch::Merge(json!({"status": {"conditions": [undated]}}));
    services.patch_status("web", &PatchParams::default(), &status).await.expect("taken");
    let is_fine = |service: &Service| service.status.as_ref().is_some_and(|status| status.conditions.is_some());
    cluster.wait_for(None, "web", is_fine, WITHIN).await.expect("read");
    cluster.shutdown().await.expect("shut down");
}

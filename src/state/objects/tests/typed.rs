//! Decoding stored text directly into a type gives the same object as decoding through the generic value.

use std::collections::BTreeSet;

use k8s_openapi::api::{
    admissionregistration::v1 as admission, apps::v1 as apps, autoscaling, batch::v1 as batch,
    certificates::v1 as certificates, coordination::v1 as coordination, core::v1 as core_v1,
    discovery::v1 as discovery, events::v1 as events, flowcontrol::v1 as flow, networking::v1 as networking,
    node::v1 as node, policy::v1 as policy, rbac::v1 as rbac, resource::v1 as resource, scheduling::v1 as scheduling,
    storage::v1 as storage,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use k8s_openapi::serde::{Deserialize, Serialize};
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use phalanx_api::schema::{Form, Shape, TypeId};
use phalanx_api::{Kind, Kinds};
use phalanx_store::KeyValue;
use serde_json::{Map, Value, json};

use crate::codec;
use crate::typed::{ApiObject, stored, to_object};

/// Deep enough for every field of a Pod. CustomResourceDefinition schemas are recursive, so a limit is needed.
const DEPTH_MAX: usize = 7;

/// Compares both decoders for one kind, and returns which kind that was.
type BothWays = fn(&Kinds) -> (String, String);

/// All kinds that informers support.
const ALL: &[BothWays] = &[
    same::<core_v1::ConfigMap>,
    same::<core_v1::Endpoints>,
    same::<core_v1::Event>,
    same::<core_v1::LimitRange>,
    same::<core_v1::Namespace>,
    same::<core_v1::Node>,
    same::<core_v1::PersistentVolume>,
    same::<core_v1::PersistentVolumeClaim>,
    same::<core_v1::Pod>,
    same::<core_v1::PodTemplate>,
    same::<core_v1::ReplicationController>,
    same::<core_v1::ResourceQuota>,
    same::<core_v1::Secret>,
    same::<core_v1::Service>,
    same::<core_v1::ServiceAccount>,
    same::<admission::MutatingAdmissionPolicy>,
    same::<admission::MutatingAdmissionPolicyBinding>,
    same::<admission::MutatingWebhookConfiguration>,
    same::<admission::ValidatingAdmissionPolicy>,
    same::<admission::ValidatingAdmissionPolicyBinding>,
    same::<admission::ValidatingWebhookConfiguration>,
    same::<apps::ControllerRevision>,
    same::<apps::DaemonSet>,
    same::<apps::Deployment>,
    same::<apps::ReplicaSet>,
    same::<apps::StatefulSet>,
    same::<autoscaling::v1::HorizontalPodAutoscaler>,
    same::<autoscaling::v2::HorizontalPodAutoscaler>,
    same::<batch::CronJob>,
    same::<batch::Job>,
    same::<certificates::CertificateSigningRequest>,
    same::<coordination::Lease>,
    same::<discovery::EndpointSlice>,
    same::<events::Event>,
    same::<flow::FlowSchema>,
    same::<flow::PriorityLevelConfiguration>,
    same::<networking::IPAddress>,
    same::<networking::Ingress>,
    same::<networking::IngressClass>,
    same::<networking::NetworkPolicy>,
    same::<networking::ServiceCIDR>,
    same::<node::RuntimeClass>,
    same::<policy::PodDisruptionBudget>,
    same::<rbac::ClusterRole>,
    same::<rbac::ClusterRoleBinding>,
    same::<rbac::Role>,
    same::<rbac::RoleBinding>,
    same::<resource::DeviceClass>,
    same::<resource::ResourceClaim>,
    same::<resource::ResourceClaimTemplate>,
    same::<resource::ResourceSlice>,
    same::<scheduling::PriorityClass>,
    same::<storage::CSIDriver>,
    same::<storage::CSINode>,
    same::<storage::CSIStorageCapacity>,
    same::<storage::StorageClass>,
    same::<storage::VolumeAttachment>,
    same::<storage::VolumeAttributesClass>,
    same::<CustomResourceDefinition>,
    same::<APIService>,
];

/// A value with every field that its type has.
fn full(shape: &Shape, depth: usize) -> Value {
    match shape {
        Shape::String => "a \"b\"\n\u{e9}".into(),
        Shape::Bytes => "YQ==".into(),
        Shape::Bool => true.into(),
        Shape::Int32 => json!(-7),
        Shape::Int64 => json!(1_i64 << 40),
        Shape::Double => json!(1.5),
        Shape::Any => json!({"a": [1, null, -2.5]}),
        Shape::Type(id) => full_type(*id, depth),
        Shape::List(each) => Value::Array(vec![full(each, depth)]),
        Shape::Map(each) => json!({"a.b/c": full(each, depth)}),
    }
}

fn full_type(id: TypeId, depth: usize) -> Value {
    match id.get().form {
        Form::Quantity => "100m".into(),
        Form::IntOrString => json!(80),
        Form::Time => "2026-01-01T00:00:00Z".into(),
        Form::MicroTime => "2026-01-01T00:00:00.000001Z".into(),
        Form::Any => full(&Shape::Any, depth),
        Form::Object if depth == DEPTH_MAX => json!({}),
        Form::Object => {
            let fields = id.get().fields.iter().map(|field| (field.name.to_owned(), full(&field.shape, depth + 1)));
            let mut fields = fields.collect::<Map<String, Value>>();
            // An embedded object, such as a claim in a StatefulSet, would need its correct kind, so the kind is
            // omitted.
            if fields.contains_key("metadata") {
                fields.retain(|name, _| name != "kind" && name != "apiVersion");
            }
            Value::Object(fields)
        }
    }
}

/// A fully populated object of a kind, in its stored form.
fn full_object(kind: &Kind) -> KeyValue {
    let mut object = full(&Shape::Type(kind.schema), 0);
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind.as_str().into();
    let value = codec::encode(kind, &object).expect("encoded");
    KeyValue { key: kind.storage_key("b", "a").into(), value, create_revision: 1, mod_revision: 7, version: 1 }
}

/// Asserts that both decoders produce the same object, and returns which kind that was.
fn same<K: ApiObject + PartialEq>(kinds: &Kinds) -> (String, String) {
    let kind = kinds.by_kind(K::GROUP, K::VERSION, K::KIND).expect(K::KIND);
    let kv = full_object(kind);
    // Otherwise the generic decoder would be compared with itself.
    assert!(!kind.is_served_as_stored() || phalanx_api::typed::<K>(&kv.value).is_ok(), "{}", K::KIND);
    let object = codec::decode(kind, &kv).expect("JSON");
    let by_value: Option<K> = phalanx_api::typed_of(&object).ok();
    assert!(stored::<K>(kind, &kv).ok() == by_value, "{}", K::KIND);
    (kind.api_version(), K::KIND.to_owned())
}

#[test]
fn single_pass_decoding_gives_the_same_object_for_every_kind() {
    let kinds = Kinds::builtin();
    let checked: BTreeSet<(String, String)> = ALL.iter().map(|same| same(&kinds)).collect();
    // `k8s-openapi` has no types for the kinds that only this program has.
    let has_type = |kind: &Kind| kind.schema.get().name.starts_with("io.k8s.");
    for kind in kinds.iter().filter(|kind| kind.allows("watch") && has_type(kind)) {
        assert!(checked.contains(&(kind.api_version(), kind.kind.clone())), "{} is missing above", kind.kind);
    }
}

/// Asserts that decoding the text matches serde's decoding of the value.
fn as_value<K: ApiObject + PartialEq>(kinds: &Kinds) {
    let kind = kinds.by_kind(K::GROUP, K::VERSION, K::KIND).expect(K::KIND);
    let kv = full_object(kind);
    let object = codec::decode(kind, &kv).expect("JSON");
    let wanted: K = serde_json::from_value(object).expect(K::KIND);
    assert_eq!(wanted.metadata().resource_version.as_deref(), Some("7"));
    assert!(stored::<K>(kind, &kv) == Ok(wanted), "{}", K::KIND);
}

#[test]
fn typed_decoding_is_independent_of_the_source() {
    let kinds = Kinds::builtin();
    as_value::<core_v1::Pod>(&kinds);
    as_value::<core_v1::Secret>(&kinds);
    as_value::<CustomResourceDefinition>(&kinds);
}

#[test]
fn failed_single_pass_decoding_falls_back_to_value() {
    let kinds = Kinds::builtin();
    let kind = kinds.by_kind("", "v1", "ConfigMap").expect("a kind");
    let read = |text: &str| {
        let value = text.as_bytes().to_vec().into();
        let kv =
            KeyValue { key: "/registry/configmaps/b/a".into(), value, create_revision: 1, mod_revision: 7, version: 1 };
        stored::<core_v1::ConfigMap>(kind, &kv).map(|map| map.metadata.resource_version)
    };
    for text in [r#"{"metadata": {"name": "a", "resourceVersion": 5}}"#, r#"{"metadata": null}"#, "{}"] {
        assert_eq!(read(text), Ok(Some("7".to_owned())), "{text}");
    }
    for text in [r#"{"metadata": {"name": "a"}, "data": 1}"#, "{", r#"{"kind": "Secret"}"#] {
        assert!(read(text).is_err(), "{text}");
    }
}

#[test]
fn condition_without_timestamp_does_not_hide_the_object() {
    let kinds = Kinds::builtin();
    let kind = kinds.by_kind("", "v1", "Service").expect("a kind");
    for time in [json!({}), json!({"lastTransitionTime": null})] {
        let mut condition = json!({"type": "Fine", "status": "True", "reason": "Test", "message": "all is well"});
        condition.as_object_mut().expect("it is one").extend(time.as_object().expect("it is one").clone());
        let service = json!({"metadata": {"name": "a"}, "spec": {"clusterIP": "10.0.0.1"}, "status": {"conditions": [condition]}});
        let value = service.to_string().into_bytes().into();
        let kv =
            KeyValue { key: "/registry/services/b/a".into(), value, create_revision: 1, mod_revision: 7, version: 1 };
        let read = stored::<core_v1::Service>(kind, &kv).expect("it can be read");
        let written = to_object(&read).expect("JSON");
        assert_eq!(written["status"]["conditions"][0]["lastTransitionTime"], json!(null), "nobody has learned more");
        assert_eq!(read.spec.and_then(|spec| spec.cluster_ip).as_deref(), Some("10.0.0.1"));
        assert_eq!(read.status.and_then(|status| status.conditions).map_or(0, |all| all.len()), 1);
    }
}

/// The type of a kind that `k8s-openapi` does not have. Absent fields are omitted from its JSON, as for other types.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(crate = "k8s_openapi::serde", default)]
struct Boat {
    metadata: ObjectMeta,
    spec: BoatSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(crate = "k8s_openapi::serde", default, rename_all = "camelCase")]
struct BoatSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    home_port: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sails: Option<i32>,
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

#[test]
fn object_has_its_kind_even_if_its_type_does_not_serialize_it() {
    let metadata = ObjectMeta { name: Some("a".to_owned()), ..ObjectMeta::default() };
    let boat = Boat { metadata, spec: BoatSpec { home_port: Some("b".to_owned()), sails: None } };
    let object = to_object(&boat).expect("JSON");
    let whole =
        json!({"apiVersion": "example.org/v1", "kind": "Boat", "metadata": {"name": "a"}, "spec": {"homePort": "b"}});
    assert_eq!(object, whole);
    assert_eq!(phalanx_api::typed_of::<Boat>(&object).expect("it fits"), boat);
}

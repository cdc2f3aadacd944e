//! Which objects an informer holds decoded, and the events and reads for the others. Tests of its watch are in the
//! crate's `tests` module.

use k8s_openapi::api::core::v1::ConfigMap;
use phalanx_api::Kinds;
use serde_json::json;

use super::*;
use crate::tests::{Cluster, config_map};

fn state(name: &str, revision: u64) -> Change {
    let metadata = json!({"name": name, "namespace": "default", "creationTimestamp": "2026-01-01T00:00:00Z"});
    let text = json!({"metadata": metadata, "data": {"at": revision.to_string()}}).to_string();
    let key = format!("/registry/configmaps/default/{name}").into();
    Change::Stored(KeyValue { key, value: text.into(), create_revision: 1, mod_revision: revision, version: 1 })
}

fn at(map: &ConfigMap) -> &str {
    &map.data.as_ref().expect("data")["at"]
}

#[tokio::test]
async fn serialized_objects_are_notified_and_returned_like_decoded_ones() {
    let kind = Kinds::builtin().by_kind("", "v1", "ConfigMap").cloned().expect("a kind");
    let shared = Arc::new(Shared::new(Some(kind.clone()), model::<ConfigMap>(), Cache::with(0, 1)));
    let (events, told) = mpsc::channel(EVENTS_MAX);
    let mut told = InformerEvents::<ConfigMap>::of(told);
    let follower = Follower { shared: shared.clone(), events, ahead: Mutex::default() };
    let any = AnyInformer { shared, _task: Arc::new(Abort(tokio::spawn(async {}).abort_handle())) };
    let informer = Informer::<ConfigMap> { any, _type: PhantomData };
    let held = |name: &str| informer.any.shared.objects.get(name).expect("it is there").decoded().is_some();

    follower.change(&kind, vec![state("c", 2), state("a", 3), state("b", 4)]).await;
    while told.try_recv().is_ok() {}
    follower.change(&kind, vec![state("d", 5), state("e", 6)]).await;
    assert!(!held("default/a") && !held("default/b") && !held("default/c"), "their text is enough");
    while told.try_recv().is_ok() {}

    follower.change(&kind, vec![state("a", 7), state("a", 7), Change::Removed("default/b".to_owned(), None)]).await;
    match told.try_recv() {
        Ok(InformerEvent::Applied { new, old: Some(old) }) => assert_eq!((at(&new), at(&old)), ("7", "3")),
        other => panic!("{other:?}"),
    }
    match told.try_recv() {
        Ok(InformerEvent::Deleted(last)) => assert_eq!(at(&last), "4"),
        other => panic!("what is no news is not told: {other:?}"),
    }
    assert!(told.try_recv().is_err());

    assert_eq!(informer.len(), 4);
    assert_eq!(informer.get("default/c").as_deref().map(at), Some("2"));
    assert!(informer.get("default/b").is_none());
    let order: Vec<String> = informer.any.in_order().map(|map| at(&typed::<ConfigMap>(map)).to_owned()).collect();
    assert_eq!(order, ["7", "2", "5", "6"]);
    assert_eq!((informer.objects().len(), informer.snapshot().len()), (4, 4));
    assert_eq!(informer.some(|map| at(map) == "5").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_again_decodes_only_the_objects_that_have_changed() {
    let cluster = Cluster::start().await;
    for name in ["same", "changed"] {
        cluster.create(config_map(name, json!({"at": "1"}))).await.unwrap();
    }

    let kind = cluster.kind("ConfigMap");
    let shared = Arc::new(Shared::new(Some(kind.clone()), model::<ConfigMap>(), Cache::default()));
    let follower = Follower { shared: shared.clone(), events: mpsc::channel(1).0, ahead: Mutex::default() };
    let registry = cluster.registry.clone();
    let driver = Driver { registry, name: "ConfigMap", options: InformerOptions::default(), follower };
    let cached = |key: &str| typed::<ConfigMap>(shared.objects.get(key).unwrap().decoded().unwrap());

    driver.replace(&kind, driver.present(&kind).await.unwrap().0).await;
    let of_consumer = cached("default/same");

    cluster.patch("ConfigMap", "changed", json!({"data": {"at": "2"}})).await.unwrap();
    driver.replace(&kind, driver.present(&kind).await.unwrap().0).await;
    assert!(Arc::ptr_eq(&of_consumer, &cached("default/same")));
    assert_eq!(at(&cached("default/changed")), "2");
    cluster.end().await;
}

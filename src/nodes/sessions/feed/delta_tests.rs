//! Tests of deltas from a server's journal to an agent's decoder.
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::agent::feed::decoder::{DecodeError, Decoder, Gathered};
use crate::feed::packing::Frames;
use crate::feed::{Frame, PATCHED_KIND};
use crate::server::journal::Journal;
use phalanx_agent_api::FeedEvent;
use phalanx_network::objects::{Change, Object, ObjectKey};

#[derive(Default)]
struct Agent {
    decoder: Decoder,
    objects: BTreeMap<ObjectKey, Object>,
}

impl Agent {
    /// Resumes by checksum, and reads one batch. Returns the size of its objects.
    fn follow(&mut self, journal: &mut Journal, deltas: bool) -> Result<usize, DecodeError> {
        let frames = self.lacking(journal, deltas);
        let mut batch = self.read(&frames)?;
        let upto = Frame::<()>::Upto { revision: 1, led: true, checksum: journal.checksum() };
        let changes = match self.decoder.push(&mut batch, &upto.encode())?.expect("the batch is complete").0 {
            FeedEvent::Changed { changes, .. } => changes,
            FeedEvent::Snapshot { objects, .. } => {
                self.objects = objects.into_iter().collect();
                Vec::new()
            }
        };
        for change in changes {
            match change {
                Change::Applied(key, object) => self.objects.insert(key, object),
                Change::Removed(key) => self.objects.remove(&key),
            };
        }
        Ok(frames.iter().map(Bytes::len).sum())
    }

    fn lacking(&self, journal: &mut Journal, deltas: bool) -> Arc<Frames> {
        journal.since(self.decoder.position.and_then(|position| journal.find(position.checksum)), deltas)
    }

    fn read(&mut self, frames: &[Bytes]) -> Result<Gathered, DecodeError> {
        let mut batch = Gathered::default();
        for frame in frames {
            self.decoder.push(&mut batch, frame)?;
        }
        Ok(batch)
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey { kind: PATCHED_KIND.to_owned(), namespace: "default".to_owned(), name: name.to_owned() }
}

fn endpoint(number: usize, is_ready: bool) -> Value {
    json!({
        "addresses": [format!("10.244.{number}.5")],
        "conditions": {"ready": is_ready, "serving": is_ready, "terminating": false},
        "nodeName": format!("node-{number}"),
        "targetRef": {"uid": format!("{number:08}-7d1c-4b52-9a34-0c6f1e8b2d47")},
    })
}

fn slice(name: &str, endpoints: usize) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": PATCHED_KIND, "addressType": "IPv4",
        "metadata": {"name": name, "namespace": "default", "creationTimestamp": "2026-01-02T03:04:05Z"},
        "endpoints": (0..endpoints).map(|number| endpoint(number, true)).collect::<Value>(),
        "ports": [{"name": "", "port": 80, "protocol": "TCP"}],
    })
}

fn set(journal: &mut Journal, name: &str, object: Option<&Value>) {
    journal.set(key(name), object.map(|object| Frame::Applied { kind: PATCHED_KIND.to_owned(), object }.encode()));
}

fn typed(object: &Value) -> Object {
    Object::parse(PATCHED_KIND, object.clone()).unwrap().unwrap()
}

#[test]
fn a_changed_endpoint_is_a_small_part_of_its_slice() {
    let mut journal = Journal::default();
    let mut agent = Agent::default();
    let mut web = slice("web", 100);
    set(&mut journal, "web", Some(&web));
    assert!(agent.follow(&mut journal, true).unwrap() > 15_000);

    web["endpoints"][40] = endpoint(40, false);
    set(&mut journal, "web", Some(&web));
    let bytes = agent.follow(&mut journal, true).unwrap();
    assert!(bytes < 200, "{bytes}");

    let endpoints = web["endpoints"].as_array_mut().unwrap();
    endpoints.remove(40);
    endpoints.push(endpoint(100, true));
    set(&mut journal, "web", Some(&web));
    let bytes = agent.follow(&mut journal, true).unwrap();
    assert!(bytes < 350, "{bytes}");

    assert_eq!(agent.objects[&key("web")], typed(&web));
    let Object::EndpointSlice(kept) = &agent.objects[&key("web")] else { unreachable!() };
    assert_eq!(Arc::strong_count(kept), 2, "the decoder shares the agent's object");
}

#[test]
fn a_delta_for_another_version_leads_to_a_snapshot() {
    let mut journal = Journal::default();
    let mut web = slice("web", 20);
    set(&mut journal, "web", Some(&web));
    let claimed = journal.checksum();
    web["endpoints"][1] = endpoint(1, false);
    set(&mut journal, "web", Some(&web));

    // This version has the same length, so the delta yields valid JSON.
    let mut other = slice("web", 20);
    other["endpoints"][7] = endpoint(8, true);
    let mut elsewhere = Journal::default();
    set(&mut elsewhere, "web", Some(&other));
    let mut agent = Agent::default();
    agent.follow(&mut elsewhere, true).unwrap();
    agent.decoder.position.as_mut().unwrap().checksum = claimed;

    assert!(matches!(agent.follow(&mut journal, true), Err(DecodeError::WrongBase(_))));
    assert_eq!(agent.objects[&key("web")], typed(&other));
    agent.follow(&mut journal, true).unwrap();
    assert_eq!(agent.objects[&key("web")], typed(&web));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The agent skips versions, changes between two servers, and loses streams in the middle of a batch.
    #[test]
    fn an_agent_always_ends_with_the_objects_of_the_servers(
        steps in prop::collection::vec((0..2usize, 0..10u8, 0..40usize, any::<bool>()), 1..30),
    ) {
        let mut journals = [Journal::default(), Journal::default()];
        let mut agent = Agent::default();
        let mut slices = BTreeMap::new();
        // The servers number their changes differently.
        set(&mut journals[1], "early", Some(&slice("early", 1)));
        set(&mut journals[1], "early", None);

        for (which, action, number, flag) in steps {
            let name = ["a", "b"][which];
            let object = slices.entry(name).or_insert_with(|| slice(name, 30));
            let endpoints = object["endpoints"].as_array_mut().unwrap();
            let index = number % endpoints.len();
            match action {
                0 | 1 => endpoints[index] = endpoint(number, flag),
                2 => endpoints.insert(index, endpoint(number, flag)),
                3 => drop(endpoints.remove(index)),
                4 => endpoints[index]["unknownField"] = json!(flag),
                5 => drop(slices.remove(name)),
                _ => {}
            }
            journals.iter_mut().for_each(|journal| set(journal, name, slices.get(name)));

            let journal = &mut journals[number % 2];
            if action == 6 {
                let frames = agent.lacking(journal, true);
                agent.read(&frames).unwrap();
            } else if action > 6 {
                agent.follow(journal, flag || action > 7).unwrap();
                let expected: BTreeMap<_, _> = slices.iter().map(|(name, slice)| (key(name), typed(slice))).collect();
                prop_assert_eq!(&agent.objects, &expected);
            }
        }
    }
}

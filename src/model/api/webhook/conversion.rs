//! `ConversionReview`: converts custom resources between versions with their definition's webhook.

use serde_json::{Value, json};

use super::Client;
use crate::fields::{items, text};
use crate::kinds::group_version;
use crate::{Object, meta};

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "ConversionReview";
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// How a definition's objects are converted between versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    pub converter: Converter,
    /// The storage `apiVersion`.
    pub stored: String,
}

impl Conversion {
    /// Reads a definition's conversion settings. Returns `None` if its versions differ only in name.
    pub fn of(definition: &Object) -> Option<Conversion> {
        let spec = &definition["spec"];
        let stored = items(&spec["versions"]).iter().find(|version| version["storage"] == Value::Bool(true))?;
        let stored = group_version(text(spec, "group"), text(stored, "name"));
        Some(Conversion { converter: Converter::of(&spec["conversion"])?, stored })
    }
}

/// The `conversion` of a definition that has a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Converter {
    pub client: Client,
    version: &'static str,
}

impl Converter {
    /// Parses a `conversion`. Returns `None` if the versions differ only in name.
    pub fn of(conversion: &Value) -> Option<Converter> {
        let webhook = &conversion["webhook"];
        let spoken = items(&webhook["conversionReviewVersions"]);
        let version = spoken.iter().find_map(|word| VERSIONS.into_iter().find(|version| *word == **version));
        let client = Client::of(&webhook["clientConfig"]);
        (conversion["strategy"] == "Webhook").then_some(Converter { client, version: version.unwrap_or(VERSIONS[0]) })
    }

    /// The request that converts `objects` to `api_version`.
    pub fn question(&self, objects: &[Object], api_version: &str, uid: &str) -> Value {
        json!({
            "apiVersion": format!("{GROUP}/{}", self.version),
            "kind": KIND,
            "request": {"uid": uid, "desiredAPIVersion": api_version, "objects": objects},
        })
    }

    /// Parses the response, and returns the converted objects in the order of `asked`.
    ///
    /// # Errors
    /// Kubernetes' message for an invalid response, without the webhook's name.
    pub fn answer(&self, asked: &[Object], api_version: &str, uid: &str, body: &[u8]) -> Result<Vec<Object>, String> {
        let mut review: Value = serde_json::from_slice(body).map_err(|error| format!("failed: {error}"))?;
        if self.version == "v1" {
            let wanted = format!("{GROUP}/v1, Kind={KIND}");
            let got = format!("{}, Kind={}", text(&review, "apiVersion"), text(&review, "kind"));
            if got != wanted {
                return Err(format!("failed: expected webhook response of {wanted}, got {got}"));
            }
        }
        let Some(response) = review.get_mut("response").filter(|response| response.is_object()) else {
            return Err("failed: no response provided".to_owned());
        };
        if self.version == "v1" && text(response, "uid") != uid {
            return Err(format!("failed: expected response.uid={uid:?}, got {:?}", text(response, "uid")));
        }
        let result = &response["result"];
        match (text(result, "status"), text(result, "message")) {
            ("Success", _) => {}
            (status, "") => return Err(format!("failed: response.result.status was '{status}', not 'Success'")),
            (_, why) => return Err(format!("failed: {why}")),
        }
        let made = match response["convertedObjects"].take() {
            Value::Array(made) => made,
            _ => Vec::new(),
        };
        if made.len() != asked.len() {
            return Err(format!("returned {} objects, expected {}", made.len(), asked.len()));
        }
        let checked = made.into_iter().zip(asked).enumerate().map(|(at, (made, asked))| {
            same(asked, made, api_version)
                .map_err(|why| format!("returned invalid converted object at index {at}: {why}"))
        });
        checked.collect()
    }
}

/// The converted object with its original metadata. The webhook may change only labels and annotations.
fn same(asked: &Object, mut made: Object, api_version: &str) -> Result<Object, String> {
    let version = meta::api_version(&made);
    if version != api_version {
        return Err(format!("invalid groupVersion (expected {api_version}, received {version})"));
    }
    for (what, old, new) in [
        ("kind", meta::kind(asked), meta::kind(&made)),
        ("name", meta::name(asked), meta::name(&made)),
        ("namespace", meta::namespace(asked), meta::namespace(&made)),
        ("UID", meta::uid(asked), meta::uid(&made)),
    ] {
        if old != new {
            return Err(format!("must have the same {what}: {old} != {new}"));
        }
    }
    let mut metadata = asked["metadata"].clone();
    if let Some(metadata) = metadata.as_object_mut() {
        for field in ["labels", "annotations"] {
            let changed = made["metadata"].get_mut(field).map(Value::take).unwrap_or_default();
            match changed {
                Value::Null => drop(metadata.remove(field)),
                changed => drop(metadata.insert(field.to_owned(), changed)),
            }
        }
    }
    made["metadata"] = metadata;
    Ok(made)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converter() -> Converter {
        let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://a.example/convert"}});
        Converter::of(&json!({"strategy": "Webhook", "webhook": webhook})).expect("a webhook")
    }

    fn object(version: &str, spec: Value) -> Object {
        json!({"apiVersion": version, "kind": "Tap", "metadata": {"name": "a", "uid": "1", "generation": 3}, "spec": spec})
    }

    fn answer(result: Value, made: Value) -> Result<Vec<Object>, String> {
        let review = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
            "response": {"uid": "u1", "result": result, "convertedObjects": made},
        });
        let asked = [object("e.org/v1", json!({"open": true}))];
        converter().answer(&asked, "e.org/v2", "u1", review.to_string().as_bytes())
    }

    #[test]
    fn definitions_without_a_webhook_have_no_converter() {
        assert_eq!(Converter::of(&json!({"strategy": "None"})), None);
        let question = converter().question(&[object("e.org/v1", json!({}))], "e.org/v2", "u1");
        assert_eq!(question["request"]["desiredAPIVersion"], "e.org/v2");
        assert_eq!(question["request"]["objects"][0]["kind"], "Tap");
    }

    #[test]
    fn a_conversion_webhook_cannot_change_object_identity() {
        let mut made = object("e.org/v2", json!({"state": "open"}));
        made["metadata"] = json!({"name": "a", "uid": "1", "labels": {"new": "yes"}, "generation": 9});
        let made = answer(json!({"status": "Success"}), json!([made])).expect("converted");
        assert_eq!(made[0]["spec"], json!({"state": "open"}));
        assert_eq!(made[0]["metadata"], json!({"name": "a", "uid": "1", "generation": 3, "labels": {"new": "yes"}}));
    }

    #[test]
    fn invalid_conversion_responses_are_rejected_with_kubernetes_messages() {
        let good = json!({"status": "Success"});
        assert_eq!(
            answer(json!({"status": "Failure", "message": "no way"}), json!([])),
            Err("failed: no way".to_owned())
        );
        assert_eq!(answer(good.clone(), json!([])), Err("returned 0 objects, expected 1".to_owned()));
        let old = json!([object("e.org/v1", json!({}))]);
        let wrong =
            "returned invalid converted object at index 0: invalid groupVersion (expected e.org/v2, received e.org/v1)";
        assert_eq!(answer(good.clone(), old), Err(wrong.to_owned()));
        let mut other = object("e.org/v2", json!({}));
        other["metadata"]["name"] = "b".into();
        let wrong = "returned invalid converted object at index 0: must have the same name: a != b";
        assert_eq!(answer(good, json!([other])), Err(wrong.to_owned()));
    }
}

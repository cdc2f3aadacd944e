//! Collects the credentials in a pod's pull secrets. A secret that is missing or unusable is skipped, so it blocks only
//! an image that needs it. Does no I/O.

use k8s_openapi::api::core::v1::Secret;
use phalanx_image::Credentials;

use crate::ControlPlaneError;

/// The types of Secret that the kubelet accepts, each with its key.
const TYPES: [(&str, &str); 2] =
    [("kubernetes.io/dockerconfigjson", ".dockerconfigjson"), ("kubernetes.io/dockercfg", ".dockercfg")];

/// The usable credentials of a pod, and what is wrong with the others.
#[derive(Default)]
pub(super) struct PullSecrets {
    pub credentials: Vec<Credentials>,
    skipped: Vec<Skipped>,
}

/// A secret that was skipped, wholly or in part.
struct Skipped {
    name: String,
    flaw: Flaw,
    /// A sentence that names the secret.
    why: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Flaw {
    Missing,
    Unusable,
    /// The control plane did not answer. The secret may be fine.
    Unread,
}

impl PullSecrets {
    /// Adds the control plane's answer for one secret.
    pub(super) fn add(&mut self, namespace: &str, name: &str, read: Result<Option<Secret>, ControlPlaneError>) {
        let what = format!("pull secret {namespace}/{name}");
        let (flaw, why) = match read {
            Err(error) => (Flaw::Unread, format!("{what} could not be read: {error}")),
            Ok(None) => (Flaw::Missing, format!("{what} does not exist")),
            Ok(Some(secret)) => match self.add_logins(&what, &secret) {
                Ok(()) => return,
                Err(why) => (Flaw::Unusable, why),
            },
        };
        self.skipped.push(Skipped { name: name.to_owned(), flaw, why });
    }

    /// Adds the valid logins of a secret, and returns its first error.
    fn add_logins(&mut self, what: &str, secret: &Secret) -> Result<(), String> {
        let written = secret.type_.as_deref().unwrap_or("Opaque");
        let Some((_, key)) = TYPES.iter().find(|(name, _)| *name == written) else {
            return Err(format!("{what} has the type {written} instead of {}", TYPES[0].0));
        };

        let text = secret.data.as_ref().and_then(|data| data.get(*key)).map(|text| &text.0[..]).unwrap_or_default();
        let entries = Credentials::from_docker_config(what, text).map_err(|error| error.to_string())?;
        if entries.is_empty() {
            return Err(format!("{what} contains no login"));
        }

        self.credentials.extend(entries.iter().flatten().cloned());
        entries.into_iter().try_for_each(|entry| entry.map(drop)).map_err(|error| error.to_string())
    }

    /// Returns the message of the event `FailedToRetrieveImagePullSecret`, which starts as the kubelet's.
    pub(super) fn warning(&self) -> Option<String> {
        if self.skipped.is_empty() {
            return None;
        }

        let names: Vec<&str> = self.skipped.iter().map(|one| one.name.as_str()).collect();
        let names = names.join(", ");
        let message = format!(
            "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
        );

        let details = self.skipped.iter().filter(|one| one.flaw != Flaw::Missing);
        Some(details.fold(message, |message, one| format!("{message} The {}.", one.why)))
    }

    /// Returns why each secret was skipped.
    pub(super) fn reasons(&self) -> impl Iterator<Item = &str> {
        self.skipped.iter().map(|one| one.why.as_str())
    }

    pub(super) fn is_any_skipped(&self) -> bool {
        !self.skipped.is_empty()
    }

    pub(super) fn is_any_unread(&self) -> bool {
        self.skipped.iter().any(|one| one.flaw == Flaw::Unread)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    const GOOD: &str = r#"{"auths": {"r.example": {"auth": "bWU6cGFzczE="}}}"#;

    fn read(kind: &str, key: &str, text: &str) -> PullSecrets {
        let data = [(key.to_owned(), ByteString(text.into()))].into();
        let secret = Secret { type_: Some(kind.to_owned()), data: Some(data), ..Secret::default() };
        let mut secrets = PullSecrets::default();
        secrets.add("shop", "login", Ok(Some(secret)));
        secrets
    }

    #[test]
    fn only_the_kubelets_types_are_used_and_a_bad_entry_costs_no_other() {
        let [(json, json_key), (older, older_key)] = TYPES;
        let mixed = r#"{"auths": {"a.example": {"auth": "me:hunter2"}, "r.example": {"auth": "bWU6cGFzczE="}}}"#;

        for (kind, key, text, logins, why) in [
            (json, json_key, GOOD, 1, ""),
            (older, older_key, r#"{"r.example": {"auth": "bWU6cGFzczE="}}"#, 1, ""),
            ("Opaque", json_key, GOOD, 0, " has the type Opaque instead of kubernetes.io/dockerconfigjson"),
            (json, older_key, GOOD, 0, " contains no login"),
            (json, json_key, r#"{"credsStore": "desktop"}"#, 0, " contains no login"),
            (json, json_key, "hunter2", 0, ": it is not a Docker configuration (JSON with `auths`)"),
            (json, json_key, mixed, 1, ": `auth` of a.example is not `user:password` in base64"),
        ] {
            let secrets = read(kind, key, text);
            let reasons: String = secrets.reasons().collect();
            assert_eq!(secrets.credentials.len(), logins, "{text}");
            assert_eq!(reasons.trim_start_matches("pull secret shop/login"), why);
            assert_eq!(secrets.warning().is_some_and(|warning| warning.contains(&reasons)), !why.is_empty());
        }
    }

    #[test]
    fn missing_secrets_are_named_in_the_kubelets_words() {
        let mut secrets = PullSecrets::default();
        secrets.add("shop", "a", Ok(None));
        secrets.add("shop", "b", Ok(None));

        let expected =
            "Unable to retrieve some image pull secrets (a, b); attempting to pull the image may not succeed.";
        assert_eq!(secrets.warning().as_deref(), Some(expected));
    }
}

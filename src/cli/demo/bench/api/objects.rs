//! The objects of `phalanx bench api`, and what a namespace needs before they can be created.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use serde_json::{Value, json};

/// The start of every object's name.
pub(super) const PREFIX: &str = "object-";
/// The size of a ConfigMap's data, like a small configuration file.
const VALUE_BYTES: usize = 256;
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = "databases.bench.phalanx.dev";
/// Timeout and polling interval for a new CustomResourceDefinition.
const SERVED_DEADLINE: Duration = Duration::from_secs(60);
const SERVED_POLL: Duration = Duration::from_millis(50);
/// Kubernetes delays each create by this much during the first five seconds of a CustomResourceDefinition.
const NEW_DEFINITION_DELAY: Duration = Duration::from_secs(2);

/// The kinds of objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum ObjectKind {
    /// ConfigMaps with 256 bytes of data.
    Configmaps,
    /// Pods of a web service, with probes and volumes.
    Pods,
    /// Custom resources with a schema; defines databases.bench.phalanx.dev.
    Custom,
}

pub(super) fn name(number: u32) -> String {
    format!("{PREFIX}{number:07}")
}

impl ObjectKind {
    /// Returns the path of the objects in a namespace.
    pub(super) fn path(self, namespace: &str) -> String {
        match self {
            Self::Configmaps => format!("/api/v1/namespaces/{namespace}/configmaps"),
            Self::Pods => format!("/api/v1/namespaces/{namespace}/pods"),
            Self::Custom => format!("/apis/bench.phalanx.dev/v1/namespaces/{namespace}/databases"),
        }
    }

    /// Returns an object whose name is [`PREFIX`].
    pub(super) fn object(self, is_scheduled: bool) -> Result<Value, CliError> {
        let mut object: Value = match self {
            Self::Configmaps => json!({"data": {"value": "x".repeat(VALUE_BYTES)}}),
            Self::Pods => serde_json::from_str(include_str!("pod.json"))?,
            Self::Custom => serde_json::from_str(include_str!("custom.json"))?,
        };
        object["metadata"]["name"] = PREFIX.into();
        if self == Self::Pods && !is_scheduled {
            object["spec"]["schedulerName"] = "none".into();
        }
        Ok(object)
    }

    /// Returns a merge patch that stores `value` in an object.
    pub(super) fn change(self, value: &str) -> Vec<u8> {
        let change = match self {
            Self::Configmaps => json!({"data": {"changed": value}}),
            Self::Pods => json!({"metadata": {"annotations": {"changed": value}}}),
            Self::Custom => json!({"spec": {"parameters": {"changed": value}}}),
        };
        change.to_string().into_bytes()
    }

    /// Creates what the objects depend on, unless it exists. Returns its path if it outlives the namespace.
    pub(super) async fn prepare(self, client: &ApiClient, namespace: &str) -> Result<Option<String>, CliError> {
        let (path, object, lasting) = match self {
            Self::Configmaps => return Ok(None),
            // The controller may not have created it yet.
            Self::Pods => {
                let account = json!({"metadata": {"name": "default"}});
                (format!("/api/v1/namespaces/{namespace}/serviceaccounts"), account, None)
            }
            Self::Custom => {
                let definition: Value = serde_json::from_str(include_str!("definition.json"))?;
                (DEFINITIONS.to_owned(), definition, Some(format!("{DEFINITIONS}/{DEFINITION}")))
            }
        };
        match client.post(&path, &object).await {
            Ok(_) => Ok(lasting),
            Err(error) if error.is_already_exists() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits until the server accepts the objects without delay.
    pub(super) async fn wait_until_served(self, client: &ApiClient, path: &str) -> Result<(), CliError> {
        if self != Self::Custom {
            return Ok(());
        }
        let (path, begun) = (format!("{path}?dryRun=All"), Instant::now());
        let mut object = self.object(false)?;
        object["metadata"]["name"] = "probe".into();
        while begun.elapsed() < SERVED_DEADLINE {
            let sent = Instant::now();
            match client.post(&path, &object).await {
                Ok(_) if sent.elapsed() < NEW_DEFINITION_DELAY => return Ok(()),
                Err(error) if !error.is_not_found() => return Err(error),
                _ => tokio::time::sleep(SERVED_POLL).await,
            }
        }
        let seconds = SERVED_DEADLINE.as_secs();
        Err(CliError::new(format!("{DEFINITION} is not served after {seconds} s; check the conditions in its status")))
    }
}

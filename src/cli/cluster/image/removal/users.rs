//! Finds the objects that name images when no server can report them, because it is stopped or runs an earlier version.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::{query, str_at};
use phalanx_image::references::{DEFINITIONS, KINDS, References, describe};
use phalanx_store::{Remains, StoreCopy};
use serde_json::Value;

const PAGE_OBJECTS: &str = "100";

/// Lists the objects through the API.
pub(super) async fn listed(client: &ApiClient) -> Result<References, CliError> {
    let mut paths = Vec::from(KINDS.map(|kind| match kind.split_once('/') {
        Some((group, plural)) => format!("/apis/{group}/v1/{plural}"),
        None => format!("/api/v1/{kind}"),
    }));
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    each(client, definitions, |definition: &Value| paths.extend(custom_path(definition))).await?;

    let mut references = References::default();
    for path in paths {
        each(client, &path, |object: &Value| references.add(&describe(object), object)).await?;
    }
    Ok(references)
}

/// Prefers the stored version, which needs no conversion webhook.
fn custom_path(definition: &Value) -> Option<String> {
    let (plural, group) = str_at(definition, "/metadata/name").split_once('.')?;
    let served = definition["spec"]["versions"].as_array()?.iter().filter(|version| version["served"] == true);
    let version = served.max_by_key(|version| version["storage"].as_bool())?;
    Some(format!("/apis/{group}/{}/{plural}", str_at(version, "/name")))
}

async fn each(client: &ApiClient, path: &str, mut visit: impl FnMut(&Value)) -> Result<(), CliError> {
    let mut next = String::new();
    loop {
        let parameters = query(&[("limit", PAGE_OBJECTS), ("continue", next.as_str())]);
        let mut page = client.get(&format!("{path}{parameters}")).await?;
        let kind = str_at(&page, "/kind").trim_end_matches("List").to_owned();
        let Some(Value::Array(objects)) = page.get_mut("items") else {
            return Err(CliError::new(format!("the response from {path} is not a list")));
        };

        for object in objects.iter_mut().filter(|object| object.is_object()) {
            object["kind"] = Value::from(kind.as_str());
            visit(object);
        }

        next = str_at(&page, "/metadata/continue").to_owned();
        if next.is_empty() {
            return Ok(());
        }
    }
}

/// Reads the objects from the most recent of these stopped servers' stores. Returns `None` if there is no store.
pub(super) async fn stored(stores: Vec<PathBuf>) -> Result<Option<References>, CliError> {
    let mut copies = Vec::new();
    for store in stores {
        // Opening the store itself would write to it, and lock out a server that starts meanwhile.
        let scratch = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        let target = scratch.path().to_owned();
        let copied = phalanx_sys::spawn_blocking(move || copy_files(&store, &target)).await.map_err(CliError::new)?;
        copied.map_err(|error| {
            CliError::new(format!("cannot copy the store to {}: {error}", scratch.path().display()))
        })?;

        let remains = Remains::of(scratch.path()).await.map_err(CliError::new)?;
        copies.push(remains.copy);
    }

    copies.iter().max_by_key(|copy| copy.position()).map(references_in).transpose()
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            fs::create_dir(&target)?;
            copy_files(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

fn references_in(copy: &StoreCopy) -> Result<References, CliError> {
    let mut kinds = KINDS.map(str::to_owned).to_vec();
    for definition in copy.prefix(DEFINITIONS) {
        let name = definition.key.trim_start_matches(DEFINITIONS);
        kinds.extend(name.split_once('.').map(|(plural, group)| format!("{group}/{plural}")));
    }

    let mut references = References::default();
    for kind in kinds {
        let prefix = format!("/registry/{kind}/");
        for entry in copy.prefix(&prefix) {
            let object = phalanx_api::from_text(&entry.value)
                .map_err(|_| CliError::new(format!("{} is encrypted or damaged; start the cluster", entry.key)))?;
            references.add(&describe(&object), &object);
        }
    }
    Ok(references)
}

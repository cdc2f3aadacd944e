//! The operations `show` and `edit`: an object as text, and its replacement by the edited text.

use phalanx_api::Status;
use serde::{Deserialize, Serialize};

use super::path::{Located, locate};
use super::{TRIES_MAX, Turn, seen};
use crate::apply::version;
use crate::discovery::Resources;
use crate::text::{query, without_managed_fields};
use crate::{Api, Error, diff, edit, refusal};

#[derive(Deserialize)]
pub struct Show {
    path: String,
}

#[derive(Serialize)]
pub struct Shown {
    yaml: String,
    seen: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Edit {
    path: String,
    text: String,
    seen: String,
    dry_run: bool,
}

#[derive(Serialize)]
pub struct Edited {
    diff: String,
}

pub async fn show(api: &dyn Api, turn: &Turn, ask: Show) -> Result<Shown, Status> {
    let Located { resource, path, .. } = locate(&ask.path, &Resources::discover(api).await?)?;
    let live = api.get(&path).await?;

    let seen = seen::of(&resource, Some(&live));
    let yaml = turn.run(move || edit::editable(&without_managed_fields(live))).await??;
    Ok(Shown { yaml, seen })
}

pub async fn edit(api: &dyn Api, turn: &Turn, ask: Edit) -> Result<Edited, Status> {
    let Edit { path, text, seen, dry_run } = ask;
    let Located { resource, name, path } = locate(&path, &Resources::discover(api).await?)?;
    let dry_run = if dry_run { "All" } else { "" };
    let parameters = query(&[("fieldManager", "phalanx-edit"), ("fieldValidation", "Strict"), ("dryRun", dry_run)]);

    let mut live = api.get(&path).await?;
    let original = live.clone();
    let mut wanted = turn.run(move || edit::parse(&original, &text)).await??;

    for _ in 0..TRIES_MAX {
        if seen != seen::of(&resource, Some(&live)) {
            break;
        }
        wanted["metadata"]["resourceVersion"] = version(&live).into();
        match api.write("PUT", &format!("{path}{parameters}"), &wanted).await {
            Ok(object) => {
                return Ok(Edited { diff: turn.run(move || diff::unified(Some(live), object)).await?? });
            }
            Err(Error::Server { code: 409, .. }) => live = api.get(&path).await?,
            Err(Error::Server { code, reason, message }) => {
                let message = refusal::of(&format!("{} \"{name}\"", resource.kind), &message);
                return Err(Error::Server { code, reason, message }.into());
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(seen::changed(&resource, &name).into())
}

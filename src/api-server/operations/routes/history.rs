//! The operation `history`: each recorded change of an object, as `phalanx diff --from` shows it.

use phalanx_api::{Status, typed_of};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Turn;
use super::path::locate;
use crate::diff::{unified, wanted};
use crate::discovery::Resources;
use crate::{Api, Error};

#[derive(Deserialize)]
pub struct Ask {
    path: String,
}

#[derive(Serialize)]
pub struct History {
    /// The time of the first version.
    since: Option<String>,
    /// The newest first.
    changes: Vec<Change>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Change {
    time: Option<String>,
    by: Option<String>,
    /// The revision before it.
    undone_by: u64,
    /// `None` if one of the two versions is no longer stored.
    diff: Option<String>,
}

#[derive(Deserialize)]
struct Version {
    revision: u64,
    time: Option<String>,
    by: Option<String>,
    object: Option<Value>,
}

pub async fn history(api: &dyn Api, turn: &Turn, ask: Ask) -> Result<History, Status> {
    let path = locate(&ask.path, &Resources::discover(api).await?)?.path;
    let answer = api.get(&format!("/phalanx/v1/history{path}")).await?;

    Ok(turn.run(move || compare(&answer)).await??)
}

fn compare(answer: &Value) -> Result<History, Error> {
    let versions: Vec<Version> = typed_of(&answer["versions"])?;
    let change = |[before, after]: &[Version; 2]| {
        let both = before.object.clone().zip(after.object.clone());
        let diff = both.map(|(before, after)| unified(Some(wanted(before)), wanted(after))).transpose()?;
        Ok(Change { time: after.time.clone(), by: after.by.clone(), undone_by: before.revision, diff })
    };

    let changes = versions.array_windows().rev().map(change).collect::<Result<_, Error>>()?;
    Ok(History { since: versions.first().and_then(|first| first.time.clone()), changes })
}

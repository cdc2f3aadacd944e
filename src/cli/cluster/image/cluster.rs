//! `image load`, `ls`, `rm` and `prune` for a cluster that a kubeconfig selects.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{draws, print};
use phalanx_cli_base::images::{PATH, Upload};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::selection::Target;
use phalanx_cli_base::{CliError, Global, Output, text};
use phalanx_image::peers::Catalog;
use phalanx_image::{full_name, load};
use serde_json::json;

use super::{ImageCommand, has_nodes, removal, size};

/// Whether the flags and the environment select a cluster, and not the directory of a node or of `phalanx up`.
pub(super) fn is_selected(global: &Global) -> bool {
    // Connecting reports a conflict.
    global.select().ok().is_none_or(|selection| selects(&selection.dir, selection.target))
}

fn selects(dir: &Path, target: Target) -> bool {
    match target {
        Target::SameCluster | Target::Elsewhere => true,
        Target::EmptyDirectory => false,
        Target::Directory => !has_nodes(dir) && dir.join("kubeconfig").exists(),
    }
}

pub(super) async fn run(command: ImageCommand, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    match command {
        ImageCommand::Load { path, name } => upload(&client, path, name).await,
        ImageCommand::Rm { images, force } => removal::remove_from_cluster(&client, &images, force).await,
        ImageCommand::Prune(prune) => prune.run_in_cluster(&client, global.output()).await,
        _ => list(&client, global.output()).await,
    }
}

async fn upload(client: &ApiClient, path: PathBuf, name: Option<String>) -> Result<(), CliError> {
    let name = name.as_deref().map(full_name).transpose().map_err(CliError::new)?.unwrap_or_default();
    let unreadable = |error: io::Error| CliError::new(format!("{}: {error}", path.display()));
    let mut packing = None;
    let source: Box<dyn Read + Send> = if path.as_os_str() == "-" {
        Box::new(io::stdin())
    } else if path.is_dir() {
        let ((reader, writer), dir) = (io::pipe()?, path.clone());
        packing = Some(phalanx_sys::spawn_blocking(move || load::pack(&dir, writer)));
        Box::new(reader)
    } else {
        Box::new(std::fs::File::open(&path).map_err(unreadable)?)
    };
    let progress = Progress::start(format!("sending {} to {}", path.display(), client.server));
    let show = |bytes| {
        if draws(&io::stderr()) {
            progress.set(format!("sending {} to {}: {}", path.display(), client.server, size(bytes)));
        }
    };
    let mut upload = Upload::begin(client).await?;
    upload.send(source, show).await?;
    if let Some(packing) = packing {
        packing.await.map_err(CliError::new)?.map_err(CliError::new)?;
    }
    progress.set("verifying the images and copying them to all servers");
    let names = upload.load(&name).await?;
    drop(progress);
    names.iter().try_for_each(|name| print(&format!("{name} loaded into the cluster at {}\n", client.server)))
}

async fn list(client: &ApiClient, form: Output) -> Result<(), CliError> {
    let Catalog { images, .. } = serde_json::from_value(client.get(PATH).await?)?;
    let mut rows = vec![["LOADED IMAGE", "DIGEST", "SIZE", "UNPACKED", "PLATFORM"].map(str::to_owned).to_vec()];
    let mut all = Vec::new();
    for (name, held) in &images {
        let (whole, digits) = (held.manifest.to_string(), held.manifest.digest());
        let digest = if form == Output::Wide { whole.as_str() } else { digits.get(..12).unwrap_or(digits) };
        let (bytes, unpacked) = (held.bytes, held.unpacked_bytes);
        rows.push(vec![name.clone(), digest.to_owned(), size(bytes), size(unpacked), held.platform.clone()]);
        all.push(json!({
            "names": [name], "digest": whole, "bytes": bytes, "unpackedBytes": unpacked, "platform": held.platform,
        }));
    }
    print(&match form {
        Output::Json => text::json(&json!(all))?,
        Output::Yaml => text::yaml(&json!(all))?,
        Output::Name => images.keys().map(|name| format!("{name}\n")).collect(),
        Output::Text | Output::Wide | Output::Template(_) => align(&rows),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubeconfig_selects_the_cluster_and_a_directory_its_store() {
        let place = tempfile::tempdir().unwrap();
        let [up, node, laptop, empty] = ["up", "node", "laptop", "empty"].map(|name| place.path().join(name));
        std::fs::create_dir_all(up.join("nodes/n1")).unwrap();
        for (dir, file) in [(&up, "cluster.json"), (&node, "node.json"), (&laptop, "other")] {
            std::fs::create_dir_all(dir).unwrap();
            std::fs::write(dir.join(file), "{}").unwrap();
            std::fs::write(dir.join("kubeconfig"), "").unwrap();
        }
        for (dir, target, expected) in [
            (&up, Target::Directory, false),
            (&up, Target::Elsewhere, true),
            (&node, Target::Directory, false),
            (&node, Target::SameCluster, true),
            (&laptop, Target::Directory, true),
            (&empty, Target::Elsewhere, true),
            (&empty, Target::EmptyDirectory, false),
            (&empty, Target::Directory, false),
        ] {
            assert_eq!(selects(dir, target), expected, "{dir:?} {target:?}");
        }
    }
}

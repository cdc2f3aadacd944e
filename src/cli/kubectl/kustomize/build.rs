//! Builds a kustomization recursively: loads its resources, runs its generators, and applies its transformations.
//!
//! The steps run in Kustomize's order. Name hashes are added last, so that overlays can refer to generated objects by
//! name.

use std::path::Path;
use std::sync::Arc;

use phalanx_api::Kinds;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::{self, str_at};

use super::change;
use super::file::{Kustomization, LegacySort, SortOptions};
use super::files::{Files, Folder, is_remote};
use super::generate::{add_hashes, generate};
use super::item::{Item, unique};
use super::patches::{patch, strategic};
use super::references::settle;
use super::replace::replace;
use crate::manifest::{Document, split};

/// Maximum nesting of kustomizations. More indicates a cycle.
const DEPTH_MAX: usize = 64;
/// Objects with this annotation are for tools only and are left out of the output.
const LOCAL: &str = "/metadata/annotations/config.kubernetes.io~1local-config";

/// The sort order of kinds: dependencies first, admission webhooks last.
const FIRST: [&str; 22] = [
    "Namespace",
    "ResourceQuota",
    "StorageClass",
    "CustomResourceDefinition",
    "ServiceAccount",
    "PodSecurityPolicy",
    "Role",
    "ClusterRole",
    "RoleBinding",
    "ClusterRoleBinding",
    "ConfigMap",
    "Secret",
    "Endpoints",
    "Service",
    "LimitRange",
    "PriorityClass",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "Deployment",
    "StatefulSet",
    "CronJob",
    "PodDisruptionBudget",
];
const LAST: [&str; 2] = ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];

/// Builds the kustomization in a directory.
///
/// # Errors
/// The kustomization is invalid. The message names the file.
pub fn build(files: &dyn Files, path: &Path) -> Result<Vec<Document>, CliError> {
    let builder = Builder { kinds: Kinds::builtin() };
    let folder = Folder::open(files, path)?;
    let (mut items, wanted) = builder.folder(&[&folder], Vec::new(), Role::Whole)?;
    add_hashes(&mut items);
    settle(&mut items, &builder.kinds)?;
    items.retain(|item| item.object.pointer(LOCAL).is_none_or(|local| local != "true"));
    sort(&mut items, &wanted)?;
    Ok(items.into_iter().map(|item| Document { place: item.place, object: item.object }).collect())
}

/// How a kustomization is used.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It produces its own objects.
    Whole,
    /// It also transforms the objects of the kustomization that includes it.
    Component,
}

struct Builder {
    kinds: Arc<Kinds>,
}

impl Builder {
    /// Builds the kustomization in the last folder; the earlier ones include it. Returns `items` with its additions.
    fn folder(
        &self,
        way: &[&Folder<'_>],
        mut items: Vec<Item>,
        role: Role,
    ) -> Result<(Vec<Item>, SortOptions), CliError> {
        let Some((folder, before)) = way.split_last() else { return Ok((items, SortOptions::default())) };
        let name = folder.kustomization()?;
        let file = folder.shown(name);
        if way.len() > DEPTH_MAX || before.iter().any(|other| other.is(folder)) {
            return Err(CliError::new(format!("{file}: this kustomization includes itself")));
        }
        let wanted = Kustomization::parse(&folder.text(name)?, &file)?;
        match (role, wanted.is_component()) {
            (Role::Whole, true) => {
                return Err(CliError::new(format!(
                    "{file}: this is a Component: list it in components, not in resources"
                )));
            }
            (Role::Component, false) => {
                return Err(CliError::new(format!(
                    "{file}: this is not a Component: list it in resources, not in components"
                )));
            }
            _ => {}
        }
        for entry in wanted.resources.iter().chain(&wanted.bases) {
            self.resource(way, folder, &file, entry, &mut items)?;
        }
        for (generators, kind) in [(&wanted.config_map_generator, "ConfigMap"), (&wanted.secret_generator, "Secret")] {
            for generator in generators {
                generate(&mut items, generator, kind, &wanted.generator_options, folder, &file)?;
            }
        }
        unique(&items, &self.kinds)?;
        for entry in &wanted.components {
            let Some(component) = folder.folder(entry) else { return Err(missing(&file, entry)) };
            let way: Vec<&Folder<'_>> = way.iter().copied().chain([&component]).collect();
            items = self.folder(&way, items, Role::Component)?.0;
        }
        self.change(&mut items, &wanted, folder, &file)?;
        Ok((items, wanted.sort_options))
    }

    /// Adds the objects of a `resources` entry: a file or another kustomization.
    fn resource(
        &self,
        way: &[&Folder<'_>],
        folder: &Folder<'_>,
        file: &str,
        entry: &str,
        items: &mut Vec<Item>,
    ) -> Result<(), CliError> {
        if let Some(base) = folder.folder(entry) {
            let way: Vec<&Folder<'_>> = way.iter().copied().chain([&base]).collect();
            items.extend(self.folder(&way, Vec::new(), Role::Whole)?.0);
            return Ok(());
        }
        if !folder.has_file(entry) {
            return Err(missing(file, entry));
        }
        for document in split(&folder.shown(entry), &folder.text(entry)?) {
            let document = document.map_err(CliError::new)?;
            if !document.object["metadata"].is_object() {
                let kind = str_at(&document.object, "/kind");
                return Err(CliError::new(format!("{}: {kind} has no metadata: a name is required", document.place)));
            }
            items.push(Item::new(document));
        }
        Ok(())
    }

    fn change(
        &self,
        items: &mut Vec<Item>,
        wanted: &Kustomization,
        folder: &Folder<'_>,
        file: &str,
    ) -> Result<(), CliError> {
        let named = |error: CliError| CliError::new(format!("{file}: {error}"));
        patch(items, &strategic(&wanted.patches_strategic_merge), folder, file, &self.kinds)?;
        patch(items, &wanted.patches, folder, file, &self.kinds)?;
        change::name(items, wanted, &self.kinds);
        change::label(items, wanted);
        patch(items, &wanted.patches_json, folder, file, &self.kinds)?;
        change::count(items, &wanted.replicas).map_err(named)?;
        change::image(items, &wanted.images);
        change::image(items, &wanted.image_tags);
        replace(items, &wanted.replacements, folder).map_err(named)?;
        unique(items, &self.kinds)?;
        settle(items, &self.kinds)
    }
}

fn missing(file: &str, entry: &str) -> CliError {
    CliError::new(match is_remote(entry) {
        true => {
            format!(
                "{file}: {entry} is remote, and remote resources are not supported; download it and use the local path"
            )
        }
        false => format!("{file}: {entry} does not exist"),
    })
}

/// Sorts objects into an order in which they can be applied, or keeps the file order (`fifo`).
fn sort(items: &mut [Item], wanted: &SortOptions) -> Result<(), CliError> {
    match wanted.order.as_str() {
        "fifo" => return Ok(()),
        "" | "legacy" => {}
        other => return Err(CliError::new(format!("sortOptions: order must be legacy or fifo, not {other}"))),
    }
    let usual = LegacySort { order_first: FIRST.map(str::to_owned).into(), order_last: LAST.map(str::to_owned).into() };
    let LegacySort { order_first, order_last } = wanted.legacy_sort_options.as_ref().unwrap_or(&usual);
    let place = |list: &[String], kind: &str| list.iter().position(|other| other == kind);
    let rank = |kind: &str| match (place(order_first, kind), place(order_last, kind)) {
        (_, Some(at)) => order_first.len() + 1 + at,
        (Some(at), None) => at,
        (None, None) => order_first.len(),
    };
    items.sort_by(|one, other| rank(one.kind()).cmp(&rank(other.kind())).then_with(|| words(one).cmp(&words(other))));
    Ok(())
}

/// Returns the sort key for objects of equal rank. As in Kustomize, a missing part sorts after all letters.
fn words(item: &Item) -> [&str; 5] {
    fn or<'a>(text: &'a str, none: &'static str) -> &'a str {
        if text.is_empty() { none } else { text }
    }
    let version = str_at(&item.object, "/apiVersion").rsplit('/').next().unwrap_or_default();
    let (namespace, name) = (text::namespace(&item.object), text::name(&item.object));
    [or(item.group(), "~G"), version, item.kind(), or(namespace, "~X"), name]
}

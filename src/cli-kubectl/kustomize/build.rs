//! Objects of a kustomization: those that it names, then those that it generates, changed as it says, one kustomization within the other.
//!
//! The order of the steps is Kustomize's. Names get their hashes last, so that overlays can speak of generated objects by their names.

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

/// Kustomizations within each other; more go in circles.
const DEPTH_MAX: usize = 64;
/// An object with this annotation is for tools alone.
const LOCAL: &str = "/metadata/annotations/config.kubernetes.io~1local-config";

/// What others need comes first, and what looks at all others last.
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

/// The objects of the kustomization in a directory.
///
/// # Errors
/// A line that says what is wrong in which file.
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
    /// It makes objects of its own.
    Whole,
    /// It changes those of the one that names it, too.
    Component,
}

struct Builder {
    kinds: Arc<Kinds>,
}

impl Builder {
    /// Reads the kustomization of the last folder; those before it led there. Gives `items` with what it adds.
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
            return Err(CliError::new(format!("{file}: this kustomization is part of itself")));
        }
        let wanted = Kustomization::parse(&folder.text(name)?, &file)?;
        match (role, wanted.is_component()) {
            (Role::Whole, true) => {
                return Err(CliError::new(format!(
                    "{file}: this is a Component: name it in components, not in resources"
                )));
            }
            (Role::Component, false) => {
                return Err(CliError::new(format!(
                    "{file}: this is no Component: name it in resources, not in components"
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

    /// Adds what an entry of `resources` names: the objects of a file, or those of another kustomization.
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
                return Err(CliError::new(format!("{}: {kind} has no metadata: a name is needed", document.place)));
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
            format!("{file}: {entry} is elsewhere, and what is elsewhere is not fetched; save it here and name that")
        }
        false => format!("{file}: there is no {entry}"),
    })
}

/// Puts objects in the order in which they can be applied, or leaves them in that of the files (`fifo`).
fn sort(items: &mut [Item], wanted: &SortOptions) -> Result<(), CliError> {
    match wanted.order.as_str() {
        "fifo" => return Ok(()),
        "" | "legacy" => {}
        other => return Err(CliError::new(format!("sortOptions: order is {other}, and may be legacy or fifo"))),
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

/// What decides between objects of one rank. As Kustomize compares them: what is not there comes behind all letters.
fn words(item: &Item) -> [&str; 5] {
    fn or<'a>(text: &'a str, none: &'static str) -> &'a str {
        if text.is_empty() { none } else { text }
    }
    let version = str_at(&item.object, "/apiVersion").rsplit('/').next().unwrap_or_default();
    let (namespace, name) = (text::namespace(&item.object), text::name(&item.object));
    [or(item.group(), "~G"), version, item.kind(), or(namespace, "~X"), name]
}

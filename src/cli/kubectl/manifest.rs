//! Reads manifests from files, directories, kustomizations, Compose files, URLs and standard input.
//!
//! An invalid document fails on its own, with its file, number, line and column. The other documents are still read.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::input::limited;
pub use phalanx_cli_base::input::{INPUT_BYTES_MAX, read};
use phalanx_cli_base::{CliError, Global};
use phalanx_compose::{Options, live};
pub use phalanx_operations::manifest::{Document, Intent, ManifestError, Place, split};
use serde_json::Value;

use crate::compose::{Inputs, Outline};
use crate::discovery::{Resource, Resources, Target, selector};
use crate::{fetch, kustomize};

/// The file extensions read from a directory.
const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];

/// The valid and invalid documents of all manifests, in order.
pub(crate) type Documents = Vec<Result<Document, ManifestError>>;

/// The flags that select manifests.
#[derive(Args, Clone, Debug, Default)]
#[group(id = "manifests")]
pub struct Filename {
    /// Manifest or Compose file, directory, https:// URL, or - for standard input; can be repeated
    #[arg(short, long = "filename", value_name = "FILE|DIR|URL|-")]
    pub filename: Vec<String>,

    /// Build the kustomization in this directory
    #[arg(short, long, value_name = "DIR", conflicts_with_all = ["filename", "recursive"])]
    pub kustomize: Option<String>,

    /// Process directories recursively
    #[arg(short = 'R', long, requires = "filename")]
    pub recursive: bool,
}

/// Manifests with a label filter. Commands that also select live objects by label define their own `-l`.
#[derive(Args, Clone, Debug, Default)]
pub struct Chosen {
    #[command(flatten)]
    pub files: Filename,

    /// Use only the objects with these labels
    #[arg(
        short = 'l',
        long,
        value_name = "LABELS",
        default_value = "",
        hide_default_value = true,
        requires = "manifests"
    )]
    pub selector: String,
}

impl Chosen {
    /// Like [`Filename::documents_with`], and prints the warnings about Compose files.
    pub fn documents(&self) -> Result<Vec<Result<Document, ManifestError>>, CliError> {
        matching(self.files.inputs()?.into_documents(true, &Options::default())?.0, &self.selector)
    }

    /// Like [`Chosen::documents`], for running in the cluster, with the outline of their Compose project.
    pub(crate) async fn documents_and_outline(
        &self,
        mount_source: bool,
        global: &Global,
    ) -> Result<(Documents, Outline), CliError> {
        let mut options = Options::default();
        options.sources.are_mounted = mount_source;
        let (documents, mut outline) = self.files.inputs()?.for_running(options, global).await?;

        let documents = matching(documents, &self.selector)?;
        outline
            .builds
            .retain(|build| documents.iter().flatten().any(|it| live::service(&it.object) == Some(&build.workload)));
        Ok((documents, outline))
    }

    /// Returns the error for manifests that contain no matching object.
    pub fn empty(&self, verb: &str) -> CliError {
        match self.selector.as_str() {
            "" => self.files.empty(verb),
            labels => self.files.empty(&format!("{verb} with the labels {labels}")),
        }
    }
}

/// The dry run mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    /// Make the changes.
    #[default]
    None,
    /// Let the server validate the request without persisting it.
    Server,
    /// Do not send the request.
    Client,
}

impl DryRun {
    /// The parameter `dryRun` of a request.
    pub fn parameter(self) -> &'static str {
        if self == Self::Server { "All" } else { "" }
    }

    /// Returns the suffix for messages such as `created`.
    pub fn remark(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Server => " (server dry run)",
            Self::Client => " (dry run)",
        }
    }
}

/// How to handle unknown fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Validate {
    /// Reject the object.
    #[default]
    #[value(alias = "true")]
    Strict,
    /// Drop unknown fields with a warning.
    Warn,
    /// Drop unknown fields silently.
    #[value(alias = "false")]
    Ignore,
}

/// The `--validate` flag.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Validation {
    /// How to handle unknown fields; `true` means strict, `false` means ignore
    #[arg(long, global = true, value_enum, value_name = "MODE", default_value = "strict", num_args = 0..=1, require_equals = true, default_missing_value = "strict")]
    pub validate: Validate,
}

impl Validation {
    /// The parameter `fieldValidation` of a request.
    pub fn parameter(self) -> &'static str {
        match self.validate {
            Validate::Strict => "Strict",
            Validate::Warn => "Warn",
            Validate::Ignore => "Ignore",
        }
    }
}

impl Filename {
    /// Returns whether no manifest was given.
    pub fn is_empty(&self) -> bool {
        self.filename.is_empty() && self.kustomize.is_none()
    }

    /// Returns all documents in order. An unreadable file fails the whole call; an invalid document fails only itself.
    pub fn documents(&self) -> Result<Vec<Result<Document, ManifestError>>, CliError> {
        Ok(self.inputs()?.into_documents(false, &Options::default())?.0)
    }

    /// Reads the files, without converting those of Compose.
    pub(crate) fn inputs(&self) -> Result<Inputs, CliError> {
        let mut inputs = Inputs::default();
        if let Some(directory) = &self.kustomize {
            inputs.documents.extend(kustomize::documents(directory)?.into_iter().map(Ok));
            return Ok(inputs);
        }
        for source in self.filename.iter().flat_map(|source| named(source)) {
            if source == "-" {
                inputs.file(source, limited(std::io::stdin().lock(), source)?)?;
                continue;
            }
            if fetch::is_url(source) {
                inputs.file(source, limited(fetch::get(source)?.as_slice(), source)?)?;
                continue;
            }
            let path = Path::new(source);
            let files = if path.is_dir() { files_below(path, self.recursive)? } else { vec![path.to_owned()] };
            let mut texts = Vec::new();
            for file in files {
                let shown = file.display().to_string();
                let reader = std::fs::File::open(&file).map_err(|e| match source.contains("://") {
                    true => CliError::new(format!(
                        "{source}: manifests can be fetched only over https://; download it and pass the file"
                    )),
                    false => CliError::new(format!("{shown}: {e}")),
                })?;
                let text = limited(reader, &shown)?;
                texts.push((shown, text));
            }
            match path.is_dir() {
                true => inputs.directory(path, texts)?,
                false => texts.into_iter().try_for_each(|(file, text)| inputs.file(&file, text))?,
            }
        }
        Ok(inputs)
    }

    /// Returns the documents that match a label selector, in order. Invalid documents are included, so that they are
    /// reported.
    ///
    /// # Errors
    /// As for [`Filename::documents`], or the selector is invalid.
    pub fn documents_with(&self, labels: &str) -> Result<Vec<Result<Document, ManifestError>>, CliError> {
        matching(self.documents()?, labels)
    }

    /// Like [`Filename::documents_with`], with a Compose project in the form that it has in the cluster.
    pub(crate) async fn live_documents(&self, labels: &str, global: &Global) -> Result<Documents, CliError> {
        matching(self.inputs()?.for_lookup(global).await?, labels)
    }

    /// Like [`Filename::targets`], with a Compose project in the form that it has in the cluster.
    pub(crate) async fn live_targets(
        &self,
        words: &[String],
        resources: &Resources,
        client: &mut ApiClient,
        global: &Global,
    ) -> Result<Vec<Target>, CliError> {
        if self.is_empty() || !words.is_empty() {
            return self.targets(words, resources, client, global);
        }
        self.targets_in(self.live_documents("", global).await?, resources, client, global)
    }

    /// Returns the targets named by the manifests or by `words`. The client switches to the manifests' namespace, so
    /// they must all use the same one.
    ///
    /// # Errors
    /// Both or neither are given, a manifest is invalid or empty, or `words` cannot be resolved.
    pub fn targets(
        &self,
        words: &[String],
        resources: &Resources,
        client: &mut ApiClient,
        global: &Global,
    ) -> Result<Vec<Target>, CliError> {
        if self.is_empty() {
            return Ok(resources.targets(words)?);
        }
        if !words.is_empty() {
            return Err(CliError::new("specify either names or manifests (-f), not both"));
        }
        self.targets_in(self.documents()?, resources, client, global)
    }

    fn targets_in(
        &self,
        documents: Documents,
        resources: &Resources,
        client: &mut ApiClient,
        global: &Global,
    ) -> Result<Vec<Target>, CliError> {
        let (mut targets, mut within) = (Vec::new(), None);
        for document in documents {
            let document = document.map_err(CliError::new)?;
            let intent = Intent::of(&document, resources, global.namespace.as_deref(), &client.namespace)?;
            if intent.name.is_empty() {
                return Err(CliError::new(format!("{}: metadata.name is missing", document.place)));
            }
            if intent.resource.namespaced && *within.get_or_insert_with(|| intent.namespace.clone()) != intent.namespace
            {
                return Err(CliError::new(format!("{}: all objects must be in the same namespace", document.place)));
            }
            targets.push(Target { resource: intent.resource, names: vec![intent.name], in_manifest: true });
        }
        if targets.is_empty() {
            return Err(self.empty("look up"));
        }
        if let Some(namespace) = within {
            client.namespace = namespace;
        }
        Ok(targets)
    }

    /// Returns the objects in the manifests without contacting a server, for `--local`.
    ///
    /// # Errors
    /// No manifest is given, or one cannot be read. An invalid document fails only itself.
    pub fn local(&self, words: &[String]) -> Result<Vec<Local>, CliError> {
        if self.is_empty() || !words.is_empty() {
            return Err(CliError::new("--local requires a manifest: specify -f FILE"));
        }
        let one = |document: Result<Document, ManifestError>| match document {
            Ok(document) => Ok((Resource::of(&document.object), document.object)),
            Err(error) => Err(CliError::new(error)),
        };
        Ok(self.documents()?.into_iter().map(one).collect())
    }

    /// Returns the error for manifests that contain no objects.
    pub fn empty(&self, verb: &str) -> CliError {
        let given: Vec<&str> = self.filename.iter().chain(&self.kustomize).map(String::as_str).collect();
        CliError::new(format!("{}: contains no object to {verb}", given.join(", ")))
    }
}

/// An object as its manifest has it.
pub type Local = Result<(Resource, Value), CliError>;

/// Keeps the documents that match a label selector, and the invalid ones.
fn matching(mut documents: Documents, labels: &str) -> Result<Documents, CliError> {
    let wanted = selector(labels)?;
    documents.retain(|document| match document {
        Ok(document) => wanted.matches(document.object["metadata"]["labels"].as_object()),
        Err(_) => true,
    });
    Ok(documents)
}

/// Splits a comma-separated list of sources, unless a file with that exact name exists.
fn named(source: &str) -> Vec<&str> {
    match source.contains(',') && !Path::new(source).exists() {
        true => source.split(',').filter(|name| !name.is_empty()).collect(),
        false => vec![source],
    }
}

fn files_below(dir: &Path, recursive: bool) -> Result<Vec<PathBuf>, CliError> {
    let failed = |e: std::io::Error| CliError::new(format!("{}: {e}", dir.display()));
    let mut entries: Vec<PathBuf> = std::fs::read_dir(dir)
        .map_err(failed)?
        .map(|e| e.map(|e| e.path()))
        .collect::<Result<_, _>>()
        .map_err(failed)?;
    entries.sort();
    let mut files = Vec::new();
    for entry in entries {
        if entry.is_dir() {
            // A symbolic link to a directory could form a cycle.
            if recursive && !entry.is_symlink() {
                files.extend(files_below(&entry, true)?);
            }
        } else if entry.extension().and_then(|e| e.to_str()).is_some_and(|e| EXTENSIONS.contains(&e)) {
            files.push(entry);
        }
    }
    Ok(files)
}

/// Adds a document's location and object, such as `Pod "web"`, to an error.
pub fn at(place: &Place, what: &str, error: CliError) -> CliError {
    phalanx_operations::manifest::at(place, what, error.into()).into()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use phalanx_cli_base::text::name;
    use serde_json::json;

    use super::*;
    use crate::apply::ApplyArgs;
    use crate::create::CreateArgs;
    use crate::diff::DiffArgs;
    use crate::discovery::tests::some;
    use crate::tests::{Cli, Command};

    const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\n";

    #[test]
    fn documents_carry_their_number_and_line() {
        let text = format!("# a comment\n---\n{POD}---\n\n# nothing\n---\n{POD}");
        let documents = split("f.yaml", &text);
        let places: Vec<_> =
            documents.iter().map(|d| d.as_ref().expect("good")).map(|d| (d.place.document, d.place.line)).collect();
        assert_eq!(places, [(1, 3), (2, 10)]);
    }

    #[test]
    fn a_broken_document_reports_line_and_column_and_others_still_parse() {
        let text = format!("{POD}---\napiVersion: v1\nkind: [Pod\nmetadata: x\n---\n{POD}");
        let documents = split("f.yaml", &text);
        assert_eq!(documents.len(), 3);
        assert!(documents[0].is_ok() && documents[2].is_ok());
        let error = documents[1].as_ref().expect_err("broken");
        assert_eq!((error.document, error.file.as_str()), (2, "f.yaml"));
        assert!((5..=8).contains(&error.line) && error.column >= 1, "{error}");
        assert!(!error.to_string().contains('\n'), "{error}");
    }

    #[test]
    fn comma_separated_file_names_are_split_unless_that_file_exists() {
        let dir = tempfile::tempdir().expect("a directory");
        let one = dir.path().join("a,b");
        let one = one.to_str().expect("UTF-8");
        assert_eq!(named(one).len(), 2);
        std::fs::write(one, "").expect("written");
        assert_eq!((named(one), named("a.yaml,b.yaml,"), named("-")), (vec![one], vec!["a.yaml", "b.yaml"], vec!["-"]));
    }

    #[test]
    fn windows_encoded_files_are_read() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let wide: Vec<u8> = "\u{feff}a: ü".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in ["a: ü".as_bytes(), "\u{feff}a: ü".as_bytes(), wide.as_slice()] {
            std::fs::write(file.path(), bytes).expect("written");
            assert_eq!(read(file.path()).expect("text"), "a: ü");
        }
        std::fs::write(file.path(), [b'a', 0xc3]).expect("written");
        assert!(read(file.path()).expect_err("no text").to_string().contains("UTF-8"));
    }

    #[test]
    fn a_list_without_items_is_empty() {
        for text in [
            "apiVersion: v1\nkind: List\nitems:\n",
            "{apiVersion: v1, kind: List}",
            "{apiVersion: v1, kind: PodList, items: []}",
        ] {
            assert!(split("f.yaml", text).is_empty(), "{text}");
        }
        assert_eq!(split("f.yaml", "{apiVersion: example.org/v1, kind: ShoppingList, metadata: {name: a}}").len(), 1);
    }

    #[test]
    fn a_document_without_kind_is_reported() {
        let documents = split("f.yaml", "apiVersion: v1\nmetadata: {name: a}\n");
        let error = documents[0].as_ref().expect_err("no kind").to_string();
        assert_eq!(error, "f.yaml: document 1, line 1, column 1: kind not set");
    }

    #[test]
    fn json_and_lists_are_documents() {
        let text = r#"{"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}}, {"apiVersion": "v1", "kind": "Pod"},
            {"apiVersion": "v1", "kind": "ConfigMapList", "items": [{"metadata": {"name": "b"}}]}, {"kind": "Pod"}]}"#;
        let documents = split("f.json", text);
        assert_eq!(documents.len(), 4);
        assert_eq!(documents[2].as_ref().expect("good").object["kind"], "ConfigMap");
        assert!(documents[3].as_ref().is_err_and(|error| error.message == "apiVersion not set"));
    }

    #[test]
    fn a_label_selector_filters_manifest_objects() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = format!("{POD}---\n{}---\nx: [", POD.replace("name: a", "name: b, labels: {app: web}"));
        std::fs::write(file.path(), text).expect("written");
        let files = Filename { filename: vec![file.path().display().to_string()], ..Filename::default() };
        let cases: [(&str, &[&str]); 3] = [("", &["a", "b"]), ("app=web", &["b"]), ("!app", &["a"])];
        for (labels, expected) in cases {
            let documents = files.documents_with(labels).expect("read");
            let names: Vec<&str> = documents.iter().flatten().map(|document| name(&document.object)).collect();
            assert_eq!(names, expected, "{labels}");
            assert!(documents.iter().any(Result::is_err), "{labels}: what is broken has to be said");
        }
        assert!(files.documents_with("app in (").is_err());
    }

    #[test]
    fn manifest_only_verbs_accept_a_selector_only_with_manifests() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).map(|cli| cli.command);
        for verb in ["apply", "create", "diff"] {
            let parsed = parse(&format!("phalanx {verb} -f web.yaml -l app=web"));
            let Ok(
                Command::Apply(ApplyArgs { manifests, .. })
                | Command::Create(CreateArgs { manifests, .. })
                | Command::Diff(DiffArgs { manifests, .. }),
            ) = &parsed
            else {
                panic!("{verb}: {parsed:?}")
            };
            assert_eq!(manifests.selector, "app=web", "{verb}");
        }
        for line in ["create -l app=web cm a", "diff -l app=web"] {
            assert!(parse(&format!("phalanx {line}")).is_err(), "{line}: nothing would heed the labels");
        }
        assert!(parse("phalanx diff --from 10m -l app=web").is_ok(), "of what was");
        for flag in ["-f web.yaml", "-k .", "-R", "--prune", "--show-secrets", "--show-managed-fields"] {
            assert!(parse(&format!("phalanx diff --from 10m cm/a {flag}")).is_err(), "{flag} is for manifests");
        }
    }

    #[test]
    fn without_a_server_a_manifest_is_enough() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\n---\nx: [")
            .expect("written");
        let files = Filename { filename: vec![file.path().display().to_string()], ..Filename::default() };
        let found = files.local(&[]).expect("read");
        let (resource, object) = found[0].as_ref().expect("an object");
        assert_eq!(resource.display(name(object)), "deployment.apps/web");
        assert!(found.len() == 2 && found[1].is_err(), "what is broken hides no other");
        assert!(files.local(&["deploy/web".to_owned()]).is_err() && Filename::default().local(&[]).is_err());
    }

    #[test]
    fn the_namespace_flag_may_not_contradict_the_document() {
        let resources = some();
        let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: a, namespace: x}\n";
        let document = split("f.yaml", text).remove(0).expect("good");
        let intent = Intent::of(&document, &resources, None, "default").expect("its own");
        assert_eq!(intent.path(), "/api/v1/namespaces/x/pods/a");
        assert!(Intent::of(&document, &resources, Some("y"), "default").is_err());
        let plain = split("f.yaml", POD).remove(0).expect("good");
        assert_eq!(Intent::of(&plain, &resources, Some("y"), "default").expect("flag").namespace, "y");
    }

    #[test]
    fn non_persisted_kinds_need_no_name() {
        let mut resources = some();
        let review = |kind: &str, namespaced| Resource {
            group: "authorization.k8s.io".to_owned(),
            version: "v1".to_owned(),
            kind: kind.to_owned(),
            namespaced,
            verbs: vec!["create".to_owned()],
            ..Resource::default()
        };
        resources.0.extend([review("SelfSubjectAccessReview", false), review("LocalSubjectAccessReview", true)]);
        let metadata = |api_version: &str, kind: &str, metadata: &str| {
            let text = format!("{{apiVersion: {api_version}, kind: {kind}{metadata}}}");
            let document = split("f.yaml", &text).remove(0).expect("good");
            Intent::of(&document, &resources, None, "default").map(|intent| intent.object["metadata"].clone())
        };
        for given in ["", ", metadata: null", ", metadata: {}"] {
            let of = |kind: &str| metadata("authorization.k8s.io/v1", kind, given).expect("no name is needed");
            assert_eq!(of("SelfSubjectAccessReview"), json!({}), "{given:?}");
            assert_eq!(of("LocalSubjectAccessReview"), json!({"namespace": "default"}), "{given:?}");
            assert!(metadata("v1", "Pod", given).is_err(), "{given:?}: a pod has a name");
        }
        assert!(metadata("v1", "Pod", ", metadata: {generateName: a-}").is_ok());
        assert!(metadata("authorization.k8s.io/v1", "SelfSubjectAccessReview", ", metadata: a").is_err());
    }

    #[test]
    fn an_unknown_kind_is_named_with_its_document() {
        let document = split("f.yaml", "apiVersion: v1\nkind: Pot\nmetadata: {name: a}\n").remove(0).expect("good");
        let error = Intent::of(&document, &some(), None, "default").err().expect("unknown").to_string();
        assert!(
            error.starts_with("f.yaml: document 1 (line 1): no matches for kind \"Pot\" in version \"v1\""),
            "{error}"
        );
    }
}

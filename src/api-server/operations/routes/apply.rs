//! The operation `apply`: previews or applies a text as `phalanx apply -f manifest` would.

use std::collections::HashSet;
use std::time::Duration;

use phalanx_api::{Status, yaml};
use phalanx_compose::{PROJECT, is_compose, live};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::path::{check_name, is_segment};
use super::{TRIES_MAX, Turn, seen};
use crate::apply::{self, Action, FIELD_MANAGER, Failure, Mode, Options};
use crate::discovery::{Resource, Resources};
use crate::manifest::{Document, Intent, ManifestError, Place, split};
use crate::text::{list_at, query, str_at};
use crate::{Api, Error, diff};

/// The name of the text in messages.
const FILE: &str = "manifest";
const DOCUMENTS_MAX: usize = 2000;
/// After this time, the remaining documents fail.
const DEADLINE: Duration = Duration::from_secs(120);
/// Fields that identify a kustomization without a `kind`.
const KUSTOMIZATION_FIELDS: [&str; 6] =
    ["resources", "bases", "components", "configMapGenerator", "secretGenerator", "helmCharts"];

#[derive(Deserialize)]
pub struct Ask {
    text: String,
    /// For documents that name none.
    namespace: String,
    /// One entry for each document of the preview. Without it, this is the preview.
    seen: Option<Vec<Option<String>>>,
}

#[derive(Serialize)]
pub struct Answer {
    documents: Vec<Outcome>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Outcome {
    Failed { error: String },
    Done(Box<Done>),
}

#[derive(Serialize)]
struct Done {
    display: String,
    group: String,
    plural: String,
    namespace: String,
    name: String,
    action: Action,
    warnings: Vec<String>,
    #[serde(flatten)]
    preview: Option<Preview>,
}

#[derive(Serialize)]
struct Preview {
    seen: Option<String>,
    diff: String,
    /// Why the server could not try the document yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    unchecked: Option<String>,
}

pub async fn apply(api: &dyn Api, turn: &Turn, ask: Ask) -> Result<Answer, Status> {
    let deadline = Instant::now() + DEADLINE;
    let Ask { text, namespace, seen } = ask;
    let namespace = if namespace.is_empty() { "default".to_owned() } else { namespace };
    check_name("namespace", &namespace)?;

    let documents = turn.run(move || read(&text)).await??;
    if seen.as_ref().is_some_and(|seen| seen.len() != documents.len()) {
        return Err(Status::bad_request("the text is not the one that was checked; check it again"));
    }
    let resources = timeout_at(deadline, Resources::discover(api)).await;
    let resources = resources.map_err(|_| Status::timeout("the server did not list its resources", 1))??;

    let mut pass = Pass { api, turn, namespace, resources, earlier: Earlier::default(), applied: Vec::new() };
    let mut outcomes = Vec::new();
    for (index, document) in documents.into_iter().enumerate() {
        let done = match document {
            Err(error) => Err(Error::new(error)),
            Ok(Document { place, .. }) if Instant::now() >= deadline => Err(late(&place, "was not tried")),
            Ok(document) => {
                let done = match &seen {
                    Some(seen) => timeout_at(deadline, pass.apply(&document, seen[index].as_deref())).await,
                    None => timeout_at(deadline, pass.preview(&document)).await,
                };
                let fate = if seen.is_some() { "may or may not have been applied" } else { "was not checked" };
                done.unwrap_or_else(|_| Err(late(&document.place, fate)))
            }
        };

        // A write that was repeated has repeated its warnings.
        let mut known = HashSet::new();
        let mut warnings = api.take_warnings();
        warnings.retain(|warning| known.insert(warning.clone()));
        outcomes.push(match done {
            Ok(done) => Outcome::Done(Box::new(Done { warnings, ..done })),
            Err(error) => Outcome::Failed { error: error.to_string() },
        });
    }
    Ok(Answer { documents: outcomes })
}

fn late(place: &Place, fate: &str) -> Error {
    Error::new(format!("{place} {fate}, because {} s have passed; check the text again", DEADLINE.as_secs()))
}

/// Splits the text, unless only the command could apply it.
fn read(text: &str) -> Result<Vec<Result<Document, ManifestError>>, Status> {
    let documents = split(FILE, text);
    let objects = || documents.iter().flatten().map(|document| &document.object);
    let has_objects = objects().next().is_some();
    let lists_files = || yaml::value(text).is_ok_and(|it| KUSTOMIZATION_FIELDS.iter().any(|key| it[key].is_array()));

    let refusal = if !has_objects && is_compose(text) {
        "this is a Compose file, which can refer to your files and environment; run `phalanx apply -f compose.yaml`"
            .to_owned()
    } else if documents.is_empty() {
        format!("{FILE}: contains no object to apply")
    } else if objects().any(|object| str_at(object, "/apiVersion").starts_with("kustomize.config.k8s.io/"))
        || !has_objects && lists_files()
    {
        "this is a kustomization, which refers to your files; run `phalanx apply -k DIR`".to_owned()
    } else if let Some(project) = objects().find_map(live::project) {
        format!(
            "this text has objects of the Compose project {project} (label {PROJECT}), whose order and volumes only the \
             command handles; run `phalanx apply -f FILE`"
        )
    } else if documents.len() > DOCUMENTS_MAX {
        format!("this text has more than {DOCUMENTS_MAX} documents; split it, or run `phalanx apply -f FILE`")
    } else {
        return Ok(documents);
    };
    Err(Status::bad_request(refusal))
}

/// One pass over the documents.
struct Pass<'a> {
    api: &'a dyn Api,
    turn: &'a Turn,
    namespace: String,
    resources: Resources,
    earlier: Earlier,
    applied: Vec<Intent>,
}

/// An object before and after its write.
struct Written {
    live: Option<Value>,
    object: Value,
    action: Action,
}

impl Pass<'_> {
    async fn apply(&mut self, document: &Document, seen: Option<&str>) -> Result<Done, Error> {
        self.resources.look_for(self.api, &document.object, &self.applied).await?;
        let intent = self.intent(document, &self.resources)?;

        // Without a diff, as after an error in the preview, it may only add an object or continue with one of this text.
        let absent = seen::of(&intent.resource, None);
        let mut seen = seen;
        if seen.is_none() && !self.applied.iter().any(|earlier| identity(earlier) == identity(&intent)) {
            if is_segment(&intent.name) && self.api.find(&intent.path()).await.is_ok_and(|live| live.is_some()) {
                // Its error says more than a conflict would.
                self.write(&intent, &document.place, Mode::ServerDryRun, None).await?;
            }
            seen = Some(&absent);
        }

        let written = self.write(&intent, &document.place, Mode::Real, seen).await?;
        self.applied.push(intent.clone());
        Ok(Done::new(intent, written.action, None))
    }

    async fn preview(&mut self, document: &Document) -> Result<Done, Error> {
        if !serves(&self.resources, document) && serves(&self.earlier.resources, document) {
            let intent = self.intent(document, &self.earlier.resources)?;
            return self
                .unchecked(intent, Action::Created, "its CustomResourceDefinition is applied earlier in this text")
                .await;
        }
        let intent = self.intent(document, &self.resources)?;
        if self.earlier.objects.contains(&identity(&intent)) {
            return self.unchecked(intent, Action::Configured, "the same object appears earlier in this text").await;
        }

        let Written { live, object, action } = match self
            .write(&intent, &document.place, Mode::ServerDryRun, None)
            .await
        {
            Err(Error::Server { code: 404, .. }) if self.earlier.namespaces.contains(&intent.namespace) => {
                return self.unchecked(intent, Action::Created, "its Namespace is created earlier in this text").await;
            }
            written => written?,
        };
        self.earlier.add(&intent, action);

        let seen = Some(seen::of(&intent.resource, live.as_ref()));
        let diff = self.turn.run(move || diff::unified(live, object)).await??;
        Ok(Done::new(intent, action, Some(Preview { seen, diff, unchecked: None })))
    }

    async fn unchecked(&mut self, intent: Intent, action: Action, why: &str) -> Result<Done, Error> {
        self.earlier.add(&intent, action);
        let object = intent.object.clone();
        let diff = self.turn.run(move || diff::unified(None, object)).await??;
        Ok(Done::new(intent, action, Some(Preview { seen: None, diff, unchecked: Some(why.to_owned()) })))
    }

    fn intent(&self, document: &Document, resources: &Resources) -> Result<Intent, Error> {
        let intent = Intent::of(document, resources, None, &self.namespace)?;
        apply::check_name(&intent, &document.place)?;
        if intent.resource.namespaced && !is_segment(&intent.namespace) {
            let error = Error::new(format!("{:?} is not the name of a namespace", intent.namespace));
            return Err(apply::explain(&intent, &document.place, error));
        }
        Ok(intent)
    }

    /// Writes exactly the version that it has read, and starts again if that has moved.
    async fn write(&self, intent: &Intent, place: &Place, mode: Mode, seen: Option<&str>) -> Result<Written, Error> {
        let dry_run = if mode == Mode::Real { "" } else { "All" };
        let parameters = query(&[("fieldManager", FIELD_MANAGER), ("fieldValidation", "Strict"), ("dryRun", dry_run)]);
        let options = Options { parameters, mode, is_pinned: true };
        let explain = |error: Error| apply::explain(intent, place, error);

        let mut tries = 1;
        loop {
            // No object has such a name, and the server says why when it is asked to create one.
            let live = match is_segment(&intent.name) {
                true => self.api.find(&intent.path()).await.map_err(explain)?,
                false => None,
            };
            if seen.is_some_and(|seen| seen != seen::of(&intent.resource, live.as_ref())) {
                return Err(Error::Conflict(format!("{place}: {}", seen::changed(&intent.resource, &intent.name))));
            }

            match apply::client_side(self.api, intent, live.clone(), &options).await {
                Ok((object, action)) => return Ok(Written { live, object, action }),
                Err(Failure::Create(error) | Failure::Patch(error)) => {
                    if error.code() != Some(409) || tries == TRIES_MAX {
                        return Err(explain(error));
                    }
                }
            }
            tries += 1;
        }
    }
}

impl Done {
    fn new(intent: Intent, action: Action, preview: Option<Preview>) -> Self {
        let Intent { resource, namespace, name, .. } = intent;
        let display = resource.display(&name);
        Self {
            display,
            group: resource.group,
            plural: resource.plural,
            namespace,
            name,
            action,
            warnings: Vec::new(),
            preview,
        }
    }
}

/// What the documents so far would have done, had they not been a preview.
#[derive(Default)]
struct Earlier {
    objects: HashSet<[String; 3]>,
    namespaces: HashSet<String>,
    resources: Resources,
}

impl Earlier {
    fn add(&mut self, intent: &Intent, action: Action) {
        self.objects.insert(identity(intent));
        match intent.resource.plural_group().as_str() {
            "namespaces" if action == Action::Created => {
                self.namespaces.insert(intent.name.clone());
            }
            "customresourcedefinitions.apiextensions.k8s.io" => {
                let spec = &intent.object["spec"];
                for version in list_at(spec, "/versions").iter().filter(|version| version["served"] == true) {
                    let kind = str_at(spec, "/names/kind");
                    self.resources.0.push(Resource {
                        group: str_at(spec, "/group").to_owned(),
                        version: str_at(version, "/name").to_owned(),
                        kind: kind.to_owned(),
                        plural: str_at(spec, "/names/plural").to_owned(),
                        singular: spec["names"]["singular"].as_str().unwrap_or(kind).to_lowercase(),
                        namespaced: spec["scope"] == "Namespaced",
                        verbs: vec!["get".to_owned()],
                        ..Resource::default()
                    });
                }
            }
            _ => {}
        }
    }
}

/// The same for all versions of an object.
fn identity(intent: &Intent) -> [String; 3] {
    [intent.resource.plural_group(), intent.namespace.clone(), intent.name.clone()]
}

fn serves(resources: &Resources, document: &Document) -> bool {
    resources.of_manifest(str_at(&document.object, "/apiVersion"), str_at(&document.object, "/kind")).is_some()
}

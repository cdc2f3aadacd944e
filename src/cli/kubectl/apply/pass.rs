//! The steps of an `apply`: writing the objects, removing obsolete ones, and waiting.

use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::harmless;
use phalanx_cli_base::{CliError, Global};
use phalanx_compose::live;
use serde_json::Value;

use super::earlier::Earlier;
use super::release::Release;
use super::{ApplyArgs, one};
use crate::compose::Projects;
use crate::discovery::Resources;
use crate::manifest::{Documents, DryRun, Intent};
use crate::outcome::Outcomes;
use crate::prune;

pub(super) struct Pass<'a, 'client> {
    pub client: &'client ApiClient,
    pub args: &'a ApplyArgs,
    pub global: &'a Global,
    pub projects: &'a mut Projects,
    pub progress: &'a Progress,
    pub resources: Resources,
    pub earlier: Earlier,
    pub release: &'a mut Release<'client>,
    pub outcomes: &'a mut Outcomes,
    /// Whether the command waits for the new pods.
    pub waits: bool,
    /// Whether it has changed an object so far.
    pub has_changed: bool,
}

impl Pass<'_, '_> {
    /// Runs all steps. An error before the last write fails the project's release, if there is one.
    pub async fn run(&mut self, documents: Documents) -> Result<(), CliError> {
        let client = self.client;
        let progress = self.progress;
        let attempt = self.projects.attempt.clone();
        let steps = Box::pin(self.steps(documents));

        let written = match &attempt {
            Some(attempt) => attempt.keep_alive(client, steps).await,
            None => steps.await,
        };
        match (written, &attempt) {
            (Err(error), Some(attempt)) => return Err(attempt.fail(client, error, progress).await?),
            (Ok(()), Some(attempt)) if self.waits => Box::pin(self.release.follow(attempt, progress)).await?,
            (written, _) => written?,
        }

        if self.waits { Box::pin(self.release.wait(progress)).await } else { Ok(()) }
    }

    async fn steps(&mut self, documents: Documents) -> Result<(), CliError> {
        let applied = self.write(documents).await?;
        // After a failure, an object that was not applied would look like one to prune.
        if self.outcomes.are_good() {
            self.remove_obsolete(applied).await?;
        }

        if !self.outcomes.are_good() {
            self.release.explain_failures().await?;
            return Err(CliError::Reported);
        }

        // Passing a port is a write, without which the release is incomplete.
        if self.waits {
            self.release.take_ports(self.projects, self.progress).await?;
        }
        match &self.projects.attempt {
            Some(attempt) => attempt.finish(self.client).await,
            None => Ok(()),
        }
    }

    /// Returns the objects that it has applied.
    async fn write(&mut self, documents: Documents) -> Result<Vec<Intent>, CliError> {
        let progress = self.progress;
        let mut applied = Vec::new();

        for document in documents {
            let result = match document {
                Err(error) => Err(CliError::new(error)),
                Ok(document) => {
                    let written = if self.args.dry_run == DryRun::None { applied.as_slice() } else { &[] };
                    self.resources.look_for(self.client, &document.object, written).await?;
                    one(self.client, &self.resources, &document, self.args, self.global, self.projects, progress)
                        .await
                        .inspect_err(|_| self.projects.fail(&document.object))
                }
            };

            match result {
                Ok((intent, object, done)) => {
                    progress.suspend(|| self.report(&intent, object, done))?;
                    applied.push(intent);
                }
                Err(error) if self.projects.attempt.is_some() => {
                    // The rollback deletes the pods that explain it.
                    self.release.explain_failures().await?;
                    return Err(error);
                }
                Err(error) => progress.suspend(|| self.outcomes.failed(error))?,
            }
        }
        Ok(applied)
    }

    fn report(&mut self, intent: &Intent, object: Value, done: &'static str) -> Result<(), CliError> {
        self.has_changed |= done != "unchanged";

        let is_real = self.args.dry_run == DryRun::None;
        let note = self.earlier.note(&object).filter(|_| self.waits || is_real && live::project(&object).is_some());
        if self.waits {
            self.release.add(intent.path(), &object, self.projects.pull_grace(&intent.object), note.is_some());
        }

        self.outcomes.done(&intent.resource, object, done)?;
        if let Some(note) = note {
            warn(&harmless(&note));
        }
        Ok(())
    }

    async fn remove_obsolete(&mut self, mut applied: Vec<Intent>) -> Result<(), CliError> {
        if self.args.dry_run == DryRun::None && self.args.manifests.selector.is_empty() {
            self.projects.clean(self.client).await?;
        }
        if !self.args.prune {
            return Ok(());
        }

        if self.projects.attempt.is_some() {
            let left_over = prune::left_over(self.client, &self.resources, &applied, self.args, self.global).await?;
            applied.extend(self.projects.prune_later(self.client, left_over).await?);
        }
        prune::run(self.client, &self.resources, &applied, self.args, self.global, self.progress, self.outcomes).await
    }
}

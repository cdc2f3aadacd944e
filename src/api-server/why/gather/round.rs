//! Checks the objects of a release one after another. What they share is listed once for each namespace, so the requests
//! and their sizes grow only with the number of objects.

use std::collections::{BTreeMap, HashMap};

use serde_json::Value;

use super::observe::Reachability;
use super::{Api, Seen};
use crate::facts::Facts;
use crate::{explain, text};

/// One look at many objects. Its lists are never refreshed, so the next look needs a new one.
pub struct Round<'a, A> {
    seen: Seen<'a, A>,
    /// [`Facts::others`] of an Ingress, by namespace.
    behind_ingresses: HashMap<String, BTreeMap<&'static str, Vec<Value>>>,
}

impl<'a, A: Api> Round<'a, A> {
    pub fn new(api: &'a A) -> Self {
        Self { seen: Seen::new(api), behind_ingresses: HashMap::new() }
    }

    /// Asks the nodes whether a pod, workload or Service listens on the ports to which traffic is sent. Another Service
    /// may still have the `taken` ports.
    ///
    /// # Errors
    /// Its pods cannot be read.
    pub async fn reachability(&mut self, object: &Value, taken: &[u16]) -> Result<Reachability, A::Error> {
        self.seen.reachability(object.clone(), taken).await
    }

    /// Returns the sentences of `why` about an Ingress, without its refusals under load. Any visitor can cause those, so
    /// they must not fail a release.
    ///
    /// # Errors
    /// The API server does not answer.
    pub async fn problems_of_ingress(&mut self, ingress: &Value) -> Result<Vec<String>, A::Error> {
        let shared = self.behind_ingresses.entry(text::namespace(ingress).to_owned()).or_default();
        let known = Facts { others: std::mem::take(shared), ..Facts::default() };
        let facts = self.seen.complete(ingress.clone(), known).await?;

        let problems = explain(&facts).iter().map(|told| told.finding.says()).collect();
        *shared = facts.others;
        Ok(problems)
    }
}

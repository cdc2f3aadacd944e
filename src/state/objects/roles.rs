//! Stores the default roles and bindings (`api::rbac::defaults`): creates them in a new cluster, and reconciles them in
//! an existing one.

use futures::future::try_join_all;

use super::{Registry, WriteOptions};
use phalanx_api::rbac::defaults;
use phalanx_api::{Object, Status, meta};

impl Registry {
    /// Idempotent. Keeps what users have added to these roles, and does not touch roles that opt out of updates.
    pub(super) async fn ensure_roles(&self) -> Result<(), Status> {
        // Concurrently, so that the store writes them to disk in one batch.
        try_join_all(defaults::objects().into_iter().map(|wanted| self.ensure_role(wanted))).await.map(drop)
    }

    async fn ensure_role(&self, wanted: Object) -> Result<(), Status> {
        let kind = self.kind_of(&wanted).ok_or_else(Status::unknown_resource)?;
        let namespace = Some(meta::namespace(&wanted)).filter(|namespace| !namespace.is_empty()).map(str::to_owned);
        let (namespace, name) = (namespace.as_deref(), meta::name(&wanted).to_owned());
        let options = WriteOptions::default();
        let written = match self.get_local(&kind, namespace, &name).await {
            Ok(present) => match defaults::updated(&present, &wanted) {
                Some(next) => self.update(&kind, namespace, &name, None, next, &options).await,
                None => return Ok(()),
            },
            Err(status) if status.http_code() == 404 => self.create(&kind, namespace, wanted, &options).await,
            Err(status) => return Err(status),
        };
        match written {
            // Another server won the race, or a user's edit prevents reconciliation. Neither should block startup.
            Err(status) if status.http_code() < 500 => {
                tracing::debug!(kind = kind.kind, name, %status, "left a default role unchanged");
                Ok(())
            }
            result => result.map(drop),
        }
    }
}

//! The default roles and bindings (`api::rbac::defaults`) in the store: made in a new cluster, and completed in one that has them already.

use futures::future::try_join_all;

use super::{Registry, WriteOptions};
use phalanx_api::rbac::defaults;
use phalanx_api::{Object, Status, meta};

impl Registry {
    /// Repeating it changes nothing. What people have added to these roles stays, and one that is not to be updated stays whole.
    pub(super) async fn ensure_roles(&self) -> Result<(), Status> {
        // All at once: the store writes them to its disk together.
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
            // Another server was faster, or a person has made something of it that cannot be completed. Nothing else waits for it.
            Err(status) if status.http_code() < 500 => {
                tracing::debug!(kind = kind.kind, name, %status, "a default role is left as it is");
                Ok(())
            }
            result => result.map(drop),
        }
    }
}

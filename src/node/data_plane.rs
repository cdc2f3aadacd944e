//! The actor `data-plane`, which stands for the process that serves Ingress and DNS.
//!
//! The actor exits when that process fails, and its restart starts a new one. The process outlives the actor.
use std::sync::Arc;

use phalanx_actors::{Actor, Ctx, Exit};
use phalanx_network::data_plane::DataPlane;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

#[derive(Clone)]
pub(crate) struct DataPlaneActor {
    pub plane: Arc<dyn DataPlane>,
    /// Encodes the updates. Actors share threads that must not be blocked.
    pub runtime: Handle,
}

impl Actor for DataPlaneActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let plane = self.plane.clone();
        let supervising = AbortOnDropHandle::new(self.runtime.spawn(async move { plane.supervise().await }));

        ctx.pipe(supervising, |_, ended, ctx| {
            let why = ended.map_or_else(|panic| panic.to_string(), |error| error.to_string());
            ctx.stop(Exit::Error(why));
        });
        Ok(())
    }
}

//! A cart is a sharded actor: one for each key, on whichever node has its shard.
//!
//! Its state is small, so it is saved in the cluster's own store. A save beyond `STATE_BYTES_MAX` (64 KiB) fails.

use std::collections::BTreeMap;

use phalanx::actors::{Actor, Ctx, Exit, Handler, Instance, Reply};
use serde::{Deserialize, Serialize};

use super::service::{Receipt, trace};

/// The items of a cart, by the id of the request that added each.
pub type Items = BTreeMap<u64, String>;

pub struct Cart {
    instance: Instance,
    items: Items,
}

/// Adds an item, unless this request has added one already.
#[derive(Serialize, Deserialize)]
pub struct Add {
    pub request: u64,
    pub item: String,
}

/// Returns the items.
#[derive(Serialize, Deserialize)]
pub struct List;

phalanx::remote_actor!(Cart { Add => Receipt, List => Items });

impl Cart {
    pub fn new(instance: Instance) -> Self {
        trace(&instance, "started");
        Self { instance, items: Items::new() }
    }
}

impl Actor for Cart {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.instance.restore(ctx, |cart: &mut Self, items: Items| cart.items = items);
        Ok(())
    }
}

impl Handler<Add> for Cart {
    fn handle(&mut self, Add { request, item }: Add, ctx: &mut Ctx<Self>) -> Reply<Receipt> {
        self.items.entry(request).or_insert(item);
        // The reply is sent only after the items are on disk on a majority of servers.
        self.instance.persist(ctx, &self.items, Receipt::of(&self.instance))
    }
}

impl Handler<List> for Cart {
    fn handle(&mut self, _: List, _: &mut Ctx<Self>) -> Reply<Items> {
        self.items.clone().into()
    }
}

impl Drop for Cart {
    fn drop(&mut self) {
        trace(&self.instance, "stopped");
    }
}

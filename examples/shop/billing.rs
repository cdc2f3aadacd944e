//! Billing is a singleton: one actor in the cluster.
//!
//! Its state grows without limit, so it belongs in your own database, for which a file stands in here. A process that
//! was paused can still send a write after its successor has started, so the database checks the fencing token.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::PathBuf;

use phalanx::actors::{Actor, Ctx, Handler, Instance, Reply};
use serde::{Deserialize, Serialize};

use super::service::{Receipt, trace};

pub struct Billing {
    instance: Instance,
    ledger: Ledger,
}

/// Records a payment, unless this request has recorded one already.
#[derive(Serialize, Deserialize)]
pub struct Charge {
    pub request: u64,
    pub cents: u32,
}

phalanx::remote_actor!(Billing { Charge => Result<Receipt, String> });

impl Billing {
    pub fn new(instance: Instance, ledger: Ledger) -> Self {
        trace(&instance, "started");
        Self { instance, ledger }
    }
}

impl Actor for Billing {}

impl Handler<Charge> for Billing {
    fn handle(&mut self, Charge { request, cents }: Charge, ctx: &mut Ctx<Self>) -> Reply<Result<Receipt, String>> {
        let (ledger, entry) = (self.ledger.clone(), Entry { token: self.instance.token(), request, cents });
        let (reply, replier) = ctx.defer();
        // A handler must not block. `wait` holds back the next message until the write is done.
        ctx.wait(tokio::task::spawn_blocking(move || ledger.append(&entry)), |billing, written, _| {
            replier.reply(match written.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => Ok(Receipt::of(&billing.instance)),
                Err(error) => Err(format!("cannot write to the ledger: {error}")),
            });
        });
        reply
    }
}

impl Drop for Billing {
    fn drop(&mut self) {
        trace(&self.instance, "stopped");
    }
}

/// The database: an append-only file with one JSON object on each line.
#[derive(Clone)]
pub struct Ledger(pub PathBuf);

#[derive(Serialize, Deserialize)]
pub struct Entry {
    pub token: u64,
    pub request: u64,
    pub cents: u32,
}

impl Ledger {
    /// Appends an entry, unless a later instance has written or the request is recorded. In SQL:
    ///
    /// ```sql
    /// BEGIN;
    /// UPDATE fence SET token = $1 WHERE name = 'billing' AND token <= $1;  -- roll back if no row matches
    /// INSERT INTO payments (request, cents) VALUES ($2, $3) ON CONFLICT (request) DO NOTHING;
    /// COMMIT;
    /// ```
    fn append(&self, new: &Entry) -> io::Result<()> {
        let (mut file, entries) = self.lock()?;
        if entries.iter().any(|entry| entry.token > new.token) {
            return Err(io::Error::other("this instance is fenced: billing has moved to another node"));
        }
        if !entries.iter().any(|entry| entry.request == new.request) {
            file.write_all(format!("{}\n", serde_json::to_string(new)?).as_bytes())?;
        }
        file.sync_data()
    }

    pub fn entries(&self) -> io::Result<Vec<Entry>> {
        Ok(self.lock()?.1)
    }

    /// Locks the file until it is dropped, and reads it.
    fn lock(&self) -> io::Result<(File, Vec<Entry>)> {
        let file = File::options().read(true).append(true).create(true).open(&self.0)?;
        file.lock()?;
        let entries = serde_json::Deserializer::from_reader(BufReader::new(&file)).into_iter::<Entry>();
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        Ok((file, entries))
    }
}

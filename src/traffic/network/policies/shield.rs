//! A copy of the policy table that only this process can delete. It keeps policies enforced while the main table is
//! missing.
//!
//! The kernel deletes it when this process exits, so the main table is the one that persists. It needs Linux 5.12.
//! Established connections pass with a single check.
use std::collections::BTreeMap;

use ipnet::Ipv4Net;

use super::core::Plan;
use super::{Family, Ip, NftError, Socket, Table, change, make};
use crate::nft::Batch;

/// The prefix of the table names; the node's range follows. It deliberately does not match the names that are deleted
/// for a removed node.
const PREFIX: &str = "phalanx-shield-of-";

#[derive(Debug)]
pub(super) struct Shield {
    name: String,
    /// The socket that owns the tables.
    socket: Socket,
    /// The content of the tables. `None` if they must be created.
    known: Option<BTreeMap<Ip, Plan>>,
}

impl Shield {
    /// Opens the shield in the current network namespace, for the node with this range. Changes nothing.
    pub fn open(range: Ipv4Net) -> Result<Self, NftError> {
        Ok(Self { name: format!("{PREFIX}{}", range.network()), socket: Socket::open()?, known: None })
    }

    /// Whether the shield is complete, so that no forbidden traffic can have passed.
    pub fn holds(&self) -> bool {
        self.known.is_some()
    }

    /// Applies these plans. On failure the shield is removed, so that it does not block traffic that is now allowed.
    pub fn follow(&mut self, plans: &BTreeMap<Ip, Plan>) {
        let written = match self.known.take() {
            Some(known) if known == *plans => Ok(()),
            Some(known) => self.write(&known, plans).or_else(|_| self.make(plans)),
            None => self.make(plans),
        };
        match written {
            Ok(()) => self.known = Some(plans.clone()),
            Err(error) => {
                tracing::debug!(%error, "cannot protect the network policy table; it will be recreated if another program deletes it");
                // If creating it failed, there is most likely nothing to delete.
                let _ = self.write_all(plans.keys(), |_, _| {});
            }
        }
    }

    fn table(&self, ip: Ip) -> Table {
        Table::new(if ip == Ip::V4 { Family::Ipv4 } else { Family::Ipv6 }, self.name.clone())
    }

    /// Creates the tables, replacing any existing ones.
    fn make(&mut self, plans: &BTreeMap<Ip, Plan>) -> Result<(), NftError> {
        let there = self.socket.tables()?;
        let made = plans.iter().filter(|(ip, plan)| !plan.is_empty() || there.contains(&self.table(**ip)));
        let made: Vec<Ip> = made.map(|(ip, _)| *ip).collect();
        self.write_all(made.iter(), |batch, (ip, table)| {
            if let Some(plan) = plans.get(&ip).filter(|plan| !plan.is_empty()) {
                begin(batch, table, ip, plan);
            }
        })
    }

    /// Deletes the tables and writes their replacements in one transaction.
    fn write_all<'a>(
        &mut self,
        families: impl Iterator<Item = &'a Ip>,
        rewrite: impl Fn(&mut Batch, (Ip, &Table)),
    ) -> Result<(), NftError> {
        let mut batch = Batch::new();
        for ip in families {
            let table = self.table(*ip);
            batch.delete_table(&table);
            rewrite(&mut batch, (*ip, &table));
        }
        self.socket.commit(batch)
    }

    fn write(&mut self, known: &BTreeMap<Ip, Plan>, plans: &BTreeMap<Ip, Plan>) -> Result<(), NftError> {
        let mut batch = Batch::new();
        for (ip, plan) in plans {
            let table = self.table(*ip);
            match (known.get(ip).filter(|known| !known.is_empty()), plan.is_empty()) {
                (Some(known), false) => change(&mut batch, &table, *ip, known, plan),
                (Some(_), true) => batch.delete_table(&table),
                (None, false) => begin(&mut batch, &table, *ip, plan),
                (None, true) => {}
            }
        }
        self.socket.commit(batch)
    }
}

fn begin(batch: &mut Batch, table: &Table, ip: Ip, plan: &Plan) {
    batch.add_own_table(table);
    make(batch, table, ip, false);
    change(batch, table, ip, &Plan::default(), plan);
}

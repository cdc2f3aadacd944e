//! An nftables transaction: messages that the kernel applies all together or not at all.
use std::collections::BTreeSet;

use super::rule::Rule;
use super::set::{Element, Set, Verdict};
use super::wire::{Attributes, Message, Writer, messages};

/// The address family of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Family {
    /// IPv4 and IPv6.
    Inet,
    Ipv4,
    Ipv6,
}

impl Family {
    pub(super) fn number(self) -> u8 {
        match self {
            Self::Inet => 1,
            Self::Ipv4 => 2,
            Self::Ipv6 => 10,
        }
    }

    pub(super) fn of(number: u8) -> Option<Self> {
        [Self::Inet, Self::Ipv4, Self::Ipv6].into_iter().find(|family| family.number() == number)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Table {
    pub family: Family,
    pub name: String,
}

impl Table {
    pub fn new(family: Family, name: impl Into<String>) -> Self {
        Self { family, name: name.into() }
    }
}

/// The type of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Filter,
    /// Sees only the first packet of each connection.
    Nat,
}

/// A netfilter hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

/// The hook registration of a base chain. The chain's policy is to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    pub kind: Kind,
    pub hook: Hook,
    /// Lower priorities run first: DNAT is at -100, filters are at 0, and SNAT is at 100.
    pub priority: i32,
}

// The subsystem and the message types.
pub(super) const NFTABLES: u16 = 10 << 8;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = NFTABLES;
const DELETE_TABLE: u16 = NFTABLES | 2;
const NEW_CHAIN: u16 = NFTABLES | 3;
const DELETE_CHAIN: u16 = NFTABLES | 5;
const NEW_RULE: u16 = NFTABLES | 6;
const DELETE_RULE: u16 = NFTABLES | 8;
const NEW_SET: u16 = NFTABLES | 9;
const DELETE_SET: u16 = NFTABLES | 11;
const NEW_ELEMENTS: u16 = NFTABLES | 12;
const DELETE_ELEMENTS: u16 = NFTABLES | 14;

pub(super) const REQUEST: u16 = 1;
const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;

/// The size limit of the elements in one message. Their list is one attribute of at most 64 KiB, and an element can
/// take 1 KiB.
const ELEMENTS_BYTES_MAX: usize = 60 * 1024;

/// The sequence number of a batch's first message. The kernel repeats sequence numbers in its notifications, and other
/// programs start with low ones, so a notification shows whether Phalanx made the change.
const FIRST: u32 = 0x7068_0000;
/// The bits of the sequence number that are the same in all batches.
const OURS: u32 = 0xff00_0000;

/// Whether this sequence number belongs to a batch of Phalanx.
pub(super) fn is_of_batch(seq: u32) -> bool {
    seq & OURS == FIRST & OURS
}

/// Table changes that are applied atomically, in the order in which they were added.
#[derive(Clone, Debug)]
pub struct Batch {
    writer: Writer,
    seq: u32,
}

impl Default for Batch {
    fn default() -> Self {
        Self::new()
    }
}

impl Batch {
    pub fn new() -> Self {
        let mut batch = Self { writer: Writer::default(), seq: FIRST };
        batch.frame(BATCH_BEGIN);
        batch
    }

    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.seq == FIRST + 1
    }

    /// Creates a table unless it exists.
    pub fn add_table(&mut self, table: &Table) {
        self.message(NEW_TABLE, CREATE, table, |_| {});
    }

    /// Creates a table that only this socket can change, and that is deleted with it. Needs Linux 5.12.
    pub fn add_own_table(&mut self, table: &Table) {
        const FLAGS: u16 = 2;
        const OWNER: u32 = 2;
        self.message(NEW_TABLE, CREATE, table, |w| w.u32(FLAGS, OWNER));
    }

    /// Deletes a table and its content. Succeeds if it does not exist.
    pub fn delete_table(&mut self, table: &Table) {
        self.add_table(table);
        self.message(DELETE_TABLE, 0, table, |_| {});
    }

    /// Creates a chain unless it exists. With `base` it is attached to a hook; otherwise it is a jump target.
    pub fn add_chain(&mut self, table: &Table, name: &str, base: Option<Base>) {
        self.message(NEW_CHAIN, CREATE, table, |w| {
            w.text(3, name);
            let Some(base) = base else { return };
            let hook = match base.hook {
                Hook::Prerouting => 0,
                Hook::Input => 1,
                Hook::Forward => 2,
                Hook::Output => 3,
                Hook::Postrouting => 4,
            };
            w.nest(4, |w| {
                w.u32(1, hook);
                w.bytes(2, &base.priority.to_be_bytes());
            });
            w.text(7, if base.kind == Kind::Nat { "nat" } else { "filter" });
        });
    }

    /// Deletes a chain and its rules. Nothing may refer to it.
    pub fn delete_chain(&mut self, table: &Table, name: &str) {
        self.message(DELETE_CHAIN, 0, table, |w| w.text(3, name));
    }

    /// Deletes all rules of a chain.
    pub fn flush_chain(&mut self, table: &Table, name: &str) {
        self.message(DELETE_RULE, 0, table, |w| w.text(2, name));
    }

    /// Deletes one rule of a chain by its handle.
    pub fn delete_rule(&mut self, table: &Table, chain: &str, number: u64) {
        self.message(DELETE_RULE, 0, table, |w| {
            w.text(2, chain);
            w.u64(3, number);
        });
    }

    /// Appends a rule to a chain. The chains and sets that it refers to must exist, or come earlier in this batch.
    pub fn add_rule(&mut self, table: &Table, chain: &str, rule: &Rule) {
        const EXPRESSIONS: u16 = 4;
        self.message(NEW_RULE, CREATE | APPEND, table, |w| {
            w.text(2, chain);
            w.nest(EXPRESSIONS, |w| w.0.extend_from_slice(&rule.expressions.0));
        });
    }

    /// Inserts a rule directly before the one with this handle.
    pub(crate) fn insert_rule(&mut self, table: &Table, chain: &str, before: u64, rule: &Rule) {
        const EXPRESSIONS: u16 = 4;
        const POSITION: u16 = 6;
        self.message(NEW_RULE, CREATE, table, |w| {
            w.text(2, chain);
            w.u64(POSITION, before);
            w.nest(EXPRESSIONS, |w| w.0.extend_from_slice(&rule.expressions.0));
        });
    }

    /// Creates a set or map. An existing one must have the same definition.
    pub fn add_set(&mut self, table: &Table, set: &Set) {
        let id = self.seq;
        self.message(NEW_SET, CREATE, table, |w| set.write(w, id));
    }

    /// Deletes a set that no rule refers to.
    pub fn delete_set(&mut self, table: &Table, name: &str) {
        self.message(DELETE_SET, 0, table, |w| w.text(2, name));
    }

    /// Adds elements. An existing element must be identical; to change one, delete it first in the same batch.
    pub fn add_elements<'e>(&mut self, table: &Table, set: &str, elements: impl IntoIterator<Item = &'e Element>) {
        self.elements(NEW_ELEMENTS, CREATE, table, set, elements);
    }

    /// Deletes elements, all of which must exist.
    pub fn delete_elements<'e>(&mut self, table: &Table, set: &str, elements: impl IntoIterator<Item = &'e Element>) {
        self.elements(DELETE_ELEMENTS, 0, table, set, elements);
    }

    fn elements<'e>(
        &mut self,
        kind: u16,
        flags: u16,
        table: &Table,
        set: &str,
        elements: impl IntoIterator<Item = &'e Element>,
    ) {
        const ELEMENTS: u16 = 3;
        let mut elements = elements.into_iter().peekable();
        while elements.peek().is_some() {
            self.message(kind, flags, table, |w| {
                w.text(2, set);
                w.nest(ELEMENTS, |w| {
                    let start = w.0.len();
                    while w.0.len() - start < ELEMENTS_BYTES_MAX {
                        let Some(element) = elements.next() else { break };
                        element.write(w);
                    }
                });
            });
        }
    }

    /// Appends a message. The first attribute is always the table's name.
    fn message(&mut self, kind: u16, flags: u16, table: &Table, body: impl FnOnce(&mut Writer)) {
        self.writer.message(kind, REQUEST | flags, self.seq, table.family.number(), 0, |w| {
            w.text(1, &table.name);
            body(w);
        });
        self.seq += 1;
    }

    fn frame(&mut self, kind: u16) {
        self.writer.message(kind, REQUEST, self.seq, 0, NFTABLES >> 8, |_| {});
        self.seq += 1;
    }

    /// Returns the encoded batch, which must be sent as one datagram.
    pub fn finish(mut self) -> Vec<u8> {
        self.frame(BATCH_END);
        self.writer.0
    }
}

/// Finds, from the kernel's notifications, the tables in which another program has deleted something. A new chain
/// counts too, because it may drop unknown traffic.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    /// The tables affected by the transaction that is being reported.
    present: BTreeSet<Table>,
}

impl Deletions {
    /// Returns the tables damaged by the transactions that end in this datagram. Only a transaction's last notification
    /// reliably identifies its author.
    pub fn by_others(&mut self, notices: &[u8]) -> BTreeSet<Table> {
        const NEW_GENERATION: u16 = NFTABLES | 15;
        const DELETIONS: [u16; 6] = [DELETE_TABLE, DELETE_CHAIN, DELETE_RULE, DELETE_SET, DELETE_ELEMENTS, NEW_CHAIN];
        let mut found = BTreeSet::new();
        for notice in messages(notices) {
            if notice.kind == NEW_GENERATION {
                let deleted = std::mem::take(&mut self.present);
                if !is_of_batch(notice.seq) {
                    found.extend(deleted);
                }
            } else if DELETIONS.contains(&notice.kind) {
                let table = Family::of(notice.family()).zip(notice.attributes().text(1));
                self.present.extend(table.map(|(family, name)| Table { family, name }));
            }
        }
        found
    }
}

/// Describes the message with this sequence number in a finished batch, for error messages.
pub(super) fn describe(batch: &[u8], seq: u32) -> String {
    let found = messages(batch).find(|message| message.seq == seq);
    found.map_or_else(|| "the change".to_owned(), |message| describe_message(&message))
}

fn describe_message(message: &Message<'_>) -> String {
    let text = |kind| message.attributes().text(kind).unwrap_or_default();
    let what = match message.kind {
        NEW_TABLE => "to create the table".to_owned(),
        DELETE_TABLE => "to delete the table".to_owned(),
        NEW_CHAIN => format!("to create the chain {} in table", text(3)),
        DELETE_CHAIN => format!("to delete the chain {} from table", text(3)),
        NEW_RULE => format!("a rule ({}) of the chain {} in table", expressions(message), text(2)),
        DELETE_RULE => format!("to delete rules of the chain {} in table", text(2)),
        NEW_SET => format!("to create the set {} in table", text(2)),
        DELETE_SET => format!("to delete the set {} from table", text(2)),
        NEW_ELEMENTS => format!("new elements of the set {} in table", text(2)),
        DELETE_ELEMENTS => format!("to delete elements of the set {} in table", text(2)),
        _ => return "the change".to_owned(),
    };
    format!("{what} {}", text(1))
}

fn expressions(message: &Message<'_>) -> String {
    let names: Vec<String> =
        message.attributes().nested(4).filter_map(|(_, expression)| Attributes(expression).text(1)).collect();
    names.join(", ")
}

impl Verdict {
    /// The target chain of a jump or goto.
    pub fn chain(&self) -> Option<&str> {
        match self {
            Self::Jump(chain) | Self::Goto(chain) => Some(chain),
            Self::Accept | Self::Drop | Self::Return => None,
        }
    }
}

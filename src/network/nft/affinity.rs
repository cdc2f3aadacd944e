//! Rules by which a client goes where it went before, without anybody but the kernel knowing.
//!
//! ```text
//! clients   service's fields . source                    ──▶ address . port       a map that rules write, see `Set::timeouts`
//! members   service's fields . address . port                                      who may still be gone to; written by us
//! ```
//! The kernel's rules for one connection, in this order: [`Rule::stay`], [`Rule::return_to`], [`Rule::forget`], [`Rule::remember`], and whatever leads to
//! the place that was remembered.
use std::time::Duration;

use super::rule::{Field, KEY, Rule};

/// What is remembered of a service's clients, and where.
#[derive(Clone, Copy, Debug)]
pub struct Memory<'a> {
    /// What says which service is asked.
    pub service: &'a [Field],
    pub clients: &'a str,
    pub members: &'a str,
    /// For how long after its last connection.
    pub lasts: Duration,
}

impl Memory<'_> {
    /// What says which client of which service it is.
    fn client(&self) -> Vec<Field> {
        self.service.iter().copied().chain([Field::Source]).collect()
    }
}

/// Beyond the longest key: two addresses of IPv6, a protocol and a port.
const PLACE: u32 = KEY + 10;
/// Beyond the longest place, an address of IPv6 and a port: the last register.
const MARK: u32 = KEY + 15;
/// What a rule does with an element.
const UPDATE: u32 = 1;
const DELETE: u32 = 2;

impl Rule {
    /// A client that has a place keeps it for another while.
    #[must_use]
    pub fn stay(self, memory: &Memory<'_>) -> Self {
        // Only the time changes: what the map has stays. An element that has just vanished would come back with the wrong place, and nobody is a
        // member there.
        self.recall(memory).load_own_place().change(memory, UPDATE)
    }

    /// Sends a client that has a place there.
    #[must_use]
    pub fn return_to(self, memory: &Memory<'_>) -> Self {
        self.recall(memory).dnat_from(&memory.client(), memory.clients)
    }

    /// Forgets the place of a client: nobody is there any more.
    #[must_use]
    pub fn forget(self, memory: &Memory<'_>) -> Self {
        self.load_own_place().change(memory, DELETE)
    }

    /// Remembers the place that the map has for these fields together.
    #[must_use]
    pub fn remember(self, memory: &Memory<'_>, fields: &[Field], map: &str) -> Self {
        self.load_place(fields, map, PLACE).change(memory, UPDATE)
    }

    /// Goes on if the client has a place and somebody is there.
    fn recall(self, memory: &Memory<'_>) -> Self {
        let address = self.ip.length() / 4;
        let service = memory.service.iter().map(|field| if *field == Field::Destination { address } else { 1 });
        // It takes the place of the source in the key, so that the key of the members is complete.
        let place = KEY + service.sum::<u32>();
        self.load_place(&memory.client(), memory.clients, place).lookup(memory.members, None, false)
    }

    /// Puts the place that the map has for these fields into registers from this one on, for a key or for another map.
    ///
    /// `nft` cannot read a rule that uses there what comes from a map: it takes that for something without a length, and aborts, whatever else it was
    /// to list. So the first register gets its value once more, from the packet's mark, and `nft` takes the others for the source that was there
    /// before: it shows `meta mark . ip saddr` for the place. The mark has its own value again before anything can end the rule.
    fn load_place(mut self, fields: &[Field], map: &str, place: u32) -> Self {
        // As long as what follows a place's first register, whichever the family.
        self.load(Field::Source, place + 1);
        let mut rule = self.load_all(fields).lookup(map, Some(place), false);
        rule.load(Field::Mark, MARK);
        rule.store_mark(place);
        rule.load(Field::Mark, place);
        rule.store_mark(MARK);
        rule
    }

    /// The client's own address and port, for changes that do not use the place: the kernel wants one with each.
    fn load_own_place(mut self) -> Self {
        let port = PLACE + self.load(Field::Source, PLACE);
        self.load(Field::SourcePort, port);
        self
    }

    /// Changes the client's element; its place is in the registers from [`PLACE`] on.
    fn change(self, memory: &Memory<'_>, how: u32) -> Self {
        let mut rule = self.load_all(&memory.client());
        rule.add("dynset", |w| {
            w.text(1, memory.clients);
            w.u32(3, how);
            w.u32(4, KEY);
            w.u32(5, PLACE);
            if how == UPDATE {
                w.u64(6, u64::try_from(memory.lasts.as_millis()).unwrap_or(u64::MAX));
            }
        });
        rule
    }
}

//! Rules for client IP session affinity, kept entirely in the kernel.
//!
//! ```text
//! clients   service's fields . source                    ──▶ address . port       a map that rules write, see `Set::timeouts`
//! members   service's fields . address . port                                      the valid endpoints, written by Phalanx
//! ```
//! A connection passes these rules in order: [`Rule::stay`], [`Rule::return_to`], [`Rule::forget`], [`Rule::remember`],
//! and [`Rule::return_to`] again.
use std::time::Duration;

use super::rule::{Field, KEY, Rule};

/// The maps and settings that record each client's endpoint.
#[derive(Clone, Copy, Debug)]
pub struct Memory<'a> {
    /// The fields that identify the Service.
    pub service: &'a [Field],
    pub clients: &'a str,
    pub members: &'a str,
    /// How long an entry lasts after the client's last connection.
    pub lasts: Duration,
}

impl Memory<'_> {
    /// The fields that identify a client of a Service.
    fn client(&self) -> Vec<Field> {
        self.service.iter().copied().chain([Field::Source]).collect()
    }
}

/// The first register after the longest key: two IPv6 addresses, a protocol and a port.
const PLACE: u32 = KEY + 10;
/// The last register, after the longest endpoint (an IPv6 address and a port).
const MARK: u32 = KEY + 15;
/// The operations that a rule can perform on an element.
const UPDATE: u32 = 1;
const DELETE: u32 = 2;

impl Rule {
    /// Refreshes the timeout of a client that has a valid endpoint.
    #[must_use]
    pub fn stay(self, memory: &Memory<'_>) -> Self {
        // An update changes only the timeout and keeps the stored endpoint. An element that has just expired would be
        // recreated with the client's own address, which is never a valid endpoint.
        self.recall(memory).load_own_place().change(memory, UPDATE)
    }

    /// Sends a client to its endpoint, if it has a valid one.
    #[must_use]
    pub fn return_to(self, memory: &Memory<'_>) -> Self {
        self.recall(memory).dnat_from(&memory.client(), memory.clients)
    }

    /// Deletes a client's entry, whose endpoint is no longer valid.
    #[must_use]
    pub fn forget(self, memory: &Memory<'_>) -> Self {
        self.load_own_place().change(memory, DELETE)
    }

    /// Records the endpoint that `map` has for these fields as the client's endpoint.
    #[must_use]
    pub fn remember(self, memory: &Memory<'_>, fields: &[Field], map: &str) -> Self {
        self.load_place(fields, map, PLACE).change(memory, UPDATE)
    }

    /// Matches if the client has an endpoint and that is still valid.
    fn recall(self, memory: &Memory<'_>) -> Self {
        let address = self.ip.length() / 4;
        let service = memory.service.iter().map(|field| if *field == Field::Destination { address } else { 1 });
        // The endpoint replaces the source in the key, which completes the key of the members set.
        let place = KEY + service.sum::<u32>();
        self.load_place(&memory.client(), memory.clients, place).lookup(memory.members, None, false)
    }

    /// Loads the endpoint that `map` has for these fields into the registers from `place` on, for use in a key or
    /// another map.
    ///
    /// `nft` aborts its whole listing on a rule that uses a map result in that way, because it assumes a length of
    /// zero. As a workaround, the first register is reloaded through the packet mark, and `nft` takes the others for
    /// the source address that was there before: it shows the endpoint as `meta mark . ip saddr`. The mark is restored
    /// before anything can end the rule.
    fn load_place(mut self, fields: &[Field], map: &str, place: u32) -> Self {
        // The source address is exactly as long as the rest of an endpoint, in either family.
        self.load(Field::Source, place + 1);
        let mut rule = self.load_all(fields).lookup(map, Some(place), false);
        rule.load(Field::Mark, MARK);
        rule.store_mark(place);
        rule.load(Field::Mark, place);
        rule.store_mark(MARK);
        rule
    }

    /// Loads the client's own address and port as a dummy value. The kernel requires one even for operations that
    /// ignore it.
    fn load_own_place(mut self) -> Self {
        let port = PLACE + self.load(Field::Source, PLACE);
        self.load(Field::SourcePort, port);
        self
    }

    /// Updates or deletes the client's element. The endpoint is in the registers from [`PLACE`] on.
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

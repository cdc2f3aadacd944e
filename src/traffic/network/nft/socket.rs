//! The netlink socket: sends batches and reads dumps. This is the only part of the module that does I/O.
//!
//! The kernel processes a request during `send`, and produces the next part of a dump during `recv`. A reply that is
//! not there at that point was dropped for lack of memory or buffer space and will never arrive. The socket therefore
//! never waits, and it ignores late replies to earlier requests.
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};

use super::batch::{Batch, Family, NFTABLES, REQUEST, Table, describe, is_of_batch};
use super::rule::Listed;
use super::set::Element;
use super::wire::{Attributes, Message, Writer, messages, u32_at};
use crate::kernel::{self, SockProtocol};

/// The largest datagram that the kernel sends.
const DATAGRAM_MAX: usize = 64 * 1024;
/// The receive buffer for the errors of a rejected batch. The excess is lost, but the first errors are the ones that
/// matter.
const ANSWERS_MAX: usize = 1024 * 1024;
/// The number of attempts to read a dump that changes concurrently.
const LIST_ATTEMPTS: u32 = 20;

const ERROR: u16 = 2;
const DONE: u16 = 3;
/// `NLM_F_DUMP`: request all objects.
pub(crate) const ROOT_AND_MATCH: u16 = 0x300;
/// `NLM_F_ACK`: request an acknowledgement on success.
pub(crate) const ACKNOWLEDGE: u16 = 4;
const INTERRUPTED: u16 = 0x10;

#[derive(Debug, thiserror::Error)]
pub enum NftError {
    #[error("cannot reach the kernel's packet filter: {0}")]
    Socket(#[from] io::Error),
    #[error("the kernel's packet filter refused {what}: {}", reason(*errno))]
    Refused { what: String, errno: Errno },
    #[error("the packet filter's rules change faster than they can be read; try again")]
    Restless,
}

impl NftError {
    /// Whether the error is `ENOENT`.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { errno: Errno::ENOENT, .. })
    }
}

impl From<Errno> for NftError {
    fn from(errno: Errno) -> Self {
        Self::Socket(errno.into())
    }
}

fn reason(errno: Errno) -> String {
    match errno {
        Errno::EPERM => "this needs the capability CAP_NET_ADMIN".to_owned(),
        Errno::ENOENT => {
            "it or an object that it refers to does not exist (or this kernel lacks the nftables module for it)"
                .to_owned()
        }
        Errno::EEXIST => "a different object with this name or key exists".to_owned(),
        Errno::EBUSY => "it is in use".to_owned(),
        Errno::EOPNOTSUPP => "this kernel does not support that".to_owned(),
        Errno::ENOBUFS => "its reply was lost for lack of buffer space".to_owned(),
        other => other.desc().to_owned(),
    }
}

/// A socket for the packet filter of the network namespace in which it was opened, regardless of which thread uses it.
///
/// Calls block only while the kernel processes a batch: a few milliseconds, or a second for 100,000 elements.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    seq: u32,
}

impl Socket {
    /// # Errors
    /// [`NftError::Socket`] if the kernel has no netfilter or the open file limit is reached.
    pub fn open() -> Result<Self, NftError> {
        Ok(Self::to(SockProtocol::NetlinkNetFilter)?)
    }

    /// Opens a socket for another netlink protocol.
    pub(crate) fn to(part: SockProtocol) -> io::Result<Self> {
        Ok(Self { fd: kernel::netlink(part, ANSWERS_MAX)?, seq: 0 })
    }

    /// Applies a batch atomically.
    ///
    /// # Errors
    /// [`NftError::Refused`] names the part that the kernel rejected.
    pub fn commit(&mut self, batch: Batch) -> Result<(), NftError> {
        if batch.is_empty() {
            return Ok(());
        }
        let bytes = batch.finish();
        self.send(&bytes)?;
        // The kernel has finished when `send` returns, and sends no reply on success.
        let mut buffer = vec![0; DATAGRAM_MAX];
        let (mut refused, mut is_lost) = (None, false);
        loop {
            match recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    let mut own = messages(&buffer[..length]).filter(|message| is_of_batch(message.seq));
                    refused = refused.or_else(|| own.find_map(|message| error(&message)));
                }
                Err(Errno::EAGAIN) => break,
                Err(Errno::EINTR) => {}
                // The buffer overflowed, but the errors that fit can still be read.
                Err(Errno::ENOBUFS) => is_lost = true,
                Err(errno) => return Err(errno.into()),
            }
        }
        match refused {
            Some((seq, errno)) => Err(NftError::Refused { what: describe(&bytes, seq), errno }),
            // Only failures get a reply, so a lost reply means a failure.
            None if is_lost => Err(Errno::ENOBUFS.into()),
            None => Ok(()),
        }
    }

    /// Lists the namespace's tables of the families that this module supports.
    ///
    /// # Errors
    /// [`NftError`]
    pub fn tables(&mut self) -> Result<Vec<Table>, NftError> {
        const GET: u16 = NFTABLES | 1;
        let table = |message: &Message<'_>, into: &mut Vec<Table>| {
            let name = message.attributes().text(1);
            into.extend(Family::of(message.family()).zip(name).map(|(family, name)| Table { family, name }));
        };
        self.list("to list tables", GET, 0, |_| {}, table)
    }

    /// The names of a table's chains.
    ///
    /// # Errors
    /// [`NftError`]
    pub fn chains(&mut self, table: &Table) -> Result<Vec<String>, NftError> {
        const GET: u16 = NFTABLES | 4;
        self.names(table, GET, 3)
    }

    /// The rules of a chain, in order.
    pub(crate) fn listed(&mut self, table: &Table, chain: &str) -> Result<Vec<Listed>, NftError> {
        const GET: u16 = NFTABLES | 7;
        let read = |message: &Message<'_>, into: &mut Vec<Listed>| {
            let rule = message.attributes();
            if rule.text(1).as_deref() == Some(&table.name) && rule.text(2).as_deref() == Some(chain) {
                into.extend(Listed::read(rule));
            }
        };
        let ask = |w: &mut Writer| {
            w.text(1, &table.name);
            w.text(2, chain);
        };
        self.list(&format!("to list the chain {chain} of table {}", table.name), GET, table.family.number(), ask, read)
    }

    /// Counts the rules of each chain of a table, including empty chains.
    ///
    /// # Errors
    /// [`NftError`]
    pub fn rules(&mut self, table: &Table) -> Result<BTreeMap<String, usize>, NftError> {
        const GET: u16 = NFTABLES | 7;
        let mut counts: BTreeMap<String, usize> = self.chains(table)?.into_iter().map(|chain| (chain, 0)).collect();
        for chain in self.names(table, GET, 2)? {
            *counts.entry(chain).or_default() += 1;
        }
        Ok(counts)
    }

    /// The names of a table's sets and maps.
    ///
    /// # Errors
    /// [`NftError`]
    pub fn sets(&mut self, table: &Table) -> Result<Vec<String>, NftError> {
        const GET: u16 = NFTABLES | 10;
        self.names(table, GET, 2)
    }

    fn names(&mut self, table: &Table, kind: u16, name: u16) -> Result<Vec<String>, NftError> {
        // Some kernels ignore the filter and list the chains of all tables.
        let read = |message: &Message<'_>, into: &mut Vec<String>| {
            let attributes = message.attributes();
            if attributes.text(1).as_deref() == Some(&table.name) {
                into.extend(attributes.text(name));
            }
        };
        self.list(
            &format!("to list table {}", table.name),
            kind,
            table.family.number(),
            |w| w.text(1, &table.name),
            read,
        )
    }

    /// Lists the elements of a set or map, sorted.
    ///
    /// The kernel dumps a set in parts, each starting at the previous part's offset, and may rehash it in the
    /// background even without writes. Every element that a rehash causes to be skipped makes another appear twice, so
    /// a dump without duplicates is complete.
    ///
    /// # Errors
    /// [`NftError::is_missing`] if there is no such set.
    pub fn elements(&mut self, table: &Table, set: &str) -> Result<Vec<Element>, NftError> {
        let read = |message: &Message<'_>, into: &mut Vec<Element>| {
            into.extend(message.attributes().nested(3).filter_map(|(_, element)| Element::read(Attributes(element))));
        };
        let what = format!("to list the set {set} of table {}", table.name);
        for _ in 0..LIST_ATTEMPTS {
            let mut found = self.list(&what, GET_ELEMENTS, table.family.number(), in_set(table, set), read)?;
            found.sort();
            if found.windows(2).all(|pair| pair[0] != pair[1]) {
                return Ok(found);
            }
        }
        Err(NftError::Restless)
    }

    /// Lists the elements of a map that rules add to, each with its remaining time as the timeout.
    ///
    /// # Errors
    /// [`NftError::is_missing`] if there is no such map.
    pub fn remembered(&mut self, table: &Table, map: &str) -> Result<Vec<Element>, NftError> {
        let read = |message: &Message<'_>, into: &mut Vec<Element>| {
            into.extend(
                message.attributes().nested(3).filter_map(|(_, element)| Element::read_left(Attributes(element))),
            );
        };
        // The map changes constantly. An element that is missed now is seen next time.
        let mut found = self.list(
            &format!("to list the map {map} of table {}", table.name),
            GET_ELEMENTS,
            table.family.number(),
            in_set(table, map),
            read,
        )?;
        found.sort();
        found.dedup_by(|one, other| one.key == other.key);
        Ok(found)
    }

    /// Reads a dump and collects its messages. Retries if it changed meanwhile.
    pub(super) fn list<T>(
        &mut self,
        what: &str,
        kind: u16,
        family: u8,
        ask: impl Fn(&mut Writer),
        read: impl Fn(&Message<'_>, &mut Vec<T>),
    ) -> Result<Vec<T>, NftError> {
        let body = |w: &mut Writer| {
            w.0.extend_from_slice(&[family, 0, 0, 0]);
            ask(w);
        };
        for _ in 0..LIST_ATTEMPTS {
            let (found, is_whole) = self.ask(what, kind, ROOT_AND_MATCH, body, &read)?;
            if is_whole {
                return Ok(found);
            }
        }
        Err(NftError::Restless)
    }

    /// Sends one query, and returns the results and whether the dump was consistent. For a single object, `flags` must
    /// be [`ACKNOWLEDGE`] instead of [`ROOT_AND_MATCH`], so that the reply has an end marker.
    pub(crate) fn ask<T>(
        &mut self,
        what: &str,
        kind: u16,
        flags: u16,
        body: impl FnOnce(&mut Writer),
        read: impl Fn(&Message<'_>, &mut Vec<T>),
    ) -> Result<(Vec<T>, bool), NftError> {
        let request = self.numbered(kind, flags, body);
        let mut found = Vec::new();
        let result = self.converse(&request.0, flags == ROOT_AND_MATCH, &mut |message| read(message, &mut found));
        match result {
            Ok(is_whole) => Ok((found, is_whole)),
            Err(errno) => Err(NftError::Refused { what: what.to_owned(), errno }),
        }
    }

    fn numbered(&mut self, kind: u16, flags: u16, body: impl FnOnce(&mut Writer)) -> Writer {
        self.seq = self.seq.wrapping_add(1);
        let mut request = Writer::default();
        request.packet(kind, REQUEST | flags, self.seq, body);
        request
    }

    /// Sends the request with the current sequence number and passes each reply to `each`. Returns whether the dump was
    /// consistent.
    fn converse(&self, request: &[u8], is_list: bool, each: &mut dyn FnMut(&Message<'_>)) -> Result<bool, Errno> {
        self.send(request)?;
        let mut buffer = vec![0; DATAGRAM_MAX];
        let (mut is_whole, mut is_due) = (true, false);
        loop {
            let length = match recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::MSG_TRUNC | MsgFlags::MSG_DONTWAIT) {
                Ok(length) if length > buffer.len() => return Err(Errno::EMSGSIZE),
                Ok(length) => length,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return Err(Errno::ENOBUFS),
                Err(errno) => return Err(errno),
            };
            for message in messages(&buffer[..length]) {
                if message.seq != self.seq {
                    if message.kind == DONE && std::mem::take(&mut is_due) {
                        self.send(request)?;
                    }
                    continue;
                }
                is_whole &= message.flags & INTERRUPTED == 0;
                match error(&message) {
                    // A socket has one dump at a time, even one abandoned after an error. Resend once that one has been
                    // drained.
                    Some((_, Errno::EBUSY)) if is_list => is_due = true,
                    Some((_, errno)) => return Err(errno),
                    None if matches!(message.kind, DONE | ERROR) => return Ok(is_whole),
                    None => each(&message),
                }
            }
        }
    }

    /// Sends one netfilter change outside of a batch, as conntrack requires.
    pub(super) fn request(&mut self, kind: u16, family: u8, body: impl FnOnce(&mut Writer)) -> Result<(), Errno> {
        self.change(kind, 0, |w| {
            w.0.extend_from_slice(&[family, 0, 0, 0]);
            body(w);
        })
    }

    /// Sends one change and checks its acknowledgement.
    pub(crate) fn change(&mut self, kind: u16, flags: u16, body: impl FnOnce(&mut Writer)) -> Result<(), Errno> {
        let request = self.numbered(kind, ACKNOWLEDGE | flags, body);
        self.converse(&request.0, false, &mut |_| {}).map(drop)
    }

    /// Sends a datagram, and grows the send buffer if necessary: a batch cannot be split.
    fn send(&self, bytes: &[u8]) -> Result<(), Errno> {
        const ROOM: usize = 4096;
        loop {
            match send(self.fd.as_raw_fd(), bytes, MsgFlags::empty()) {
                Ok(_) => return Ok(()),
                Err(Errno::EINTR) => {}
                Err(Errno::EMSGSIZE) => {
                    kernel::grow_send_buffer(&self.fd, bytes.len() + ROOM)?;
                    return send(self.fd.as_raw_fd(), bytes, MsgFlags::empty()).map(drop);
                }
                Err(errno) => return Err(errno),
            }
        }
    }
}

const GET_ELEMENTS: u16 = NFTABLES | 13;

fn in_set(table: &Table, set: &str) -> impl Fn(&mut Writer) {
    move |w| {
        w.text(1, &table.name);
        w.text(2, set);
    }
}

/// The sequence number and errno of an error message, or `None` for any other message.
fn error(message: &Message<'_>) -> Option<(u32, Errno)> {
    const CODE: usize = 4;
    if !matches!(message.kind, ERROR | DONE) || message.body.len() < CODE {
        return None;
    }
    let code = u32_at(message.body, 0).cast_signed();
    (code != 0).then(|| (message.seq, Errno::from_raw(code.wrapping_neg())))
}

#[cfg(test)]
mod tests;

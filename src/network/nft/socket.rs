//! The way to the kernel: sends batches, reads lists. The only part of this module that does I/O.
//!
//! The kernel works while it is asked, and its answer is there when that is over, as is the next part of a list when one was read. What is missing then
//! was lost, for want of memory or room, and never comes. So nobody ever waits for it, and an answer to an earlier question is not taken for one to this.
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket, sockopt,
};

use super::batch::{Batch, Family, NFTABLES, REQUEST, Table, describe, is_of_batch};
use super::rule::Listed;
use super::set::{Element, Verdict};
use super::wire::{Attributes, Message, Writer, messages, u32_at};

/// What the kernel sends at once at most, in bytes.
const DATAGRAM_MAX: usize = 64 * 1024;
/// Room for what the kernel says about a batch that it refuses, in bytes. What does not fit is lost; the first errors are the ones that matter.
const ANSWERS_MAX: usize = 1024 * 1024;
/// How often a list is read anew because somebody changed it meanwhile.
const LIST_ATTEMPTS: u32 = 20;

const ERROR: u16 = 2;
const DONE: u16 = 3;
/// All that there is.
pub(crate) const ROOT_AND_MATCH: u16 = 0x300;
/// Say also that it is done.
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
    /// Whether it is about something that is not there.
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
            "it, or something it names, is not there (or this kernel lacks the nftables module for it)".to_owned()
        }
        Errno::EEXIST => "something else is there by this name or key".to_owned(),
        Errno::EBUSY => "it is in use".to_owned(),
        Errno::EOPNOTSUPP => "this kernel cannot do that".to_owned(),
        Errno::ENOBUFS => "there was no room for its answer".to_owned(),
        other => other.desc().to_owned(),
    }
}

/// A connection to the packet filter of the network namespace in which it was opened, whoever uses it later.
///
/// Calls do not wait for anybody but the kernel, which works on a batch while it is sent: some milliseconds, a second for 100,000 elements.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    seq: u32,
}

impl Socket {
    /// # Errors
    /// [`NftError::Socket`]: the kernel has no netfilter, or no more files may be opened.
    pub fn open() -> Result<Self, NftError> {
        Ok(Self::to(SockProtocol::NetlinkNetFilter)?)
    }

    /// The same to another part of the kernel.
    pub(crate) fn to(part: SockProtocol) -> Result<Self, Errno> {
        let fd = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, part)?;
        // Without the right to this there is less room, which is enough for most.
        let _ = setsockopt(&fd, sockopt::RcvBufForce, &ANSWERS_MAX);
        Ok(Self { fd, seq: 0 })
    }

    /// Carries out all of a batch, or nothing of it.
    ///
    /// # Errors
    /// [`NftError::Refused`] says which part the kernel did not want.
    pub fn commit(&mut self, batch: Batch) -> Result<(), NftError> {
        if batch.is_empty() {
            return Ok(());
        }
        let bytes = batch.finish();
        self.send(&bytes)?;
        // The kernel is done when `send` returns, and silent if all is well.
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
                // More errors than there is room for: those that fitted are still there.
                Err(Errno::ENOBUFS) => is_lost = true,
                Err(errno) => return Err(errno.into()),
            }
        }
        match refused {
            Some((seq, errno)) => Err(NftError::Refused { what: describe(&bytes, seq), errno }),
            // Only what is refused has an answer.
            None if is_lost => Err(Errno::ENOBUFS.into()),
            None => Ok(()),
        }
    }

    /// All tables of this namespace that this module could have made.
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

    /// What the rules of a chain do with packets in the end, in their order: the number of each that has a verdict of its own, and that verdict.
    ///
    /// # Errors
    /// [`NftError`]
    pub fn verdicts(&mut self, table: &Table, chain: &str) -> Result<Vec<(u64, Verdict)>, NftError> {
        Ok(self.listed(table, chain)?.into_iter().filter_map(|rule| Some((rule.number, rule.verdict?))).collect())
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

    /// How many rules each chain of a table has. Those without any are there, too.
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
        // Some kernels list all tables' chains, whatever they are asked.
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

    /// What a set or a map has, in order.
    ///
    /// The kernel tells it in parts, each from the place where the last one ended, and moves elements to a larger hash table in the background,
    /// also when nothing is written. Whoever is passed over by that pushes another one into the next part for a second time, so a list
    /// without a repetition is complete.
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

    /// Elements of a map to which rules add some, each with the time that it has left for its timeout.
    ///
    /// # Errors
    /// [`NftError::is_missing`] if there is no such map.
    pub fn remembered(&mut self, table: &Table, map: &str) -> Result<Vec<Element>, NftError> {
        let read = |message: &Message<'_>, into: &mut Vec<Element>| {
            into.extend(
                message.attributes().nested(3).filter_map(|(_, element)| Element::read_left(Attributes(element))),
            );
        };
        // It changes all the time: what is missed is seen the next time.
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

    /// Asks for a list and puts what each message says into one; anew if it changed meanwhile.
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

    /// One question to any part of the kernel. `false`: what was asked for changed while the answer was read. For a single thing, `flags` has
    /// [`ACKNOWLEDGE`] in place of [`ROOT_AND_MATCH`], so that the answer has an end.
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
        let heard = self.converse(&request.0, flags == ROOT_AND_MATCH, &mut |message| read(message, &mut found));
        match heard {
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

    /// Sends the request with the last number, and hands over each part of the answer. `false`: what was asked for changed meanwhile.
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
                    // The kernel tells one list at a time, also one that was given up after an error: that ends when it has been read.
                    Some((_, Errno::EBUSY)) if is_list => is_due = true,
                    Some((_, errno)) => return Err(errno),
                    None if matches!(message.kind, DONE | ERROR) => return Ok(is_whole),
                    None => each(&message),
                }
            }
        }
    }

    /// One message outside of any batch that changes something, for conntrack's table.
    pub(super) fn request(&mut self, kind: u16, family: u8, body: impl FnOnce(&mut Writer)) -> Result<(), Errno> {
        self.change(kind, 0, |w| {
            w.0.extend_from_slice(&[family, 0, 0, 0]);
            body(w);
        })
    }

    /// The same for other parts of the kernel.
    pub(crate) fn change(&mut self, kind: u16, flags: u16, body: impl FnOnce(&mut Writer)) -> Result<(), Errno> {
        let request = self.numbered(kind, ACKNOWLEDGE | flags, body);
        self.converse(&request.0, false, &mut |_| {}).map(drop)
    }

    /// A batch must be one datagram, which must fit into the socket's buffer.
    fn send(&self, bytes: &[u8]) -> Result<(), Errno> {
        const ROOM: usize = 4096;
        loop {
            match send(self.fd.as_raw_fd(), bytes, MsgFlags::empty()) {
                Ok(_) => return Ok(()),
                Err(Errno::EINTR) => {}
                Err(Errno::EMSGSIZE) => {
                    // Without the right to more than the system's bound, as much as that.
                    let room = bytes.len() + ROOM;
                    setsockopt(&self.fd, sockopt::SndBufForce, &room)
                        .or_else(|_| setsockopt(&self.fd, sockopt::SndBuf, &room))?;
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

/// The number of the message that failed, and why; `None` for what is no error.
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

//! Sets and maps: their types and elements, and the values used in elements and rules.
use std::net::IpAddr;
use std::time::Duration;

use super::rule::Ip;
use super::wire::{Attributes, Writer};

/// The type of a key or of map data. It gives the kernel the length, and `nft list ruleset` the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Type {
    Address(Ip),
    Protocol,
    Port,
    /// A number in host byte order, which `nft` shows as a mark.
    Number,
    Interface,
}

impl Type {
    fn number(self) -> u32 {
        match self {
            Self::Address(Ip::V4) => 7,
            Self::Address(Ip::V6) => 8,
            Self::Protocol => 12,
            Self::Port => 13,
            Self::Number => 19,
            Self::Interface => 41,
        }
    }

    /// The length in bytes, without padding to the register size.
    fn length(self) -> usize {
        match self {
            Self::Address(Ip::V4) | Self::Number => 4,
            Self::Address(Ip::V6) | Self::Interface => 16,
            Self::Protocol => 1,
            Self::Port => 2,
        }
    }
}

/// The maximum number of types in a key or in map data. The kernel allows more, but `nft` packs them into 32 bits at
/// six bits each, and aborts when listing a set with more.
pub const TYPES_MAX: usize = 5;

/// The type number of a concatenation as `nft` encodes it, with six bits per type.
fn concatenated(types: &[Type]) -> u32 {
    debug_assert!(types.len() <= TYPES_MAX, "`nft` cannot list a set of {types:?}");
    types.iter().fold(0, |sum, t| sum << 6 | t.number())
}

fn length(types: &[Type]) -> usize {
    match types {
        [one] => one.length(),
        many => many.iter().map(|t| t.length().next_multiple_of(4)).sum(),
    }
}

/// A value to compare with, or one part of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Value {
    Ip(IpAddr),
    /// An IP protocol number: 6 is TCP, 17 is UDP, 132 is SCTP.
    Protocol(u8),
    Port(u16),
    /// A number in host byte order: a mark, an address type or an index.
    Number(u32),
    /// An interface name, truncated to 15 bytes.
    Interface(String),
}

impl Value {
    pub(super) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Ip(IpAddr::V4(ip)) => ip.octets().to_vec(),
            Self::Ip(IpAddr::V6(ip)) => ip.octets().to_vec(),
            Self::Protocol(number) => vec![*number],
            Self::Port(port) => port.to_be_bytes().to_vec(),
            Self::Number(number) => number.to_ne_bytes().to_vec(),
            Self::Interface(name) => {
                let mut bytes: Vec<u8> = name.bytes().take(15).collect();
                bytes.resize(16, 0);
                bytes
            }
        }
    }
}

/// Encodes a key or map data. Each part of a concatenation is padded to a multiple of 4 bytes.
pub fn bytes(values: &[Value]) -> Vec<u8> {
    match values {
        [one] => one.bytes(),
        many => {
            let mut bytes = Vec::with_capacity(4 * many.len());
            for value in many {
                bytes.extend(value.bytes());
                bytes.resize(bytes.len().next_multiple_of(4), 0);
            }
            bytes
        }
    }
}

/// The data type of a map.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Gives {
    Verdict,
    Values(Vec<Type>),
}

/// The capacity of a map that rules add to. When it is full, nothing more is added.
const MEMORY_MAX: u32 = 65_536;

/// A set, or a map if it has a data type.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Set {
    pub name: String,
    pub key: Vec<Type>,
    pub gives: Option<Gives>,
    /// Whether elements are ranges ([`Element::last`]). Only for concatenated keys; the ranges must not overlap.
    pub ranges: bool,
    /// Whether elements can expire. Rules can add elements to such a map; see [`Memory`](super::Memory).
    pub timeouts: bool,
}

impl Set {
    pub fn new(name: &str, key: &[Type]) -> Self {
        Self { name: name.to_owned(), key: key.to_vec(), gives: None, ranges: false, timeouts: false }
    }

    pub fn verdict_map(name: &str, key: &[Type]) -> Self {
        Self { gives: Some(Gives::Verdict), ..Self::new(name, key) }
    }

    pub fn map(name: &str, key: &[Type], data: &[Type]) -> Self {
        Self { gives: Some(Gives::Values(data.to_vec())), ..Self::new(name, key) }
    }

    #[must_use]
    pub fn with_ranges(self) -> Self {
        Self { ranges: true, ..self }
    }

    #[must_use]
    pub fn with_timeouts(self) -> Self {
        Self { timeouts: true, ..self }
    }

    /// Writes the attributes that follow the table's name.
    pub(super) fn write(&self, w: &mut Writer, id: u32) {
        const INTERVAL: u32 = 0x4;
        const MAP: u32 = 0x8;
        const TIMEOUT: u32 = 0x10;
        const EVALUATED: u32 = 0x20;
        const CONCAT: u32 = 0x80;
        const DESCRIPTION: u16 = 9;
        let number = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let flag = |on: bool, flag: u32| if on { flag } else { 0 };
        let is_memory = self.timeouts && self.gives.is_some();
        let flags = flag(self.ranges, INTERVAL | CONCAT)
            | flag(self.gives.is_some(), MAP)
            | flag(self.timeouts, TIMEOUT)
            | flag(is_memory, EVALUATED);
        w.text(2, &self.name);
        w.u32(3, flags);
        w.u32(4, concatenated(&self.key));
        w.u32(5, number(length(&self.key)));
        match &self.gives {
            None => {}
            Some(Gives::Verdict) => w.u32(6, 0xffff_ff00),
            Some(Gives::Values(types)) => {
                w.u32(6, concatenated(types));
                w.u32(7, number(length(types)));
            }
        }
        if is_memory {
            w.nest(DESCRIPTION, |w| w.u32(1, MEMORY_MAX));
        }
        if self.ranges {
            const CONCATENATION: u16 = 2;
            w.nest(DESCRIPTION, |w| {
                w.nest(CONCATENATION, |w| {
                    for part in &self.key {
                        w.nest(1, |w| w.u32(1, number(part.length())));
                    }
                });
            });
        }
        w.u32(10, id);
    }
}

/// What happens to a packet.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Verdict {
    Accept,
    Drop,
    /// Returns to the calling chain.
    Return,
    Jump(String),
    /// Like a jump, but does not return to this chain.
    Goto(String),
}

pub(super) fn write_value(w: &mut Writer, value: &[u8]) {
    w.bytes(1, value);
}

const RETURN: i32 = -5;
const GOTO: i32 = -4;
const JUMP: i32 = -3;

pub(super) fn write_verdict(w: &mut Writer, verdict: &Verdict) {
    let (code, chain) = match verdict {
        Verdict::Drop => (0, None),
        Verdict::Accept => (1, None),
        Verdict::Return => (RETURN, None),
        Verdict::Jump(chain) => (JUMP, Some(chain)),
        Verdict::Goto(chain) => (GOTO, Some(chain)),
    };
    w.nest(2, |w| {
        w.bytes(1, &code.to_be_bytes());
        if let Some(chain) = chain {
            w.text(2, chain);
        }
    });
}

pub(super) fn read_verdict(verdict: Attributes<'_>) -> Option<Verdict> {
    let chain = || verdict.text(2).unwrap_or_default();
    Some(match i32::from_be_bytes(verdict.find(1)?.try_into().ok()?) {
        0 => Verdict::Drop,
        1 => Verdict::Accept,
        RETURN => Verdict::Return,
        JUMP => Verdict::Jump(chain()),
        GOTO => Verdict::Goto(chain()),
        _ => return None,
    })
}

/// The data of a map element.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Data {
    Verdict(Verdict),
    /// Encoded by [`bytes()`].
    Values(Vec<u8>),
}

/// An element of a set or of a map.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Element {
    /// Encoded by [`bytes()`].
    pub key: Vec<u8>,
    /// In a set of ranges: the last value of each part; `key` has the first.
    pub last: Option<Vec<u8>>,
    pub data: Option<Data>,
    pub timeout: Option<Duration>,
}

impl Element {
    pub fn new(key: &[Value]) -> Self {
        Self { key: bytes(key), last: None, data: None, timeout: None }
    }

    pub fn range(first: &[Value], last: &[Value]) -> Self {
        Self { last: Some(bytes(last)), ..Self::new(first) }
    }

    #[must_use]
    pub fn gives(self, values: &[Value]) -> Self {
        Self { data: Some(Data::Values(bytes(values))), ..self }
    }

    #[must_use]
    pub fn verdict(self, verdict: Verdict) -> Self {
        Self { data: Some(Data::Verdict(verdict)), ..self }
    }

    #[must_use]
    pub fn lasts(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    pub(super) fn write(&self, w: &mut Writer) {
        const LIST_ELEMENT: u16 = 1;
        w.nest(LIST_ELEMENT, |w| {
            w.nest(1, |w| write_value(w, &self.key));
            match &self.data {
                None => {}
                Some(Data::Verdict(verdict)) => w.nest(2, |w| write_verdict(w, verdict)),
                Some(Data::Values(values)) => w.nest(2, |w| write_value(w, values)),
            }
            if let Some(timeout) = self.timeout {
                w.u64(4, u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
            }
            if let Some(last) = &self.last {
                w.nest(10, |w| write_value(w, last));
            }
        });
    }

    /// Decodes a listed element. Returns `None` for one that this module cannot have written.
    pub(super) fn read(element: Attributes<'_>) -> Option<Self> {
        let value = |kind| element.nested(kind).find(1).map(<[u8]>::to_vec);
        let data = element.find(2).map(Attributes).and_then(|data| match data.find(2) {
            Some(verdict) => read_verdict(Attributes(verdict)).map(Data::Verdict),
            None => data.find(1).map(|values| Data::Values(values.to_vec())),
        });
        Some(Self { key: value(1)?, last: value(10), data, timeout: element.u64(4).map(Duration::from_millis) })
    }

    /// Like `read`, with the remaining time as the timeout.
    pub(super) fn read_left(element: Attributes<'_>) -> Option<Self> {
        const EXPIRATION: u16 = 5;
        Some(Self { timeout: element.u64(EXPIRATION).map(Duration::from_millis), ..Self::read(element)? })
    }
}

//! Builds rules from matches and actions. Each method appends the kernel expressions for one `nft` statement.
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};

use super::set::{Value, Verdict, read_verdict, write_value, write_verdict};
use super::wire::{Attributes, Writer};

/// The IP version of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Ip {
    V4,
    V6,
}

impl Ip {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Netfilter's number of the family.
    pub(super) fn number(self) -> u8 {
        match self {
            Self::V4 => 2,
            Self::V6 => 10,
        }
    }

    /// Length of an address in bytes.
    pub(super) fn length(self) -> u32 {
        match self {
            Self::V4 => 4,
            Self::V6 => 16,
        }
    }
}

/// A value that a rule can use: part of the packet or its connection, or a generated number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    Source,
    Destination,
    SourcePort,
    DestinationPort,
    /// The transport protocol's number (`meta l4proto`).
    Protocol,
    /// IPv4 or IPv6 (`meta nfproto`), for `inet` tables.
    Family,
    Mark,
    InputInterface,
    OutputInterface,
    /// See [`state`].
    ConnectionState,
    /// See [`status`].
    ConnectionStatus,
    /// The packet's direction in its connection. See [`ORIGINAL`].
    ConnectionDirection,
    ConnectionMark,
    /// The routing type of the source address (`fib saddr type`). See [`LOCAL`].
    SourceType,
    /// The routing type of the destination address.
    DestinationType,
    /// A random number in `offset..offset + modulus`.
    Random {
        modulus: u32,
        offset: u32,
    },
    /// A hash of the source address in `offset..offset + modulus`.
    SourceHash {
        modulus: u32,
        seed: u32,
        offset: u32,
    },
}

/// The value of [`Field::SourceType`] and [`Field::DestinationType`] for an address of this machine.
pub const LOCAL: Value = Value::Number(2);

/// The value of [`Field::ConnectionDirection`] for packets from the initiator. It is a `Protocol` because that is the
/// one-byte type.
pub const ORIGINAL: Value = Value::Protocol(0);

/// Bits of [`Field::ConnectionState`].
pub mod state {
    pub const INVALID: u32 = 1;
    pub const ESTABLISHED: u32 = 2;
    pub const RELATED: u32 = 4;
    pub const NEW: u32 = 8;
}

/// Bits of [`Field::ConnectionStatus`].
pub mod status {
    /// The handshake is complete.
    pub(crate) const ASSURED: u32 = 0x4;
    /// The source was translated.
    pub const SNAT: u32 = 0x10;
    /// The destination was translated.
    pub const DNAT: u32 = 0x20;
}

// Registers have 4 bytes. The fields of a key are loaded consecutively from the first one, and lookup results go into
// later ones.
pub(super) const KEY: u32 = 8;
const FOUND: u32 = 16;
const VERDICT: u32 = 0;

const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const AT_MOST: u32 = 3;
const AT_LEAST: u32 = 5;

/// A rule for packets of one IP version. Statements run in order, and the first that does not match ends the rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub(super) ip: Ip,
    /// The encoded list of expressions.
    pub(super) expressions: Writer,
}

impl Rule {
    pub fn new(ip: Ip) -> Self {
        Self { ip, expressions: Writer::default() }
    }

    // ---- matches ----

    #[must_use]
    pub fn is(self, field: Field, value: Value) -> Self {
        self.compare(field, EQUAL, value)
    }

    #[must_use]
    pub fn is_not(self, field: Field, value: Value) -> Self {
        self.compare(field, NOT_EQUAL, value)
    }

    /// Matches a port or address from `first` to `last`, inclusive.
    #[must_use]
    pub fn between(self, field: Field, first: Value, last: Value) -> Self {
        self.compare(field, AT_LEAST, first).compare(field, AT_MOST, last)
    }

    /// Matches an address in a network of this rule's IP version.
    #[must_use]
    pub fn within(self, field: Field, net: IpNet) -> Self {
        self.masked_net(field, net, EQUAL)
    }

    #[must_use]
    pub fn outside(self, field: Field, net: IpNet) -> Self {
        self.masked_net(field, net, NOT_EQUAL)
    }

    /// An IPv4 address has this value under a mask, which need not be a prefix.
    #[must_use]
    pub(crate) fn masked(mut self, address: Field, mask: Ipv4Addr, value: Ipv4Addr) -> Self {
        self.load(address, KEY);
        self.bitwise(&mask.octets(), &[0; 4]);
        self.cmp(EQUAL, &value.octets());
        self
    }

    /// The name of the input interface starts with this prefix.
    #[must_use]
    pub(crate) fn arrives_on(self, prefix: &str) -> Self {
        self.starts_with(Field::InputInterface, prefix)
    }

    /// The name of the input or output interface has this prefix.
    #[must_use]
    pub(crate) fn starts_with(mut self, interface: Field, prefix: &str) -> Self {
        self.load(interface, KEY);
        self.cmp(EQUAL, prefix.as_bytes());
        self
    }

    /// The last byte of an IPv4 address has this value.
    #[must_use]
    pub(crate) fn ends_with(mut self, address: Field, byte: u8) -> Self {
        self.load(address, KEY);
        self.bitwise(&[0, 0, 0, u8::MAX], &[0; 4]);
        self.cmp(EQUAL, &[0, 0, 0, byte]);
        self
    }

    /// The packet's TTL or hop limit has this value.
    #[must_use]
    pub(crate) fn has_hop_limit(mut self, limit: u8) -> Self {
        const NETWORK: u32 = 1;
        let offset = match self.ip {
            Ip::V4 => 8,
            Ip::V6 => 7,
        };
        self.payload(KEY, NETWORK, offset, 1);
        self.cmp(EQUAL, &[limit]);
        self
    }

    /// A TCP packet has the flag RST.
    #[must_use]
    pub(crate) fn has_reset_flag(mut self) -> Self {
        const TRANSPORT: u32 = 2;
        const FLAGS_OFFSET: u32 = 13;
        const RST: u8 = 0x4;

        self.payload(KEY, TRANSPORT, FLAGS_OFFSET, 1);
        self.bitwise(&[RST], &[0]);
        self.cmp(EQUAL, &[RST]);
        self
    }

    /// The route to the source address does not use the input interface (`fib saddr . iif oif missing`).
    #[must_use]
    pub(crate) fn lacks_reverse_path(mut self) -> Self {
        const OUTPUT_INTERFACE: u32 = 1;
        const SOURCE_AND_INPUT_INTERFACE: u32 = 1 | 1 << 3;
        self.add("fib", |w| {
            w.u32(1, KEY);
            w.u32(2, OUTPUT_INTERFACE);
            w.u32(3, SOURCE_AND_INPUT_INTERFACE);
        });
        self.cmp(EQUAL, &[0; 4]);
        self
    }

    /// The network identifier of a VXLAN packet equals the first 24 bits of an address in this range.
    #[must_use]
    pub(crate) fn vxlan_id_within(mut self, range: Ipv4Net) -> Self {
        const TRANSPORT: u32 = 2;
        const ID_OFFSET: u32 = 12;
        self.payload(KEY, TRANSPORT, ID_OFFSET, 4);
        self.bitwise(&range.netmask().octets(), &[0; 4]);
        self.cmp(EQUAL, &range.network().octets());
        self
    }

    /// Matches if at least one of these bits is set in a state, status or mark.
    #[must_use]
    pub fn has(self, field: Field, bits: u32) -> Self {
        self.bits(field, bits, NOT_EQUAL)
    }

    /// Matches if none of these bits is set.
    #[must_use]
    pub fn lacks(self, field: Field, bits: u32) -> Self {
        self.bits(field, bits, EQUAL)
    }

    /// Matches if the concatenation of these fields is in the set.
    #[must_use]
    pub fn in_set(self, fields: &[Field], set: &str) -> Self {
        self.load_all(fields).lookup(set, None, false)
    }

    /// Matches if the network that contains an address, and has the size of `like`, begins at an element of the set.
    #[must_use]
    pub(crate) fn network_in_set(mut self, field: Field, like: IpNet, set: &str) -> Self {
        let mask = Value::Ip(like.netmask()).bytes();
        self.load(field, KEY);
        self.bitwise(&mask, &vec![0; mask.len()]);
        self.lookup(set, None, false)
    }

    #[must_use]
    pub fn not_in_set(self, fields: &[Field], set: &str) -> Self {
        self.load_all(fields).lookup(set, None, true)
    }

    // ---- actions ----

    /// Applies the verdict that the map has for these fields. Without an entry, evaluation continues.
    #[must_use]
    pub fn verdict_from(self, fields: &[Field], map: &str) -> Self {
        self.load_all(fields).lookup(map, Some(VERDICT), false)
    }

    #[must_use]
    pub fn verdict(mut self, verdict: &Verdict) -> Self {
        self.add("immediate", |w| {
            w.u32(1, VERDICT);
            w.nest(2, |w| write_verdict(w, verdict));
        });
        self
    }

    /// Counts packets and bytes.
    #[must_use]
    pub fn counter(mut self) -> Self {
        self.add("counter", |w| {
            w.u64(1, 0);
            w.u64(2, 0);
        });
        self
    }

    /// Sets bits of the packet's mark and leaves the others alone.
    #[must_use]
    pub fn set_mark(self, bits: u32) -> Self {
        self.change_mark(!bits, bits)
    }

    /// Clears bits of the packet's mark and leaves the others alone.
    #[must_use]
    pub fn clear_mark(self, bits: u32) -> Self {
        self.change_mark(!bits, 0)
    }

    /// Translates the destination to the address and port that the map has for these fields. Without an entry,
    /// evaluation continues.
    #[must_use]
    pub fn dnat_from(self, fields: &[Field], map: &str) -> Self {
        self.load_all(fields).lookup(map, Some(FOUND), false).dnat()
    }

    /// Like [`Rule::dnat_from`], for a map that gives only an address. The port stays.
    #[must_use]
    pub(crate) fn dnat_address_from(self, fields: &[Field], map: &str) -> Self {
        self.load_all(fields).lookup(map, Some(FOUND), false).translate(None)
    }

    /// Translates the destination to this address and port.
    #[must_use]
    pub fn dnat_to(mut self, to: SocketAddr) -> Self {
        self.immediate(FOUND, &Value::Ip(to.ip()).bytes());
        self.immediate(FOUND + self.ip.length() / 4, &Value::Port(to.port()).bytes());
        self.dnat()
    }

    /// Translates the source to the outgoing interface's address and a random port.
    #[must_use]
    pub fn masquerade(mut self) -> Self {
        const RANDOM_FULLY: u32 = 1 << 4;
        self.add("masq", |w| w.u32(1, RANDOM_FULLY));
        self
    }

    /// Redirects the connection to this local port, at the first address of the incoming interface.
    #[must_use]
    pub fn redirect(mut self, port: u16) -> Self {
        self.immediate(FOUND, &Value::Port(port).bytes());
        self.add("redir", |w| w.u32(1, FOUND));
        self
    }

    /// Rejects the packet with ICMP port unreachable. For TCP prefer [`Rule::reset`], because the kernel rate-limits
    /// ICMP.
    #[must_use]
    pub fn reject(mut self) -> Self {
        let port_unreachable = match self.ip {
            Ip::V4 => 3,
            Ip::V6 => 4,
        };
        self.add("reject", |w| {
            w.u32(1, 0);
            w.u8(2, port_unreachable);
        });
        self
    }

    /// Rejects a TCP connection with a reset, as for a closed port.
    #[must_use]
    pub fn reset(mut self) -> Self {
        self.add("reject", |w| w.u32(1, 1));
        self
    }

    // ---- expressions ---------------------------------------------------------------------------------------------------------

    pub(super) fn add(&mut self, name: &str, body: impl FnOnce(&mut Writer)) {
        const ELEMENT: u16 = 1;
        self.expressions.nest(ELEMENT, |w| {
            w.text(1, name);
            w.nest(2, body);
        });
    }

    fn immediate(&mut self, register: u32, value: &[u8]) {
        self.add("immediate", |w| {
            w.u32(1, register);
            w.nest(2, |w| write_value(w, value));
        });
    }

    fn compare(mut self, field: Field, how: u32, value: Value) -> Self {
        self.load(field, KEY);
        self.cmp(how, &value.bytes());
        self
    }

    fn cmp(&mut self, how: u32, value: &[u8]) {
        self.add("cmp", |w| {
            w.u32(1, KEY);
            w.u32(2, how);
            w.nest(3, |w| write_value(w, value));
        });
    }

    fn masked_net(mut self, field: Field, net: IpNet, how: u32) -> Self {
        self.load(field, KEY);
        let (mask, network) = (Value::Ip(net.netmask()).bytes(), Value::Ip(net.network()).bytes());
        self.bitwise(&mask, &vec![0; mask.len()]);
        self.cmp(how, &network);
        self
    }

    fn bits(mut self, field: Field, bits: u32, how: u32) -> Self {
        self.load(field, KEY);
        self.bitwise(&bits.to_ne_bytes(), &[0; 4]);
        self.cmp(how, &[0; 4]);
        self
    }

    /// The first register's value becomes `(value & mask) ^ xor`.
    fn bitwise(&mut self, mask: &[u8], xor: &[u8]) {
        let length = u32::try_from(mask.len()).unwrap_or(u32::MAX);
        self.add("bitwise", |w| {
            w.u32(1, KEY);
            w.u32(2, KEY);
            w.u32(3, length);
            w.nest(4, |w| write_value(w, mask));
            w.nest(5, |w| write_value(w, xor));
        });
    }

    fn change_mark(mut self, mask: u32, xor: u32) -> Self {
        self.load(Field::Mark, KEY);
        self.bitwise(&mask.to_ne_bytes(), &xor.to_ne_bytes());
        self.store_mark(KEY);
        self
    }

    /// Sets the packet mark from a register.
    pub(super) fn store_mark(&mut self, register: u32) {
        self.add("meta", |w| {
            w.u32(2, META_MARK);
            w.u32(3, register);
        });
    }

    pub(super) fn lookup(mut self, set: &str, into: Option<u32>, inverted: bool) -> Self {
        self.add("lookup", |w| {
            w.text(1, set);
            w.u32(2, KEY);
            if let Some(register) = into {
                w.u32(3, register);
            }
            if inverted {
                w.u32(5, 1);
            }
        });
        self
    }

    fn dnat(self) -> Self {
        let port = FOUND + self.ip.length() / 4;
        self.translate(Some(port))
    }

    /// Translates the destination to the address that was found, and to the port in this register.
    fn translate(mut self, port: Option<u32>) -> Self {
        let family = u32::from(self.ip.number());
        self.add("nat", |w| {
            w.u32(1, 1);
            w.u32(2, family);
            w.u32(3, FOUND);
            if let Some(port) = port {
                w.u32(5, port);
            }
        });
        self
    }

    pub(super) fn load_all(mut self, fields: &[Field]) -> Self {
        let mut register = KEY;
        for field in fields {
            register += self.load(*field, register);
        }
        self
    }

    /// Loads a field into the registers from `register` on, and returns how many it uses.
    pub(super) fn load(&mut self, field: Field, register: u32) -> u32 {
        const NETWORK: u32 = 1;
        const TRANSPORT: u32 = 2;
        let length = self.ip.length();
        let (source, destination) = match self.ip {
            Ip::V4 => (12, 16),
            Ip::V6 => (8, 24),
        };
        match field {
            Field::Source => self.payload(register, NETWORK, source, length),
            Field::Destination => self.payload(register, NETWORK, destination, length),
            Field::SourcePort => self.payload(register, TRANSPORT, 0, 2),
            Field::DestinationPort => self.payload(register, TRANSPORT, 2, 2),
            Field::Mark => self.meta(register, META_MARK, 1),
            Field::InputInterface => self.meta(register, 6, 4),
            Field::OutputInterface => self.meta(register, 7, 4),
            Field::Family => self.meta(register, 15, 1),
            Field::Protocol => self.meta(register, 16, 1),
            Field::ConnectionState => self.connection(register, 0),
            Field::ConnectionDirection => self.connection(register, 1),
            Field::ConnectionStatus => self.connection(register, 2),
            Field::ConnectionMark => self.connection(register, 3),
            Field::SourceType => self.address_type(register, 1),
            Field::DestinationType => self.address_type(register, 2),
            Field::Random { modulus, offset } => {
                const RANDOM: u32 = 1;
                self.add("numgen", |w| {
                    w.u32(1, register);
                    w.u32(2, modulus);
                    w.u32(3, RANDOM);
                    w.u32(4, offset);
                });
                1
            }
            Field::SourceHash { modulus, seed, offset } => {
                const JENKINS: u32 = 0;
                self.payload(register, NETWORK, source, length);
                self.add("hash", |w| {
                    w.u32(1, register);
                    w.u32(2, register);
                    w.u32(3, length);
                    w.u32(4, modulus);
                    w.u32(5, seed);
                    w.u32(6, offset);
                    w.u32(7, JENKINS);
                });
                1
            }
        }
    }

    fn payload(&mut self, register: u32, base: u32, offset: u32, length: u32) -> u32 {
        self.add("payload", |w| {
            w.u32(1, register);
            w.u32(2, base);
            w.u32(3, offset);
            w.u32(4, length);
        });
        length.div_ceil(4)
    }

    fn meta(&mut self, register: u32, key: u32, registers: u32) -> u32 {
        self.add("meta", |w| {
            w.u32(1, register);
            w.u32(2, key);
        });
        registers
    }

    fn connection(&mut self, register: u32, key: u32) -> u32 {
        self.add("ct", |w| {
            w.u32(1, register);
            w.u32(2, key);
        });
        1
    }

    fn address_type(&mut self, register: u32, of: u32) -> u32 {
        const TYPE: u32 = 3;
        self.add("fib", |w| {
            w.u32(1, register);
            w.u32(2, TYPE);
            w.u32(3, of);
        });
        1
    }
}

const META_MARK: u32 = 3;

/// A rule as the kernel lists it.
pub(crate) struct Listed {
    pub number: u64,
    pub verdict: Option<Verdict>,
    pub rejects: bool,
    /// Whether the rule may not apply to every packet.
    pub is_conditional: bool,
}

impl Listed {
    pub(super) fn read(rule: Attributes<'_>) -> Option<Self> {
        const EXPRESSIONS: u16 = 4;
        let mut listed = Self { number: rule.u64(3)?, verdict: verdict(rule), rejects: false, is_conditional: false };
        for expression in rule.nested(EXPRESSIONS).map(|(_, expression)| Attributes(expression)) {
            // `match` and `target` wrap the extensions of iptables.
            match (expression.text(1)?.as_str(), expression.nested(2).text(1).as_deref()) {
                ("reject", _) | ("target", Some("REJECT")) => listed.rejects = true,
                ("counter" | "log" | "immediate", _) | ("match", Some("comment")) => {}
                _ => listed.is_conditional = true,
            }
        }
        Some(listed)
    }
}

/// The last verdict in a rule that the kernel lists, if it has one.
fn verdict(rule: Attributes<'_>) -> Option<Verdict> {
    const EXPRESSIONS: u16 = 4;
    let expressions = rule.nested(EXPRESSIONS).map(|(_, expression)| Attributes(expression));
    let given = expressions.filter(|of| of.text(1).as_deref() == Some("immediate")).filter_map(|of| {
        let data = of.nested(2).nested(2);
        read_verdict(data.nested(2))
    });
    given.last()
}

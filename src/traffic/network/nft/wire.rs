//! Encodes and decodes netlink messages and nested attributes, without interpreting them.
//!
//! A message consists of a 16-byte header, a subsystem header and attributes. Netfilter's header has 4 bytes and
//! contains the address family. An attribute consists of a length, a type and a value, padded to a multiple of 4 bytes.
//! Headers are in host byte order; netfilter's numbers are in network byte order.

/// The sizes of the netlink header and of the netfilter header that follows it.
const HEADER: usize = 16;
const NF_HEADER: usize = 4;

const NESTED: u16 = 0x8000;
const TYPE: u16 = 0x3fff;

/// Encodes a sequence of messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    /// Appends a netfilter message. `kind` combines the subsystem and the message type.
    pub fn message(&mut self, kind: u16, flags: u16, seq: u32, family: u8, res_id: u16, body: impl FnOnce(&mut Self)) {
        self.packet(kind, flags, seq, |w| {
            w.0.extend_from_slice(&[family, 0]);
            w.0.extend_from_slice(&res_id.to_be_bytes());
            body(w);
        });
    }

    /// Appends a message of any netlink protocol. `body` writes everything after the netlink header.
    pub fn packet(&mut self, kind: u16, flags: u16, seq: u32, body: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        self.0.extend_from_slice(&[0; 4]);
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(&flags.to_ne_bytes());
        self.0.extend_from_slice(&seq.to_ne_bytes());
        self.0.extend_from_slice(&[0; 4]);
        body(self);
        let length = u32::try_from(self.0.len() - start).unwrap_or(u32::MAX);
        self.0[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }

    pub fn bytes(&mut self, kind: u16, value: &[u8]) {
        self.value(kind, |w| w.0.extend_from_slice(value));
    }

    pub fn u8(&mut self, kind: u16, value: u8) {
        self.bytes(kind, &[value]);
    }

    pub fn u32(&mut self, kind: u16, value: u32) {
        self.bytes(kind, &value.to_be_bytes());
    }

    pub fn u64(&mut self, kind: u16, value: u64) {
        self.bytes(kind, &value.to_be_bytes());
    }

    /// Appends a NUL-terminated string attribute.
    pub fn text(&mut self, kind: u16, value: &str) {
        self.value(kind, |w| {
            w.0.extend_from_slice(value.as_bytes());
            w.0.push(0);
        });
    }

    pub fn nest(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        self.value(kind | NESTED, body);
    }

    pub fn value(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        self.0.extend_from_slice(&[0; 2]);
        self.0.extend_from_slice(&kind.to_ne_bytes());
        body(self);
        // Callers keep lists below the limit. The kernel rejects a truncated length.
        let length = u16::try_from(self.0.len() - start).unwrap_or(u16::MAX);
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }
}

/// A received message. Truncated or malformed input ends the iteration, and never panics.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    pub kind: u16,
    pub flags: u16,
    pub seq: u32,
    /// Everything after the netlink header.
    pub body: &'a [u8],
}

impl<'a> Message<'a> {
    pub fn family(&self) -> u8 {
        self.body.first().copied().unwrap_or_default()
    }

    pub fn attributes(&self) -> Attributes<'a> {
        Attributes(self.body.get(NF_HEADER..).unwrap_or_default())
    }
}

/// All messages of a datagram.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let header = bytes.get(..HEADER)?;
        // An error message echoes the request, and may have been truncated by the receive buffer.
        let length = (u32_at(header, 0) as usize).clamp(HEADER, bytes.len());
        let body = &bytes[HEADER..length];
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind: u16_at(header, 4), flags: u16_at(header, 6), seq: u32_at(header, 8), body })
    })
}

/// An iterator over the type and value of each attribute in a buffer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attributes<'a>(pub &'a [u8]);

impl<'a> Iterator for Attributes<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let header = self.0.get(..4)?;
        let length = usize::from(u16_at(header, 0));
        let value = self.0.get(4..length)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16_at(header, 2) & TYPE, value))
    }
}

impl<'a> Attributes<'a> {
    pub fn find(self, kind: u16) -> Option<&'a [u8]> {
        { self }.find_map(|(k, value)| (k == kind).then_some(value))
    }

    pub fn nested(self, kind: u16) -> Self {
        Attributes(self.find(kind).unwrap_or_default())
    }

    pub fn text(self, kind: u16) -> Option<String> {
        let value = self.find(kind)?;
        Some(String::from_utf8_lossy(value.strip_suffix(&[0]).unwrap_or(value)).into_owned())
    }

    pub fn u64(self, kind: u16) -> Option<u64> {
        self.find(kind)?.try_into().ok().map(u64::from_be_bytes)
    }
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([bytes[at], bytes[at + 1]])
}

/// Reads a number in host byte order. The caller must have checked the length.
pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn message_has_netlink_format() {
        let mut writer = Writer::default();
        writer.message(0x0a00, 5, 7, 2, 10, |w| {
            w.text(1, "ab");
            w.nest(2, |w| w.u32(3, 0x0102_0304));
        });
        let [l, k, f, s] = [
            40_u32.to_ne_bytes().to_vec(),
            0x0a00_u16.to_ne_bytes().to_vec(),
            5_u16.to_ne_bytes().to_vec(),
            7_u32.to_ne_bytes().to_vec(),
        ];
        let header = [l, k, f, s, vec![0; 4], vec![2, 0, 0, 10]].concat();
        assert_eq!(writer.0[..20], header);
        let attribute = |length: u16, kind: u16| [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
        let body =
            [attribute(7, 1), b"ab\0\0".to_vec(), attribute(12, 0x8002), attribute(8, 3), vec![1, 2, 3, 4]].concat();
        assert_eq!(writer.0[20..], body);

        let read: Vec<_> = messages(&writer.0).collect();
        assert_eq!((read.len(), read[0].kind, read[0].flags, read[0].seq, read[0].family()), (1, 0x0a00, 5, 7, 2));
        assert_eq!(read[0].attributes().text(1).as_deref(), Some("ab"));
        assert_eq!(read[0].attributes().nested(2).find(3), Some(&[1, 2, 3, 4][..]));
    }

    proptest! {
        #[test]
        fn reader_never_panics_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            for message in messages(&bytes).take(100) {
                for (_, value) in message.attributes() {
                    Attributes(value).for_each(drop);
                }
            }
        }
    }
}

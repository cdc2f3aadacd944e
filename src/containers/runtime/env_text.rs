//! Stores arbitrary bytes in the `String` value of an environment variable. A Secret may hold invalid UTF-8, and the
//! program must receive it unchanged.
//!
//! Each invalid byte is mapped to one of the last 128 Unicode code points, which have no assigned meaning. If those
//! code points occur in the input, they are escaped byte by byte, so [`bytes()`] returns exactly what [`text`] was given.
//! `node` encodes values when it builds an environment, and the runtimes decode them when they start a process.
#[cfg(unix)]
use std::ffi::OsString;

/// The code point that encodes 0x80, the first byte that is not valid UTF-8 by itself.
const FIRST: u32 = 0x10_ff80;

/// Encodes the value of a variable.
pub fn text(value: &[u8]) -> String {
    let mut text = String::with_capacity(value.len());
    for part in value.utf8_chunks() {
        for c in part.valid().chars() {
            match u32::from(c) < FIRST {
                true => text.push(c),
                false => keep(c.encode_utf8(&mut [0; 4]).as_bytes(), &mut text),
            }
        }
        keep(part.invalid(), &mut text);
    }
    text
}

/// Escapes bytes. All of them are at least 0x80, since lower ones are valid UTF-8.
fn keep(bytes: &[u8], text: &mut String) {
    text.extend(bytes.iter().filter_map(|byte| char::from_u32(FIRST - 0x80 + u32::from(*byte))));
}

/// Decodes a value that [`text`] encoded.
pub fn bytes(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for c in text.chars() {
        match u32::from(c).checked_sub(FIRST) {
            // At most 127.
            Some(above) => bytes.push(0x80 | above as u8),
            None => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

/// Like [`bytes()`], for consumers that accept only UTF-8. Invalid bytes become U+FFFD.
pub fn lossy(text: &str) -> String {
    String::from_utf8_lossy(&bytes(text)).into_owned()
}

/// Like [`bytes()`], for the environment of a process.
#[cfg(unix)]
pub fn os(text: &str) -> OsString {
    std::os::unix::ffi::OsStringExt::from_vec(bytes(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_round_trips() {
        let all: Vec<u8> = (0..=255).collect();
        let last = "\u{10ff7f}\u{10ff80}\u{10ffff}";
        for value in
            [&b""[..], b"value-1\n", "Grüße ❤️".as_bytes(), b"\x80", b"a\xe2\x82b\xff", &all[..], last.as_bytes()]
        {
            assert_eq!(bytes(&text(value)), value);
        }
        assert_eq!(text("Grüße ❤️".as_bytes()), "Grüße ❤️");
        assert_eq!(lossy(&text(b"a\x80")), "a\u{fffd}");
    }
}

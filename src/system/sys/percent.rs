//! Percent-encoding for paths, queries and package URLs (RFC 3986, section 2.1).

/// Encodes every byte except the unreserved characters as `%XX`.
pub fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => out.push(char::from(byte)),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

/// Decodes `%41+b` to `A+b`. An invalid escape is kept, and invalid UTF-8 becomes U+FFFD. For queries, see
/// [`decode_query`].
pub fn decode(text: &str) -> String {
    decode_bytes(text, false)
}

/// Like [`decode`], but also decodes `+` to a space.
pub fn decode_query(text: &str) -> String {
    decode_bytes(text, true)
}

fn decode_bytes(text: &str, plus_is_blank: bool) -> String {
    let bytes = text.as_bytes();
    if !bytes.iter().any(|byte| *byte == b'%' || *byte == b'+' && plus_is_blank) {
        return text.to_owned();
    }
    let mut decoded = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let hex = |i: usize| bytes.get(i).and_then(|b| char::from(*b).to_digit(16));
        match (bytes[at], hex(at + 1), hex(at + 2)) {
            (b'%', Some(high), Some(low)) => {
                decoded.push((high * 16 + low) as u8);
                at += 2;
            }
            (b'+', ..) if plus_is_blank => decoded.push(b' '),
            (byte, ..) => decoded.push(byte),
        }
        at += 1;
    }
    String::from_utf8(decoded).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips_and_malformed_input_is_kept() {
        for text in ["", "a b&c=d/é?#%+~", "100%"] {
            assert_eq!(decode(&encode(text)), text);
        }
        assert_eq!(encode("a b/é"), "a%20b%2F%C3%A9");
        assert_eq!(decode("%41+b"), "A+b");
        assert_eq!(decode_query("%41+b%2B"), "A b+");
        assert_eq!(decode("%ff"), "\u{fffd}");
        for broken in ["%", "%4", "%zz", "%+4", "%é1"] {
            assert_eq!(decode(broken), broken);
        }
    }
}

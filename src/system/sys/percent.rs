//! Percent-encoding for paths, queries and package URLs (RFC 3986, section 2.1).

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ALL_BUT_UNRESERVED: &AsciiSet = &all_except(b"-._~");

/// Returns the set that encodes everything except letters, digits and the `kept` ASCII characters.
pub const fn all_except(kept: &[u8]) -> AsciiSet {
    match kept {
        // A set is neither `Copy` nor `Clone`.
        [] => NON_ALPHANUMERIC.union(AsciiSet::EMPTY),
        [first, rest @ ..] => all_except(rest).remove(*first),
    }
}

/// Encodes every byte except the unreserved characters as `%XX`.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ALL_BUT_UNRESERVED).collect()
}

/// Decodes `%41+b` to `A+b`. An invalid escape is kept, and invalid UTF-8 becomes U+FFFD.
pub fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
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
        assert_eq!(encode("-._~*"), "-._~%2A");
        assert_eq!(decode("%41+b"), "A+b");
        assert_eq!(decode("%ff"), "\u{fffd}");
        for broken in ["%", "%4", "%zz", "%+4", "%é1"] {
            assert_eq!(decode(broken), broken);
        }
    }
}

//! Hexadecimal text for digests and random tokens.

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Returns two lowercase digits for each byte.
pub fn hex(bytes: impl AsRef<[u8]>) -> String {
    let nibbles = bytes.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    nibbles.map(|nibble| char::from(DIGITS[usize::from(nibble)])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_has_two_lowercase_digits() {
        for byte in 0..=u8::MAX {
            assert_eq!(hex([1, byte]), format!("01{byte:02x}"));
        }
    }
}

//! Validates compact JSON in one pass, without building or copying anything.
//!
//! It accepts a subset of what serde_json accepts: no whitespace, and limited nesting. Callers decode a text that it
//! rejects. serde_json can also skip values, but is slower at that and does not report their positions.

/// Bounds the recursion. Objects that can be decoded have at most half as many levels.
const DEPTH_MAX: usize = 256;

/// A position in a text. Each method consumes what it names, or returns `None` if the text has something else.
pub struct Scan<'a> {
    text: &'a str,
    at: usize,
    depth: usize,
}

impl<'a> Scan<'a> {
    pub fn new(text: &'a str) -> Self {
        Scan { text, at: 0, depth: 0 }
    }

    /// Any value. Returns its text.
    pub fn value(&mut self) -> Option<&'a str> {
        let from = self.at;
        match self.peek()? {
            b'"' => self.string().map(drop),
            b'{' => self.fields(|scan, _, _| scan.value().map(drop)),
            b'[' => self.items(|scan| scan.value().map(drop)),
            b't' => self.word(b"true"),
            b'f' => self.word(b"false"),
            b'n' => self.word(b"null"),
            _ => self.number(),
        }?;
        self.text.get(from..self.at)
    }

    /// A map. `each` receives a field's name, with any escapes, and its position. It must consume the field's value.
    pub fn fields(&mut self, mut each: impl FnMut(&mut Self, &'a str, usize) -> Option<()>) -> Option<()> {
        self.between(b'{', b'}', |scan| {
            let from = scan.at;
            let name = scan.string()?;
            scan.byte(b':')?;
            each(scan, name, from)
        })
    }

    /// A list. `each` must consume one item.
    pub fn items(&mut self, each: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.between(b'[', b']', each)
    }

    /// The next byte, which is not consumed.
    pub fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    /// The number of bytes consumed.
    pub fn position(&self) -> usize {
        self.at
    }

    /// Skips the remaining fields of the outermost map, without validating them.
    pub fn skip_to_last_byte(&mut self) {
        self.at = self.at.max(self.text.len().saturating_sub(1));
    }

    fn between(&mut self, open: u8, close: u8, mut each: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.byte(open).filter(|()| self.depth < DEPTH_MAX)?;
        self.depth += 1;
        if self.peek()? != close {
            each(self)?;
            while self.byte(b',').is_some() {
                each(self)?;
            }
        }
        self.depth -= 1;
        self.byte(close)
    }

    /// Returns the text between the quotes.
    fn string(&mut self) -> Option<&'a str> {
        self.byte(b'"')?;
        let from = self.at;
        loop {
            self.at += plain_len(self.rest());
            self.at += match self.rest() {
                [b'"', ..] => break,
                [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 2,
                [b'\\', b'u', code @ ..] if code.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
                _ => return None,
            };
        }
        self.at += 1;
        self.text.get(from..self.at - 1)
    }

    fn number(&mut self) -> Option<()> {
        self.byte(b'-');
        self.byte(b'0').or_else(|| self.digits())?;
        if self.byte(b'.').is_some() {
            self.digits()?;
        }
        if self.byte(b'e').or_else(|| self.byte(b'E')).is_some() {
            self.byte(b'+').or_else(|| self.byte(b'-'));
            self.digits()?;
        }
        Some(())
    }

    fn digits(&mut self) -> Option<()> {
        let count = self.rest().iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.at += count;
        (count > 0).then_some(())
    }

    fn word(&mut self, word: &[u8]) -> Option<()> {
        self.rest().starts_with(word).then(|| self.at += word.len())
    }

    fn byte(&mut self, wanted: u8) -> Option<()> {
        (self.peek()? == wanted).then(|| self.at += 1)
    }

    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at..]
    }
}

/// The number of bytes before the first quote, backslash or control character.
///
/// Tests eight bytes at a time. Most strings are too short for a call to `memchr` to pay off.
fn plain_len(bytes: &[u8]) -> usize {
    let repeated = |byte: u8| u64::from_le_bytes([byte; 8]);
    // Sets the high bit of the first byte that is below `limit`, and of no earlier one.
    let below = |word: u64, limit: u8| word.wrapping_sub(repeated(limit)) & !word & repeated(0x80);
    let (words, rest) = bytes.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let found = below(word, b' ') | below(word ^ repeated(b'"'), 1) | below(word ^ repeated(b'\\'), 1);
        if found != 0 {
            return 8 * index + found.trailing_zeros() as usize / 8;
        }
    }
    8 * words.len() + rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | 0..b' ')).count()
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::*;

    fn accepts(text: &str) -> bool {
        Scan::new(text).value() == Some(text)
    }

    #[test]
    fn agrees_with_serde_json_after_any_change_of_one_character() {
        let text =
            r#"{"a":[0,-10.25e+3,1E2,true,false,null,{},[]],"longer than a word":"ü\"\\\u00e9\n/","":{"b":"c"}}"#;
        assert!(accepts(text));
        for (at, old) in text.char_indices() {
            let (before, after) = (&text[..at], &text[at + old.len_utf8()..]);
            assert!(!accepts(before), "{before}");
            for new in "\"\\{}[],:01-+.eEuntx\u{1}\u{1f}\u{7f}é".split("") {
                for changed in [format!("{before}{new}{after}"), format!("{before}{new}{old}{after}")] {
                    assert_eq!(accepts(&changed), serde_json::from_str::<IgnoredAny>(&changed).is_ok(), "{changed}");
                }
            }
        }
    }

    #[test]
    fn nesting_is_limited() {
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        assert!(accepts(&nested(DEPTH_MAX)) && !accepts(&nested(DEPTH_MAX + 1)) && !accepts(&nested(1_000_000)));
    }
}

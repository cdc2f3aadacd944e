//! Splits an expression into tokens and decodes its literals (the syntax in CEL's language definition).
//!
//! Pure. Called by `parse`.

use super::Fault;

/// A token.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Word {
    /// An identifier, which may be a reserved word.
    Name(String),
    /// A backquoted field name, for names that are not identifiers.
    Quoted(String),
    Int(u64),
    Uint(u64),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
    /// An operator or a bracket.
    Sign(&'static str),
    End,
}

/// Longer ones first.
const SIGNS: [&str; 26] = [
    "&&", "||", "==", "!=", "<=", ">=", "<", ">", "+", "-", "*", "/", "%", "!", "?", ":", ".", ",", "(", ")", "[", "]",
    "{", "}", "=", "&",
];

/// All tokens, each with its byte offset.
pub(super) fn words(text: &str) -> Result<Vec<(usize, Word)>, Fault> {
    let mut words = vec![];
    let mut at = 0;
    loop {
        at += text[at..].len() - text[at..].trim_start().len();
        let rest = &text[at..];
        if let Some(comment) = rest.strip_prefix("//") {
            at += 2 + comment.find('\n').unwrap_or(comment.len());
            continue;
        }
        let Some(first) = rest.chars().next() else {
            words.push((at, Word::End));
            return Ok(words);
        };
        let (word, length) = if let Some((prefix, quote)) = opening(rest) {
            literal(rest, prefix, quote).map_err(|why| Fault::new(at, why))?
        } else if first.is_ascii_alphabetic() || first == '_' {
            let length = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            (Word::Name(rest[..length].to_owned()), length)
        } else if first.is_ascii_digit() || (first == '.' && rest[1..].starts_with(|c: char| c.is_ascii_digit())) {
            number(rest).map_err(|why| Fault::new(at, why))?
        } else if let Some(quoted) = rest.strip_prefix('`') {
            let is_usual = |c: char| c.is_ascii_alphanumeric() || "_.-/ ".contains(c);
            match quoted.split_once('`') {
                Some((name, _)) if !name.is_empty() && name.chars().all(is_usual) => {
                    (Word::Quoted(name.to_owned()), name.len() + 2)
                }
                _ => return Err(Fault::new(at, "Syntax error: token recognition error at: '`'")),
            }
        } else if let Some(sign) = SIGNS.iter().find(|sign| rest.starts_with(**sign)) {
            (Word::Sign(sign), sign.len())
        } else {
            return Err(Fault::new(at, format!("Syntax error: token recognition error at: '{first}'")));
        };
        words.push((at, word));
        at += length;
    }
}

/// The prefix and the opening quotes of a string literal, or `None` if none starts here.
fn opening(text: &str) -> Option<(&str, &str)> {
    let letters = text.bytes().take(3).position(|byte| matches!(byte, b'"' | b'\''))?;
    let prefix = text.get(..letters)?;
    if !matches!(prefix.to_ascii_lowercase().as_str(), "" | "r" | "b" | "br" | "rb") {
        return None;
    }
    let quotes = ["\"\"\"", "'''", "\"", "'"];
    quotes.into_iter().find(|quote| text[letters..].starts_with(quote)).map(|quote| (prefix, quote))
}

fn literal(text: &str, prefix: &str, quote: &str) -> Result<(Word, usize), String> {
    let begin = prefix.len() + quote.len();
    let is_raw = prefix.contains(['r', 'R']);
    let is_bytes = prefix.contains(['b', 'B']);
    let (mut out, mut rest) = (vec![], &text[begin..]);
    loop {
        if let Some(after) = rest.strip_prefix(quote) {
            let length = text.len() - after.len();
            let word = match is_bytes {
                true => Word::Bytes(out),
                false => Word::String(String::from_utf8(out).map_err(|_| "invalid unicode code point".to_owned())?),
            };
            return Ok((word, length));
        }
        let mut chars = rest.chars();
        match chars.next() {
            None => return Err(format!("Syntax error: token recognition error at: '{quote}'")),
            Some('\n' | '\r') if quote.len() == 1 => {
                return Err("Syntax error: a single-quoted string must end on the same line".to_owned());
            }
            Some('\\') if !is_raw => rest = escaped(chars.as_str(), is_bytes, &mut out)?,
            Some(c) => {
                out.extend(c.to_string().as_bytes());
                rest = chars.as_str();
            }
        }
    }
}

/// Decodes an escape sequence after its backslash, and returns the remaining text.
fn escaped<'a>(text: &'a str, is_bytes: bool, out: &mut Vec<u8>) -> Result<&'a str, String> {
    let first = text.chars().next().ok_or("unable to unescape string, found '\\' as last character")?;
    let plain = match first {
        'a' => Some(7),
        'b' => Some(8),
        'f' => Some(12),
        'n' => Some(b'\n'),
        'r' => Some(b'\r'),
        't' => Some(b'\t'),
        'v' => Some(11),
        '\\' | '\'' | '"' | '`' | '?' => Some(first as u8),
        _ => None,
    };
    if let Some(plain) = plain {
        out.push(plain);
        return Ok(&text[1..]);
    }
    let (digits, base, skip) = match first {
        'x' | 'X' => (2, 16, 1),
        'u' if !is_bytes => (4, 16, 1),
        'U' if !is_bytes => (8, 16, 1),
        '0'..='3' => (3, 8, 0),
        _ => return Err("unable to unescape string".to_owned()),
    };
    let number = text.get(skip..skip + digits).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
    let number = number.and_then(|number| u32::from_str_radix(number, base).ok());
    let number = number.ok_or("unable to unescape string")?;
    match u8::try_from(number) {
        Ok(byte) if is_bytes => out.push(byte),
        _ => {
            let c = char::from_u32(number).ok_or("invalid unicode code point")?;
            out.extend(c.to_string().as_bytes());
        }
    }
    Ok(&text[skip + digits..])
}

fn number(text: &str) -> Result<(Word, usize), String> {
    let digits = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    if let Some(hex) = text.strip_prefix("0x").or(text.strip_prefix("0X")) {
        let length = hex.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(hex.len());
        let value = u64::from_str_radix(&hex[..length], 16).map_err(|_| "invalid int literal".to_owned())?;
        return Ok(match hex[length..].starts_with(['u', 'U']) {
            true => (Word::Uint(value), length + 3),
            false => (Word::Int(value), length + 2),
        });
    }
    let mut length = digits(text);
    let mut is_whole = true;
    if text[length..].starts_with('.') && digits(&text[length + 1..]) > 0 {
        length += 1 + digits(&text[length + 1..]);
        is_whole = false;
    }
    if let Some(exponent) = text[length..].strip_prefix(['e', 'E']) {
        let sign = usize::from(exponent.starts_with(['+', '-']));
        let more = digits(&exponent[sign..]);
        if more > 0 {
            length += 1 + sign + more;
            is_whole = false;
        }
    }
    let written = &text[..length];
    if !is_whole {
        return Ok((Word::Double(written.parse().map_err(|_| "invalid double literal".to_owned())?), length));
    }
    if text[length..].starts_with(['u', 'U']) {
        return Ok((Word::Uint(written.parse().map_err(|_| "invalid uint literal".to_owned())?), length + 1));
    }
    Ok((Word::Int(written.parse().map_err(|_| "invalid int literal".to_owned())?), length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<Word> {
        words(text).map(|all| all.into_iter().map(|(_, word)| word).collect()).expect(text)
    }

    #[test]
    fn literals_are_read_as_they_are_written() {
        let text = |text: &str| Word::String(text.to_owned());
        for (written, word) in [
            ("1", Word::Int(1)),
            ("0x1F", Word::Int(31)),
            ("7u", Word::Uint(7)),
            ("0xAu", Word::Uint(10)),
            ("1.5", Word::Double(1.5)),
            (".5", Word::Double(0.5)),
            ("1e3", Word::Double(1000.0)),
            ("2.5E-1", Word::Double(0.25)),
            (r#""a\n\x41\u00e4\101""#, text("a\nA\u{e4}A")),
            (r"'it\'s'", text("it's")),
            (r"r'\d+\.'", text(r"\d+\.")),
            ("'''a\n'b'\n'''", text("a\n'b'\n")),
            (r#"b"\xff\303""#, Word::Bytes(vec![0xff, 0xc3])),
            ("b'\u{e4}'", Word::Bytes(vec![0xc3, 0xa4])),
            ("`a.b/c-d`", Word::Quoted("a.b/c-d".to_owned())),
            ("r", Word::Name("r".to_owned())),
        ] {
            assert_eq!(read(written), [word, Word::End], "{written}");
        }
        assert_eq!(read("a // no\n.b").len(), 4);
        assert_eq!(read("x.1").len(), 3);
    }

    #[test]
    fn an_invalid_token_is_rejected_with_its_position() {
        for (text, at) in [
            ("a @", 2),
            ("'a", 0),
            ("'a\nb'", 0),
            (r"'\q'", 0),
            ("1 + ``", 4),
            ("99999999999999999999", 0),
            (r"'\ud800'", 0),
        ] {
            assert_eq!(words(text).expect_err(text).at, at, "{text}");
        }
    }
}

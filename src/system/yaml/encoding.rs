//! Decodes text files: UTF-8, or UTF-16 with a byte order mark, with any line endings.

use std::borrow::Cow;
use std::io::Read;
use std::path::Path;
use std::{fmt, io};

/// Windows programs start every file with one, so it also occurs in the middle of concatenated files.
const BYTE_ORDER_MARK: char = '\u{feff}';
/// The largest file that is read. A path may also name a device that never ends.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The input is neither UTF-8 text nor UTF-16 text with a byte order mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotText {
    /// The first invalid line, counted from 1.
    pub line: usize,
}

impl fmt::Display for NotText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} is not UTF-8 text; save the file with the encoding UTF-8", self.line)
    }
}

impl std::error::Error for NotText {}

/// Reads and decodes a configuration file or a manifest.
///
/// # Errors
/// The file cannot be read or decoded, or is larger than 64 MiB.
pub fn file(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        let why = format!("larger than the limit of {} MiB", FILE_BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    text(&bytes).map(Cow::into_owned).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as Windows programs write it. The mark is not part of the result.
///
/// # Errors
/// The input is invalid in its encoding, or contains a NUL character.
pub fn text(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);

    // UTF-16 without a mark is often valid UTF-8, with a NUL beside each letter.
    if has_errors || text.contains('\0') {
        let valid = text.split([char::REPLACEMENT_CHARACTER, '\0']).next().unwrap_or_default();
        return Err(NotText { line: valid.matches('\n').count() + 1 });
    }
    Ok(text)
}

/// Converts CR-only line endings to LF, and removes byte order marks at the start of lines.
pub fn plain(text: &str) -> Cow<'_, str> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let old_ends = text.contains('\r') && !text.contains('\n');
    let text = if old_ends { text.replace('\r', "\n").into() } else { Cow::Borrowed(text) };
    if text.contains(BYTE_ORDER_MARK) { text.replace("\n\u{feff}", "\n").into() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_removed() {
        for bytes in [&b"a\xc3\xbc"[..], b"\xef\xbb\xbfa\xc3\xbc", b"\xff\xfea\0\xfc\0", b"\xfe\xff\0a\0\xfc"] {
            assert_eq!(text(bytes).as_deref(), Ok("aü"), "{bytes:?}");
        }
        assert_eq!(text("\u{fffd}".as_bytes()).as_deref(), Ok("\u{fffd}"));
    }

    #[test]
    fn utf16_without_a_mark_is_refused() {
        for bytes in [b"a\0\n\0b\0", b"\0a\0\n\0b"] {
            assert_eq!(text(bytes), Err(NotText { line: 1 }), "{bytes:?}");
        }
    }
}

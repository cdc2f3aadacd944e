//! Decodes text files: UTF-8 or UTF-16, with or without a byte order mark, with any line endings.

use std::borrow::Cow;
use std::io::Read;
use std::path::Path;
use std::{fmt, io};

/// Windows programs start every file with one, so it also occurs in the middle of concatenated files.
const BYTE_ORDER_MARK: char = '\u{feff}';
/// The largest file that is read. A path may also name a device that never ends.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The input is neither valid UTF-8 nor valid UTF-16.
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

/// Decodes UTF-8, or UTF-16 as Windows programs write it (YAML 1.2.2, 5.2).
///
/// # Errors
/// The input is valid in neither encoding.
pub fn text(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let unit: Option<fn([u8; 2]) -> u16> = match bytes {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => Some(u16::from_be_bytes),
        _ => None,
    };
    let Some(unit) = unit else {
        return std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| NotText {
            line: bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1,
        });
    };
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    let mut line = 1;
    for decoded in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        let char = decoded.map_err(|_| NotText { line })?;
        line += usize::from(char == '\n');
        text.push(char);
    }
    if rest.is_empty() { Ok(Cow::Owned(text)) } else { Err(NotText { line }) }
}

/// Converts CR-only line endings to LF, and removes byte order marks at the start of lines.
pub fn plain(text: &str) -> Cow<'_, str> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let old_ends = text.contains('\r') && !text.contains('\n');
    let text = if old_ends { text.replace('\r', "\n").into() } else { Cow::Borrowed(text) };
    if text.contains(BYTE_ORDER_MARK) { text.replace("\n\u{feff}", "\n").into() } else { text }
}

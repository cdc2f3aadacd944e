//! Explains YAML errors to the author of the file. The parser's own messages are meant for programmers: they name
//! Rust types and suggest other functions to call.

use std::borrow::Cow;

use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{Error, ExternalMessageSource};

use crate::limits;

/// The longest message about one value. It has room for a list of valid fields.
pub const MESSAGE_BYTES_MAX: usize = 2000;
/// Looks like a space, but is not whitespace in YAML.
const NO_BREAK_SPACE: char = '\u{a0}';
/// The text before and after the key's name in the message for a duplicate key.
pub const REPEATED: [&str; 2] = ["the key ", " is defined twice"];

/// Why a configuration file cannot be deserialized. `message` is the result of [`describe`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    #[error("line {line}, column {column}: {message}")]
    At { line: u64, column: u64, message: String },
    /// The parser reported no position.
    #[error("{message}")]
    Unlocated { message: String },
}

/// [`describe`], preceded by the line and column.
pub fn describe_with_position(error: &Error, text: &str) -> ReadError {
    let message = describe(error, text);
    match error.location() {
        Some(at) => ReadError::At { line: at.line(), column: at.column(), message },
        None => ReadError::Unlocated { message },
    }
}

/// Describes the error and how to fix it, in one line and without the position.
pub fn describe(error: &Error, text: &str) -> String {
    let error = cause(error);
    let words = shortened(&words(error), MESSAGE_BYTES_MAX).into_owned();
    let at = error.location().map_or(0, |at| at.line() as usize);
    let line = |at: usize| at.checked_sub(1).and_then(|before| text.lines().nth(before)).unwrap_or_default();
    match advice(line(at), line(at.saturating_sub(1))) {
        advice if advice.is_empty() || matches!(error, Error::DuplicateMappingKey { .. }) => words,
        advice => format!("{words}; {advice}"),
    }
}

/// Leaves out the middle of a long message. Its start says where the problem is, and its end what to do.
pub fn shortened(message: &str, bytes_max: usize) -> Cow<'_, str> {
    if message.len() <= bytes_max {
        return message.into();
    }

    let is_boundary = |at: &usize| message.is_char_boundary(*at);
    let from = (0..=bytes_max / 2).rfind(is_boundary).unwrap_or(0);
    let to = (message.len() - bytes_max / 2..message.len()).find(is_boundary).unwrap_or(message.len());
    format!("{}[... {} bytes omitted ...]{}", &message[..from], to - from, &message[to..]).into()
}

/// The error at the place where a value is defined, rather than where an alias refers to it.
pub fn cause(error: &Error) -> &Error {
    let mut error = error.without_snippet();
    while let Error::AliasError { error: inner, .. } = error {
        error = inner;
    }
    error
}

/// Advice for common mistakes, based on the line of the error and the line before it.
fn advice(line: &str, before: &str) -> &'static str {
    if line.contains("{{") {
        "{{ }} is template syntax; render the template first"
    } else if line.starts_with("```") {
        "``` is a Markdown code fence; remove such lines"
    } else if [line, before].iter().any(|line| line.contains(NO_BREAK_SPACE)) {
        "the line contains a no-break space, often copied from a web page; replace it with a normal space"
    } else if line.starts_with("---") && line.trim_end() != "---" {
        "a line that separates documents must contain only ---"
    } else if [line, before].iter().any(|line| line.starts_with('%')) {
        "a line that begins with % is a YAML directive; remove it"
    } else {
        ""
    }
}

fn words(error: &Error) -> String {
    let words = match error {
        Error::ExternalMessage { source, .. } => match &**source {
            ExternalMessageSource::Parser(fault) => syntax(fault.kind()),
            _ => "",
        },
        Error::Unexpected { expected, .. } | Error::InvalidScalar { ty: expected, .. } => return must_be(expected),
        Error::SerdeInvalidType { expected, .. } | Error::SerdeInvalidValue { expected, .. } => {
            return must_be(expected);
        }
        Error::SerdeUnknownField { field, expected, .. } => {
            return format!("unknown field {field:?}; valid fields: {}", expected.join(", "));
        }
        Error::SerdeUnknownVariant { variant, expected, .. } => {
            return format!("unknown value {variant:?}; valid values: {}", expected.join(", "));
        }
        Error::SerdeMissingField { field, .. } => return format!("the field {field:?} is missing"),
        Error::DuplicateMappingKey { key, .. } => {
            return format!("{}{}{}", REPEATED[0], key.as_deref().unwrap_or_default(), REPEATED[1]);
        }
        Error::NonFiniteFloat { value, .. } => {
            return format!("{value} is not a supported number; if it is a string, quote it");
        }
        Error::SerdeInvalidLength { .. } => "this list has too many or too few items",
        Error::Eof { .. } => "the document is empty",
        Error::NullIntoString { .. } | Error::InvalidCharNull { .. } => {
            "the value is missing; write a string, or \"\" for an empty one"
        }
        Error::MultipleDocuments { .. } => "only one document is allowed; remove the line --- and everything below it",
        Error::ExpectedStringKeyForExternallyTaggedEnum { .. }
        | Error::ExternallyTaggedEnumExpectedScalarOrMapping { .. }
        | Error::ExpectedMappingEndAfterEnumVariantValue { .. }
        | Error::UnexpectedValueForUnitEnumVariant { .. } => "this must be a single word",
        Error::UnknownAnchor { .. } => "the alias *name has no earlier anchor &name; quote a string that begins with *",
        Error::RecursiveReferencesRequireWeakTypes { .. } => "a value cannot contain an alias (*name) to itself",
        Error::MergeValueNotMapOrSeqOfMaps { .. } => "<< must be followed by a map or a list of maps",
        Error::InvalidBinaryBase64 { .. }
        | Error::BinaryNotUtf8 { .. }
        | Error::TaggedScalarCannotDeserializeIntoString { .. }
        | Error::TaggedEnumMismatch { .. }
        | Error::TaggedStructFieldName { .. }
        | Error::UnsupportedTag { .. } => "the tag (!name) does not match the type of this value; remove it",
        Error::Budget { .. }
        | Error::AliasReplayCounterOverflow { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasExpansionLimitExceeded { .. }
        | Error::AliasReplayStackDepthExceeded { .. } => return limits::exceeded(error),
        _ => "",
    };
    if words.is_empty() { one_line(&error.to_string()) } else { words.to_owned() }
}

/// The message for a value of the wrong type. `wanted` is the parser's or serde's name for the expected type.
fn must_be(wanted: &str) -> String {
    let what = match wanted {
        "sequence start" | "a sequence" => "a list",
        "mapping start" | "a map" => "a map (name: value)",
        "string scalar" | "a string" | "path string" => "a string",
        "boolean" | "a boolean" => "true or false",
        "floating point" | "f32" | "f64" => "a number",
        "i8" | "i16" | "i32" | "i64" | "isize" => "a whole number",
        "u8" | "u16" | "u32" | "u64" | "usize" => "a whole number that is not negative and not too large",
        "enum variant" | "variant identifier" => "a single word",
        _ if wanted.starts_with("struct ") => "a map (name: value)",
        _ => wanted,
    };
    format!("this must be {what}")
}

/// The message for a syntax error. Empty for errors that no input can cause.
fn syntax(fault: &ErrorKind) -> &'static str {
    match fault {
        ErrorKind::UnclosedFlowCollection { .. }
        | ErrorKind::UnexpectedEofFlowSequence
        | ErrorKind::UnexpectedEofFlowMapping
        | ErrorKind::UnexpectedEofImplicitFlowMapping => "this bracket is not closed",
        ErrorKind::MisplacedFlowCollectionEnd | ErrorKind::MismatchedFlowCollectionEnd { .. } => {
            "this bracket has no matching opening bracket"
        }
        ErrorKind::ExpectedFlowMappingSeparator | ErrorKind::ExpectedFlowSequenceSeparator => {
            "a comma or the closing bracket is missing"
        }
        ErrorKind::UnclosedQuotedScalar | ErrorKind::DocumentIndicatorInQuotedScalar => "this quote is not closed",
        ErrorKind::InvalidTrailingSingleQuotedScalar | ErrorKind::InvalidTrailingDoubleQuotedScalar => {
            "extra text after the closing quote; quote the whole string"
        }
        ErrorKind::UnknownQuotedScalarEscape
        | ErrorKind::InvalidQuotedScalarHexEscape
        | ErrorKind::InvalidLowSurrogateHexEscape
        | ErrorKind::InvalidLowSurrogate
        | ErrorKind::MissingLowSurrogate
        | ErrorKind::UnpairedLowSurrogate
        | ErrorKind::InvalidUnicodeEscape => {
            "unknown escape in double quotes; write \\\\ for a backslash, or use single quotes"
        }
        ErrorKind::MappingValueNotAllowed
        | ErrorKind::FlowMappingValueAdjacentCollection
        | ErrorKind::InvalidMappingValueWhitespace
        | ErrorKind::InvalidColonPlacement => "a colon is not allowed here; quote a string that has a colon",
        ErrorKind::SimpleKeyExpected | ErrorKind::InvalidSimpleKey => "a colon is missing after this key",
        ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation
        | ErrorKind::TabAtBlockScalarStart
        | ErrorKind::TabInPlainScalar => "tabs are not allowed here; indent with spaces",
        ErrorKind::ExpectedBlockMappingKey
        | ErrorKind::ExpectedBlockSequenceEntry
        | ErrorKind::ExpectedDocumentStart
        | ErrorKind::InvalidDocumentEnd
        | ErrorKind::InvalidIndentation
        | ErrorKind::InvalidBlockScalarIndent
        | ErrorKind::InvalidQuotedScalarIndent
        | ErrorKind::InvalidFlowScalarIndent => {
            "this does not continue the previous line; indent the line like its neighbors, or quote the whole string"
        }
        ErrorKind::BlockSequenceEntryNotAllowed
        | ErrorKind::BlockEntryInFlowCollection
        | ErrorKind::InvalidBlockEntryWhitespace
        | ErrorKind::PlainScalarStartsWithDashFlowIndicator => {
            "each list item must start a new line with - and a space; quote a string that begins with -"
        }
        ErrorKind::ExpectedNodeContent
        | ErrorKind::UnexpectedEof
        | ErrorKind::UnexpectedEofBlockSequence
        | ErrorKind::UnexpectedEofBlockMapping
        | ErrorKind::UnexpectedEndOfPlainScalar => "a value is missing",
        ErrorKind::CommentInterceptedScalar | ErrorKind::CommentNotSeparated | ErrorKind::ExpectedWhitespace => {
            "a comment is not allowed here; quote a string that has a #"
        }
        ErrorKind::InvalidBlockScalarHeader | ErrorKind::ZeroBlockScalarIndent => {
            "a block string starts on the line below | or >; quote a string that begins with either character"
        }
        ErrorKind::UnexpectedCharacter { character } if !character.is_ascii_punctuation() => {
            "there is an invisible character here; remove it"
        }
        ErrorKind::BomInsideDocument => "there is an invisible character here; remove it",
        ErrorKind::UnexpectedCharacter { .. }
        | ErrorKind::MappingKeyNotAllowed
        | ErrorKind::MissingAnchorOrAliasName
        | ErrorKind::UndeclaredTagHandle
        | ErrorKind::ExpectedTagBang
        | ErrorKind::InvalidGlobalTagCharacter
        | ErrorKind::InvalidTagTerminator
        | ErrorKind::MissingTagUri
        | ErrorKind::UnclosedVerbatimTag
        | ErrorKind::InvalidTagEscape
        | ErrorKind::InvalidTagUtf8LeadingByte
        | ErrorKind::InvalidTagUtf8TrailingByte
        | ErrorKind::InvalidTagUtf8 => "a string that begins with this character must be quoted",
        ErrorKind::RecursionLimitExceeded => "lists and maps are nested too deeply",
        _ => "",
    }
}

/// The parser's text without its position and without line breaks.
fn one_line(message: &str) -> String {
    let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let cut = message.find(" at line ").filter(|at| message[*at..].contains("column"));
    cut.map_or(message.as_str(), |at| &message[..at]).to_owned()
}

//! What is wrong with a text, in words for who has written it. Those of the parser are for programmers: they name types of Rust, and what to call
//! in place of what was called.

use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{Error, ExternalMessageSource};

/// Looks like a space, and is a letter to YAML.
const NO_BREAK_SPACE: char = '\u{a0}';
/// Around the name of a key that a map has already.
pub const REPEATED: [&str; 2] = ["the key ", " stands here for the second time"];

/// Where it is wrong, and what.
pub fn told(error: &Error, text: &str) -> String {
    let said = said(error, text);
    match error.location() {
        Some(at) => format!("line {}, column {}: {said}", at.line(), at.column()),
        None => said,
    }
}

/// What is wrong and what to do about it, in one line; the position is told apart.
pub fn said(error: &Error, text: &str) -> String {
    let error = cause(error);
    let words = words(error);
    let at = error.location().map_or(0, |at| at.line() as usize);
    let line = |at: usize| at.checked_sub(1).and_then(|before| text.lines().nth(before)).unwrap_or_default();
    match advice(line(at), line(at.saturating_sub(1))) {
        advice if advice.is_empty() || matches!(error, Error::DuplicateMappingKey { .. }) => words,
        advice => format!("{words}; {advice}"),
    }
}

/// What is wrong where something is written, and not where an alias repeats it.
pub fn cause(error: &Error) -> &Error {
    let mut error = error.without_snippet();
    while let Error::AliasError { error: inner, .. } = error {
        error = inner;
    }
    error
}

/// What to do about the usual mistakes, by the line that the parser means and the one before.
fn advice(line: &str, before: &str) -> &'static str {
    if line.contains("{{") {
        "{{ }} belongs to a template, which must be filled in first"
    } else if line.starts_with("```") {
        "``` belongs to the text around it; leave such lines out"
    } else if [line, before].iter().any(|line| line.contains(NO_BREAK_SPACE)) {
        "a no-break space stands there, as web pages have them; type a space"
    } else if line.starts_with("---") && line.trim_end() != "---" {
        "a line that separates documents is --- alone"
    } else if [line, before].iter().any(|line| line.starts_with('%')) {
        "a line that begins with % is for the parser; leave it out"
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
            return format!("there is no field {field:?}, only {}", expected.join(", "));
        }
        Error::SerdeUnknownVariant { variant, expected, .. } => {
            return format!("there is no {variant:?}, only {}", expected.join(", "));
        }
        Error::SerdeMissingField { field, .. } => return format!("the field {field:?} is missing"),
        Error::DuplicateMappingKey { key, .. } => {
            return format!("{}{}{}", REPEATED[0], key.as_deref().unwrap_or_default(), REPEATED[1]);
        }
        Error::NonFiniteFloat { value, .. } => {
            return format!("nothing takes {value} as a number; if it is a text, quote it");
        }
        Error::SerdeInvalidLength { .. } => "this list has too many parts, or too few",
        Error::Eof { .. } => "there is nothing in it",
        Error::NullIntoString { .. } | Error::InvalidCharNull { .. } => {
            "nothing stands here; write a text, or \"\" for an empty one"
        }
        Error::MultipleDocuments { .. } => "there may be one document alone; leave out the line --- and all below it",
        Error::ExpectedStringKeyForExternallyTaggedEnum { .. }
        | Error::ExternallyTaggedEnumExpectedScalarOrMapping { .. }
        | Error::ExpectedMappingEndAfterEnumVariantValue { .. }
        | Error::UnexpectedValueForUnitEnumVariant { .. } => "this must be a word alone",
        Error::UnknownAnchor { .. } => {
            "*name repeats what was written before with &name, and nothing was; quote a text that begins with *"
        }
        Error::RecursiveReferencesRequireWeakTypes { .. } => "a value cannot have itself (*name) in it",
        Error::MergeValueNotMapOrSeqOfMaps { .. } => "behind << stands a map, or a list of maps",
        Error::InvalidBinaryBase64 { .. }
        | Error::BinaryNotUtf8 { .. }
        | Error::TaggedScalarCannotDeserializeIntoString { .. }
        | Error::TaggedEnumMismatch { .. }
        | Error::UnsupportedTag { .. } => "what begins with ! says another type than this has; leave it out",
        Error::Budget { .. }
        | Error::AliasReplayCounterOverflow { .. }
        | Error::AliasReplayLimitExceeded { .. }
        | Error::AliasExpansionLimitExceeded { .. }
        | Error::AliasReplayStackDepthExceeded { .. } => {
            "there is too much in it, or its aliases (*name) repeat too much"
        }
        _ => "",
    };
    if words.is_empty() { one_line(&error.to_string()) } else { words.to_owned() }
}

/// What is wanted there, by the parser's name for it or by Rust's.
fn must_be(wanted: &str) -> String {
    let what = match wanted {
        "sequence start" | "a sequence" => "a list",
        "mapping start" | "a map" => "a map (name: value)",
        "string scalar" | "a string" | "path string" => "a text",
        "boolean" | "a boolean" => "true or false",
        "floating point" | "f32" | "f64" => "a number",
        "i8" | "i16" | "i32" | "i64" | "isize" => "a whole number",
        "u8" | "u16" | "u32" | "u64" | "usize" => "a whole number, and neither negative nor huge",
        "enum variant" | "variant identifier" => "a word alone",
        _ if wanted.starts_with("struct ") => "a map (name: value)",
        _ => wanted,
    };
    format!("this must be {what}")
}

/// Of what is no YAML. Empty: nobody can write what leads there.
fn syntax(fault: &ErrorKind) -> &'static str {
    match fault {
        ErrorKind::UnclosedFlowCollection { .. }
        | ErrorKind::UnexpectedEofFlowSequence
        | ErrorKind::UnexpectedEofFlowMapping
        | ErrorKind::UnexpectedEofImplicitFlowMapping => "this bracket has no end",
        ErrorKind::MisplacedFlowCollectionEnd | ErrorKind::MismatchedFlowCollectionEnd { .. } => {
            "this bracket ends nothing that one of its kind began"
        }
        ErrorKind::ExpectedFlowMappingSeparator | ErrorKind::ExpectedFlowSequenceSeparator => {
            "a comma is missing, or the bracket at the end"
        }
        ErrorKind::UnclosedQuotedScalar | ErrorKind::DocumentIndicatorInQuotedScalar => "this quote has no end",
        ErrorKind::InvalidTrailingSingleQuotedScalar | ErrorKind::InvalidTrailingDoubleQuotedScalar => {
            "something stands behind the quote that ends the text; quote all of it"
        }
        ErrorKind::UnknownQuotedScalarEscape
        | ErrorKind::InvalidQuotedScalarHexEscape
        | ErrorKind::InvalidLowSurrogateHexEscape
        | ErrorKind::InvalidLowSurrogate
        | ErrorKind::MissingLowSurrogate
        | ErrorKind::UnpairedLowSurrogate
        | ErrorKind::InvalidUnicodeEscape => {
            "within \"\" a \\ begins a sign, and there is no such one; write \\\\, or use ''"
        }
        ErrorKind::MappingValueNotAllowed
        | ErrorKind::FlowMappingValueAdjacentCollection
        | ErrorKind::InvalidMappingValueWhitespace
        | ErrorKind::InvalidColonPlacement => "there is a colon too many; quote a text that has a colon",
        ErrorKind::SimpleKeyExpected | ErrorKind::InvalidSimpleKey => "behind this name a colon is missing",
        ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation
        | ErrorKind::TabAtBlockScalarStart
        | ErrorKind::TabInPlainScalar => "a tab stands here; indent with spaces",
        ErrorKind::ExpectedBlockMappingKey
        | ErrorKind::ExpectedBlockSequenceEntry
        | ErrorKind::ExpectedDocumentStart
        | ErrorKind::InvalidDocumentEnd
        | ErrorKind::InvalidIndentation
        | ErrorKind::InvalidBlockScalarIndent
        | ErrorKind::InvalidQuotedScalarIndent
        | ErrorKind::InvalidFlowScalarIndent => {
            "this belongs to nothing before it; indent the line as its neighbours are, or quote all of the text"
        }
        ErrorKind::BlockSequenceEntryNotAllowed
        | ErrorKind::BlockEntryInFlowCollection
        | ErrorKind::InvalidBlockEntryWhitespace
        | ErrorKind::PlainScalarStartsWithDashFlowIndicator => {
            "a list has each - in a line of its own, with a space behind it; quote a text that begins with -"
        }
        ErrorKind::ExpectedNodeContent
        | ErrorKind::UnexpectedEof
        | ErrorKind::UnexpectedEofBlockSequence
        | ErrorKind::UnexpectedEofBlockMapping
        | ErrorKind::UnexpectedEndOfPlainScalar => "a value is missing",
        ErrorKind::CommentInterceptedScalar | ErrorKind::CommentNotSeparated | ErrorKind::ExpectedWhitespace => {
            "a comment cannot stand here; quote a text that has a #"
        }
        ErrorKind::InvalidBlockScalarHeader | ErrorKind::ZeroBlockScalarIndent => {
            "the text begins in the line below | or >; quote one that begins with these"
        }
        ErrorKind::UnexpectedCharacter { character } if !character.is_ascii_punctuation() => {
            "a sign stands here that cannot be seen; take it out"
        }
        ErrorKind::BomInsideDocument => "a sign stands here that cannot be seen; take it out",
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
        | ErrorKind::InvalidTagUtf8 => "a text that begins so must be quoted",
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

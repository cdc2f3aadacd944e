//! Formats a program's data for a terminal. No control character is printed as it is, and none is dropped.

use phalanx_cli_base::{CliError, text};
pub use phalanx_why::text::escaped as line;
use phalanx_why::text::is_control;
use serde_json::Value;

use super::document;

/// Returns a key or a name as it is, or as a JSON string if it is empty or would be hard to read back.
pub fn word(word: &str) -> String {
    let is_unusual = |letter: char| letter == '"' || letter.is_whitespace() || is_control(letter);
    if word.is_empty() || word.contains(is_unusual) { line(&Value::from(word).to_string()) } else { word.to_owned() }
}

pub fn json(value: &Value) -> Result<String, CliError> {
    // Within strings, the serializer has escaped line feeds already.
    Ok(text::json(value)?.split_terminator('\n').map(|text| line(text) + "\n").collect())
}

pub fn yaml(value: &Value) -> Result<String, CliError> {
    let yaml = text::yaml(value)?;

    // Only quoted text can have escapes. JSON quotes everything, and is valid YAML.
    let has_controls = yaml.contains(|letter| letter != '\n' && is_control(letter));
    let reads_back = document::parse(yaml.as_bytes()).is_ok_and(|read| read == *value);
    if has_controls || !reads_back { json(value) } else { Ok(yaml) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HOSTILE: &str = "a\0\u{1b}[2J\u{7f}\u{9b}\u{202e}\r\n\"é";

    #[test]
    fn only_unusual_keys_are_quoted_and_they_can_be_read_back() {
        assert_eq!(word("../a%2F/é"), "../a%2F/é");
        for key in ["", "a b", "\"a\"", HOSTILE] {
            assert_eq!(serde_json::from_str::<String>(&word(key)).expect("JSON"), key);
            assert!(!word(key).contains(is_control));
        }
    }

    #[test]
    fn documents_have_no_control_characters_and_lose_none() {
        let value = json!({HOSTILE: [HOSTILE]});
        for text in [json(&value), yaml(&value)] {
            assert!(!text.expect("text").contains(|letter| letter != '\n' && is_control(letter)));
        }
        assert_eq!(serde_json::from_str::<Value>(&json(&value).expect("text")).expect("JSON"), value);
    }
}

//! The syntax of lowercase DNS names, with Kubernetes' messages. Callers check the length, and report it separately.

/// The maximum length of a label, in bytes.
pub const LABEL_LEN_MAX: usize = 63;
/// The maximum length of a subdomain, in bytes.
pub const SUBDOMAIN_LEN_MAX: usize = 253;

/// The message for a text that fails [`is_label`].
pub const LABEL_RULE: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
/// The message for a text that fails [`is_subdomain`].
pub const SUBDOMAIN_RULE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
/// The message for a text that fails [`is_1035_label`].
pub const LABEL_1035_RULE: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";

/// Whether a text is an RFC 1123 label: letters, digits and `-`, with no `-` at either end.
pub fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !text.is_empty() && !text.starts_with('-') && !text.ends_with('-') && text.bytes().all(is_allowed)
}

/// Whether a text consists of RFC 1123 labels, separated by dots.
pub fn is_subdomain(text: &str) -> bool {
    text.split('.').all(is_label)
}

/// Whether a text is an RFC 1035 label, which must also start with a letter.
pub fn is_1035_label(text: &str) -> bool {
    is_label(text) && text.starts_with(|c: char| c.is_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_syntax_accepts_only_its_names() {
        for (text, expected) in [
            ("a-1", [true, true, true]),
            ("1-a", [false, true, true]),
            ("a.b", [false, false, true]),
            ("a..b", [false; 3]),
            ("-a", [false; 3]),
            ("a-", [false; 3]),
            ("A", [false; 3]),
            ("", [false; 3]),
        ] {
            assert_eq!([is_1035_label(text), is_label(text), is_subdomain(text)], expected, "{text:?}");
        }
    }
}

//! Validates the formats of names, keys and values, with Kubernetes' messages.

use phalanx_sys::dns_names::{self, LABEL_LEN_MAX, SUBDOMAIN_LEN_MAX, is_label};

fn is_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

fn too_long(max: usize) -> String {
    format!("must be no more than {max} bytes")
}

/// A DNS-1123 label, such as a namespace's name.
///
/// # Errors
/// Kubernetes' error message.
pub fn dns_label(text: &str) -> Result<(), String> {
    if text.len() > LABEL_LEN_MAX {
        return Err(too_long(LABEL_LEN_MAX));
    }
    if is_label(text) {
        return Ok(());
    }
    Err(dns_names::LABEL_RULE.to_owned())
}

/// A DNS-1123 subdomain, such as most objects' name.
///
/// # Errors
/// Kubernetes' error message.
pub fn dns_subdomain(text: &str) -> Result<(), String> {
    if text.len() > SUBDOMAIN_LEN_MAX {
        return Err(too_long(SUBDOMAIN_LEN_MAX));
    }
    if dns_names::is_subdomain(text) {
        return Ok(());
    }
    Err(dns_names::SUBDOMAIN_RULE.to_owned())
}

fn is_name_part(text: &str) -> bool {
    let bytes = text.as_bytes();
    let ends = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    ends(bytes.first())
        && ends(bytes.last())
        && bytes.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
}

/// `name` or `prefix.example.com/name`: a label's key, a finalizer, a resource.
///
/// # Errors
/// Kubernetes' error message.
pub fn qualified_name(text: &str) -> Result<(), String> {
    let form = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
    let (prefix, name) = match text.split_once('/') {
        None => (None, text),
        Some((prefix, name)) if !name.contains('/') => (Some(prefix), name),
        Some(_) => {
            return Err(format!(
                "a qualified name {form} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            ));
        }
    };
    match prefix {
        Some("") => return Err("prefix part must be non-empty".to_owned()),
        Some(prefix) => dns_subdomain(prefix).map_err(|why| format!("prefix part {why}"))?,
        None => {}
    }
    if name.is_empty() {
        return Err("name part must be non-empty".to_owned());
    }
    if name.len() > LABEL_LEN_MAX {
        return Err(format!("name part {}", too_long(LABEL_LEN_MAX)));
    }
    if is_name_part(name) { Ok(()) } else { Err(format!("name part {form}")) }
}

/// The key of a label.
///
/// # Errors
/// As [`qualified_name`].
pub fn label_key(text: &str) -> Result<(), String> {
    qualified_name(text)
}

/// The value of a label; it may be empty.
///
/// # Errors
/// Kubernetes' error message.
pub fn label_value(text: &str) -> Result<(), String> {
    if text.len() > LABEL_LEN_MAX {
        return Err(too_long(LABEL_LEN_MAX));
    }
    if text.is_empty() || is_name_part(text) {
        return Ok(());
    }
    Err("a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')".to_owned())
}

/// The key of a ConfigMap's or Secret's value.
pub fn config_key(text: &str) -> Result<(), String> {
    if text.len() > SUBDOMAIN_LEN_MAX {
        return Err(too_long(SUBDOMAIN_LEN_MAX));
    }
    if text == "." || text == ".." {
        return Err(format!("must not be '{text}'"));
    }
    if text.starts_with("..") {
        return Err("must not start with '..'".to_owned());
    }
    if !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.')) {
        return Ok(());
    }
    Err("a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')".to_owned())
}

/// A DNS-1123 subdomain whose labels may have underscores, such as a pod's DNS search domain.
pub fn subdomain_with_underscores(text: &str) -> Result<(), String> {
    if text.len() > SUBDOMAIN_LEN_MAX {
        return Err(too_long(SUBDOMAIN_LEN_MAX));
    }
    let is_part = |part: &str| is_label(&part.strip_prefix('_').unwrap_or(part).replace('_', "-"));
    if text.split('.').all(is_part) {
        return Ok(());
    }
    Err("a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')".to_owned())
}

/// A host with or without a `*.` before it.
pub fn host_pattern(text: &str) -> Result<(), String> {
    if !text.contains('*') {
        return dns_subdomain(text);
    }
    if text.len() > SUBDOMAIN_LEN_MAX {
        return Err(too_long(SUBDOMAIN_LEN_MAX));
    }
    if text.strip_prefix("*.").is_some_and(|rest| dns_subdomain(rest).is_ok()) {
        return Ok(());
    }
    Err("a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')".to_owned())
}

/// A domain name with at least two labels, with or without the dot at its end.
pub fn full_domain(text: &str) -> Result<(), String> {
    let text = text.strip_suffix('.').unwrap_or(text);
    dns_subdomain(text)?;
    if !text.contains('.') {
        return Err("should be a domain with at least two segments separated by dots".to_owned());
    }
    text.split('.').try_for_each(dns_label)
}

/// `example.com/name`, where the name may be any path.
pub fn domain_path(text: &str) -> Result<(), String> {
    let Some((domain, path)) = text.split_once('/').filter(|(domain, path)| !domain.is_empty() && !path.is_empty())
    else {
        return Err("must be a domain-prefixed path (such as \"acme.io/foo\")".to_owned());
    };
    dns_subdomain(domain)?;
    if path.bytes().all(|b| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b)) {
        return Ok(());
    }
    Err("Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')".to_owned())
}

/// A single segment of a URL path.
pub fn path_segment(text: &str) -> Result<(), String> {
    if matches!(text, "." | "..") {
        return Err(format!("may not be '{text}'"));
    }
    match ["/", "%"].into_iter().find(|part| text.contains(part)) {
        Some(part) => Err(format!("may not contain '{part}'")),
        None => Ok(()),
    }
}

/// The name of an HTTP header.
pub fn http_header(text: &str) -> Result<(), String> {
    if !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
        return Ok(());
    }
    Err("a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')".to_owned())
}

/// The name of a kernel parameter, with dots or slashes between its parts.
pub fn sysctl(text: &str) -> Result<(), String> {
    let is_part = |part: &str| {
        let ends = |byte: Option<&u8>| byte.is_some_and(|&b| is_alphanumeric(b));
        let bytes = part.as_bytes();
        let inside = bytes.iter().all(|&b| is_alphanumeric(b) || matches!(b, b'-' | b'_'));
        ends(bytes.first()) && ends(bytes.last()) && inside
    };
    if text.len() <= SUBDOMAIN_LEN_MAX && text.split(['.', '/']).all(is_part) {
        return Ok(());
    }
    Err(format!(
        "must have at most {SUBDOMAIN_LEN_MAX} characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$"
    ))
}

/// A path without `..` in it.
pub fn no_backsteps(path: &str) -> Result<(), String> {
    if path.split('/').any(|part| part == "..") { Err("must not contain '..'".to_owned()) } else { Ok(()) }
}

/// A relative path without `..` segments.
pub fn descending_path(path: &str) -> Result<(), String> {
    if path.starts_with('/') { Err("must be a relative path".to_owned()) } else { no_backsteps(path) }
}

/// The path of a file in a volume. Names that start with `..` are reserved for the volume's own use.
pub fn file_path(path: &str) -> Result<(), String> {
    descending_path(path)?;
    if path.starts_with("..") { Err("must not start with '..'".to_owned()) } else { Ok(()) }
}

/// The name of an environment variable: anything printable without `=`.
pub fn env_name(text: &str) -> Result<(), String> {
    if !text.is_empty() && text.bytes().all(|b| (b' '..=b'~').contains(&b) && b != b'=') {
        return Ok(());
    }
    Err("a valid environment variable name must consist only of printable ASCII characters other than '='".to_owned())
}

/// The name of a port.
pub fn port_name(text: &str) -> Result<(), String> {
    const PORT_NAME_LEN_MAX: usize = 15;
    if text.len() > PORT_NAME_LEN_MAX {
        return Err(format!("must be no more than {PORT_NAME_LEN_MAX} bytes"));
    }
    if !text.bytes().all(|b| is_alphanumeric(b) || b == b'-') || text.is_empty() {
        return Err("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned());
    }
    if !text.bytes().any(|b| b.is_ascii_lowercase()) {
        return Err("must contain at least one letter (a-z)".to_owned());
    }
    if text.contains("--") {
        return Err("must not contain consecutive hyphens".to_owned());
    }
    if text.starts_with('-') || text.ends_with('-') {
        return Err("must not begin or end with a hyphen".to_owned());
    }
    Ok(())
}

/// A DNS-1035 label: one that begins with a letter, such as the version of a group.
pub fn dns_1035_label(text: &str) -> Result<(), String> {
    if text.len() > LABEL_LEN_MAX {
        return Err(too_long(LABEL_LEN_MAX));
    }
    if dns_names::is_1035_label(text) {
        return Ok(());
    }
    Err(dns_names::LABEL_1035_RULE.to_owned())
}

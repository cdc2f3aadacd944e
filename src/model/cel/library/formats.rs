//! Kubernetes' named string formats and their validation messages (`pkg/cel/library/format.go`).

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use phalanx_sys::dns_names::{self, LABEL_LEN_MAX, SUBDOMAIN_LEN_MAX};

use super::super::eval::no_overload;
use super::super::value::{Opaque, Value};
use super::urls::Url;
use super::{Done, time};

/// Each format with the length of its pattern, which determines the cost of a check.
const FORMATS: [(&str, usize); 13] = [
    ("dns1123Label", 30),
    ("dns1123Subdomain", 60),
    ("dns1035Label", 30),
    ("qualifiedName", 60),
    ("dns1123LabelPrefix", 30),
    ("dns1123SubdomainPrefix", 60),
    ("dns1035LabelPrefix", 30),
    ("labelValue", 40),
    ("uri", 1_103),
    ("uuid", 70),
    ("byte", 84),
    ("date", 160),
    ("datetime", 160),
];

pub(super) fn length(format: &str) -> usize {
    FORMATS.iter().find(|(name, _)| *name == format).map_or(0, |(_, length)| *length)
}

pub(super) fn call<'a>(name: &str, args: &[Value<'a>]) -> Option<Done<'a>> {
    let named = |name: &str| {
        FORMATS.iter().find(|(known, _)| *known == name).map(|(known, _)| Value::Opaque(Opaque::Format(known)))
    };
    Some(match (name, args) {
        ("format.named", [Value::String(name)]) => Ok(named(name).map_or(Value::Optional(None), Value::some)),
        ("validate", [Value::Opaque(Opaque::Format(format)), Value::String(text)]) => {
            let faults: Vec<Value<'a>> =
                faults(format, text).into_iter().map(|fault| Value::String(fault.into())).collect();
            Ok(if faults.is_empty() { Value::Optional(None) } else { Value::some(Value::list(faults)) })
        }
        (name, []) => named(name.strip_prefix("format.")?).map_or_else(no_overload, Ok),
        _ => return None,
    })
}

fn faults(format: &str, text: &str) -> Vec<String> {
    let (format, text) = match format.strip_suffix("Prefix") {
        // A name prefix gets a suffix later, so it may end with a dash.
        Some(format) => {
            (format, text.strip_suffix('-').map(|text| format!("{text}a")).unwrap_or_else(|| text.to_owned()))
        }
        None => (format, text.to_owned()),
    };
    let text = &*text;
    let mut faults = vec![];
    let mut long = |most: usize| {
        if text.len() > most {
            faults.push(format!("must be no more than {most} characters"));
        }
    };
    let fault = match format {
        "dns1123Label" => {
            long(LABEL_LEN_MAX);
            (!dns_names::is_label(text)).then_some(dns_names::LABEL_RULE)
        }
        "dns1035Label" => {
            long(LABEL_LEN_MAX);
            (!dns_names::is_1035_label(text)).then_some(dns_names::LABEL_1035_RULE)
        }
        "dns1123Subdomain" => {
            long(SUBDOMAIN_LEN_MAX);
            (!dns_names::is_subdomain(text)).then_some(dns_names::SUBDOMAIN_RULE)
        }
        "qualifiedName" => return qualified_name(text),
        "labelValue" => {
            long(LABEL_LEN_MAX);
            (!(text.is_empty() || is_name(text))).then_some(
                "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')",
            )
        }
        "uri" => return Url::parse(text).err().into_iter().collect(),
        "uuid" => {
            let digits: Vec<&str> = text.split('-').collect();
            let is_hex = |part: &&str| part.bytes().all(|byte| byte.is_ascii_hexdigit());
            let lengths: Vec<usize> = digits.iter().map(|part| part.len()).collect();
            let is_uuid = (lengths == [8, 4, 4, 4, 12] || lengths == [32]) && digits.iter().all(is_hex);
            (!is_uuid).then_some("does not match the UUID format")
        }
        "byte" => BASE64_STANDARD.decode(text).is_err().then_some("invalid base64"),
        "date" => time::date(text).is_none().then_some("invalid date"),
        _ => time::timestamp(text).is_none().then_some("invalid datetime"),
    };
    faults.extend(fault.map(str::to_owned));
    faults
}

fn is_name(text: &str) -> bool {
    let is_end = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_end) && text.ends_with(is_end) && text.chars().all(|c| is_end(c) || "-_.".contains(c))
}

/// Validates `prefix/name`, where the prefix is optional.
fn qualified_name(text: &str) -> Vec<String> {
    const FORM: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
    let mut found = vec![];
    let name = match text.split('/').collect::<Vec<_>>()[..] {
        [name] => name,
        [prefix, name] => {
            match prefix {
                "" => found.push("prefix part must be non-empty".to_owned()),
                prefix => found
                    .extend(faults("dns1123Subdomain", prefix).into_iter().map(|fault| format!("prefix part {fault}"))),
            }
            name
        }
        _ => {
            return vec![format!(
                "a qualified name {FORM} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    if name.is_empty() {
        found.push("name part must be non-empty".to_owned());
    } else if name.len() > LABEL_LEN_MAX {
        found.push(format!("name part must be no more than {LABEL_LEN_MAX} characters"));
    }
    if !is_name(name) {
        found.push(format!("name part {FORM}"));
    }
    found
}

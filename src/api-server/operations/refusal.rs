//! Rewords a server's error about an object for users.
//!
//! Kubernetes' messages repeat the object's name and mention Go types. Here the object is named once, and a type
//! mismatch names the field. Unrecognized messages are unchanged.

/// Rewords a message about `what`, such as `ConfigMap "settings"`, so that it names the object once.
pub fn of(what: &str, message: &str) -> String {
    let name = what.split_once(' ').map_or(what, |(_, name)| name);
    let is_patched = of_patch(message).is_some();
    let message = decoding(message);
    if is_patched {
        return format!("{what} is invalid: {message}");
    }
    if let Some((head, why)) = message.split_once(" is invalid: ")
        && head.ends_with(name)
    {
        return format!("{what} is invalid: {why}");
    }
    if name != "\"\"" && message.contains(name) { message } else { format!("{what}: {message}") }
}

/// Extracts the reason from an error about a patch that yields an invalid object. Kubernetes quotes the patched object
/// first.
pub fn of_patch(message: &str) -> Option<&str> {
    let detail = message.trim_start().strip_prefix("\"\" is invalid: patch: Invalid value: ")?;
    detail.strip_prefix("\"\": ").or_else(|| detail.rsplit_once("\": ").map(|(_, why)| why))
}

/// Strips the decoder's prefixes.
fn decoding(message: &str) -> String {
    let of_body = || message.split_once(" cannot be handled as a ").and_then(|(_, rest)| rest.split_once(": "));
    let why = of_patch(message).or_else(|| of_body().map(|(_, why)| why)).unwrap_or(message);
    let why = why.strip_prefix("strict decoding error: ").unwrap_or(why);
    mistyped(why).unwrap_or_else(|| why.to_owned())
}

/// `json: cannot unmarshal bool into Go struct field ConfigMap.data of type string`
fn mistyped(message: &str) -> Option<String> {
    let (found, rest) = message.strip_prefix("json: cannot unmarshal ")?.split_once(" into Go struct field ")?;
    let (field, wanted) = rest.split_once(" of type ")?;
    // The first segment is the name of the Go type.
    let (_, path) = field.split_once('.')?;
    let is_text = wanted == "string";
    let found = match found {
        "bool" => "true or false",
        "string" => "a string",
        "array" => "a list",
        "object" => "a map",
        number if number.starts_with("number") => "a number",
        _ => return None,
    };
    let wanted = match wanted {
        "string" => "a string",
        "bool" => "true or false",
        "int32" | "int64" => "an integer",
        "float64" => "a number",
        "intstr.IntOrString" => "an integer or a string",
        list if list.starts_with("[]") => "a list",
        map if map.starts_with("map[") || map.contains('.') => "a map",
        _ => return None,
    };
    let help = if is_text && matches!(found, "true or false" | "a number") { "; put it in quotes" } else { "" };
    Some(format!("{path} is {found}, but must be {wanted}{help}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_message_names_the_object_only_once() {
        let what = "Deployment \"web\"";
        for (message, said) in [
            (
                "Deployment.apps \"web\" is invalid: spec.replicas: Invalid value: -1",
                "Deployment \"web\" is invalid: spec.replicas: Invalid value: -1",
            ),
            ("deployments.apps \"web\" already exists", "deployments.apps \"web\" already exists"),
            ("namespaces \"shop\" not found", "Deployment \"web\": namespaces \"shop\" not found"),
            (
                "Deployment in version \"v1\" cannot be handled as a Deployment: strict decoding error: unknown field \"spec.replica\"",
                "Deployment \"web\": unknown field \"spec.replica\"",
            ),
        ] {
            assert_eq!(of(what, message), said);
        }
        assert_eq!(of("Pod \"\"", "why \"\""), "Pod \"\": why \"\"");
    }

    #[test]
    fn a_type_error_is_reported_with_its_field() {
        let says = |found: &str, field: &str, wanted: &str| {
            decoding(&format!(
                "X in version \"v1\" cannot be handled as a X: json: cannot unmarshal {found} into Go struct field {field} of type {wanted}"
            ))
        };
        assert_eq!(
            says("bool", "ConfigMap.data", "string"),
            "data is true or false, but must be a string; put it in quotes"
        );
        assert_eq!(
            says("number 3.5", "DeploymentSpec.spec.replicas", "int32"),
            "spec.replicas is a number, but must be an integer"
        );
        assert_eq!(
            says("string", "PodSpec.spec.containers", "[]v1.Container"),
            "spec.containers is a string, but must be a list"
        );
        let mistyped = "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32";
        for patched in ["", r#"{\"spec\":{\"replicas\":\"abc\"}}"#] {
            let message = format!(" \"\" is invalid: patch: Invalid value: \"{patched}\": {mistyped}");
            let said = "Deployment \"web\" is invalid: spec.replicas is a string, but must be an integer";
            assert_eq!(of("Deployment \"web\"", &message), said);
        }
        let unknown = says("chan", "A.b", "string");
        assert!(unknown.starts_with("json: cannot unmarshal chan"), "{unknown}");
    }
}

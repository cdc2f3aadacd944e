//! Validates the Windows fields of security contexts. No Phalanx node runs Windows, but manifests for both systems are
//! common.

use serde_json::Value;

use super::security::containers;
use super::{Causes, Path, names};

/// The maximum size of a credential spec, in KiB.
const CREDENTIAL_KIB_MAX: usize = 64;
/// The maximum lengths of a domain and a user name, in bytes.
const DOMAIN_LEN_MAX: usize = 255;
const USER_LEN_MAX: usize = 104;
/// The maximum length of a NetBIOS domain name, in characters.
const NETBIOS_LEN_MAX: usize = 15;

/// `windowsOptions` of a pod or of a container.
pub fn options(options: &Value, path: Path<'_>, causes: &mut Causes) {
    let of = |field: &str| options[field].as_str();
    if let Some(name) = of("gmsaCredentialSpecName")
        && let Err(why) = names::dns_subdomain(name)
    {
        causes.invalid(format_args!("{path}.gmsaCredentialSpecName"), &name.into(), &why);
    }
    let why = match of("gmsaCredentialSpec").map(str::len) {
        Some(0) => "gmsaCredentialSpec cannot be an empty string".to_owned(),
        Some(len) if len > CREDENTIAL_KIB_MAX << 10 => {
            format!("gmsaCredentialSpec size must be under {CREDENTIAL_KIB_MAX} KiB")
        }
        _ => String::new(),
    };
    if !why.is_empty() {
        causes.invalid(format_args!("{path}.gmsaCredentialSpec"), &options["gmsaCredentialSpec"], &why);
    }
    for why in of("runAsUserName").map(wrong_with_user).unwrap_or_default() {
        causes.invalid(format_args!("{path}.runAsUserName"), &options["runAsUserName"], &format!("runAsUserName{why}"));
    }
}

/// The errors in a user name, which may have a domain prefix.
fn wrong_with_user(name: &str) -> Vec<String> {
    let one = |why: &str| vec![why.to_owned()];
    if name.is_empty() {
        return one(" cannot be an empty string");
    }
    if name.bytes().any(|byte| byte.is_ascii_control()) {
        return one(" cannot contain control characters");
    }
    let (domain, user) = match name.split('\\').collect::<Vec<_>>()[..] {
        [user] => (None, user),
        [domain, user] => (Some(domain), user),
        _ => return one(" cannot contain more than one backslash"),
    };
    let mut wrong = Vec::new();
    if let Some(domain) = domain {
        if domain.len() > DOMAIN_LEN_MAX {
            wrong.push(format!("'s Domain length must be under {} characters", DOMAIN_LEN_MAX + 1));
        }
        if !is_netbios(domain) && !is_dns(domain) {
            wrong.push("'s Domain doesn't match the NetBios nor the DNS format".to_owned());
        }
    }
    if user.is_empty() {
        wrong.push("'s User cannot be empty".to_owned());
    } else if user.len() > USER_LEN_MAX {
        wrong.push(format!("'s User length must not be longer than {USER_LEN_MAX} characters"));
    }
    if !user.is_empty() && user.chars().all(|char| matches!(char, '.' | ' ')) {
        wrong.push("'s User cannot contain only periods or spaces".to_owned());
    }
    if user.contains(|char| "\"/\\:;|=,+*?<>@[]".contains(char)) {
        wrong.push("'s User cannot contain the following characters: \"/\\:;|=,+*?<>@[]".to_owned());
    }
    wrong
}

fn is_netbios(domain: &str) -> bool {
    let length = domain.chars().count();
    (1..=NETBIOS_LEN_MAX).contains(&length)
        && !domain.starts_with('.')
        && !domain.contains(|char| "\\/:*?\"<>|".contains(char))
}

fn is_dns(domain: &str) -> bool {
    domain.split('.').all(|label| names::dns_label(&label.to_ascii_lowercase()).is_ok())
}

/// Checks that either all or none of a pod's containers are host processes.
pub fn host_processes(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    let of = |context: &Value| context["windowsOptions"]["hostProcess"].as_bool();
    let of_pod = of(&spec["securityContext"]);
    let (mut all, mut on_host) = (0, 0);
    for (path, container) in containers(spec, path) {
        let own = of(&container["securityContext"]);
        if let (Some(of_pod), Some(own)) = (of_pod, own)
            && of_pod != own
        {
            let why = format!("pod hostProcess value must be identical if both are specified, was {of_pod}");
            causes.invalid(format_args!("{path}.securityContext.windowsOptions.hostProcess"), &own.into(), &why);
        }
        all += 1;
        on_host += usize::from(own.or(of_pod) == Some(true));
    }
    if on_host == 0 {
        return;
    }
    if on_host != all {
        let why = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        causes.invalid(path, &"".into(), why);
    }
    if spec["hostNetwork"] != Value::Bool(true) {
        let why = "hostNetwork must be true if pod contains any hostProcess containers";
        causes.invalid(format_args!("{path}.hostNetwork"), &false.into(), why);
    }
}

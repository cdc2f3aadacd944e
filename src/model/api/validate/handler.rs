//! Validates a container's probes, lifecycle hooks and stop signal.

use std::fmt::Display;

use serde_json::{Value, json};

use super::{Causes, Path, items, names, network, text};

/// Kubernetes' `supportedStopSignalsLinux`, real-time ones aside.
const STOP_SIGNALS: [&str; 34] = [
    "SIGABRT",
    "SIGALRM",
    "SIGBUS",
    "SIGCHLD",
    "SIGCLD",
    "SIGCONT",
    "SIGFPE",
    "SIGHUP",
    "SIGILL",
    "SIGINT",
    "SIGIO",
    "SIGIOT",
    "SIGKILL",
    "SIGPIPE",
    "SIGPOLL",
    "SIGPROF",
    "SIGPWR",
    "SIGQUIT",
    "SIGSEGV",
    "SIGSTKFLT",
    "SIGSTOP",
    "SIGSYS",
    "SIGTERM",
    "SIGTRAP",
    "SIGTSTP",
    "SIGTTIN",
    "SIGTTOU",
    "SIGURG",
    "SIGUSR1",
    "SIGUSR2",
    "SIGVTALRM",
    "SIGWINCH",
    "SIGXCPU",
    "SIGXFSZ",
];

const PROBES: [&str; 3] = ["livenessProbe", "readinessProbe", "startupProbe"];

/// Validates the probes and hooks of a long-running container. `grace_s` is the pod's grace period.
pub fn all(container: &Value, grace_s: i64, path: Path<'_>, causes: &mut Causes) {
    for hook in ["postStart", "preStop"] {
        let body = &container["lifecycle"][hook];
        if !body.is_null() {
            let kinds = ["exec", "httpGet", "tcpSocket", "sleep"];
            action(body, &kinds, grace_s, &format_args!("{path}.lifecycle.{hook}"), causes);
        }
    }
    for name in PROBES {
        let body = &container[name];
        if !body.is_null() {
            action(body, &["exec", "httpGet", "tcpSocket", "grpc"], grace_s, &format_args!("{path}.{name}"), causes);
            probe(body, name == "readinessProbe", &format_args!("{path}.{name}"), causes);
        }
    }
}

/// Checks that a regular init container has no probes or hooks.
pub fn none(container: &Value, path: Path<'_>, causes: &mut Causes) {
    for field in ["lifecycle"].into_iter().chain(PROBES).filter(|field| !container[*field].is_null()) {
        let why = "may not be set for init containers without restartPolicy=Always";
        causes.forbidden(format_args!("{path}.{field}"), why);
    }
}

fn probe(probe: &Value, readiness: bool, path: Path<'_>, causes: &mut Causes) {
    for field in ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"] {
        causes.not_negative(format_args!("{path}.{field}"), &probe[field]);
    }
    let grace = &probe["terminationGracePeriodSeconds"];
    let field = format_args!("{path}.terminationGracePeriodSeconds");
    if grace.as_i64().is_some_and(|seconds| seconds <= 0) {
        causes.invalid(field, grace, "must be greater than 0");
    }
    if readiness {
        if !grace.is_null() {
            causes.invalid(field, grace, "must not be set for readinessProbes");
        }
    } else if probe["successThreshold"].as_i64().is_some_and(|n| n != 1) {
        causes.invalid(format_args!("{path}.successThreshold"), &probe["successThreshold"], "must be 1");
    }
}

fn action(of: &Value, kinds: &[&str], grace_s: i64, path: Path<'_>, causes: &mut Causes) {
    let mut found = kinds.iter().filter(|kind| !of[**kind].is_null());
    let Some(kind) = found.next() else {
        return causes.required(path, "must specify a handler type");
    };
    for other in found {
        causes.forbidden(format_args!("{path}.{other}"), "may not specify more than 1 handler type");
    }
    let (body, path) = (&of[*kind], format_args!("{path}.{kind}"));
    match *kind {
        "exec" if items(&body["command"]).is_empty() => causes.required(format_args!("{path}.command"), ""),
        "exec" => {}
        "sleep" => {
            let seconds = body["seconds"].as_i64().unwrap_or(0);
            if !(0..=grace_s).contains(&seconds) {
                let why = format!("must be non-negative and less than terminationGracePeriodSeconds ({grace_s})");
                causes.invalid(path, &seconds.into(), &why);
            }
        }
        "httpGet" => {
            if text(body, "path").is_empty() {
                causes.required(format_args!("{path}.path"), "");
            }
            port(&body["port"], format_args!("{path}.port"), causes);
            causes.one_of_if_any(format_args!("{path}.scheme"), &body["scheme"], &["HTTP", "HTTPS"]);
            for header in items(&body["httpHeaders"]) {
                let name = text(header, "name");
                if let Err(why) = names::http_header(name) {
                    causes.invalid(format_args!("{path}.httpHeaders"), &name.into(), &why);
                }
            }
        }
        _ => port(&body["port"], format_args!("{path}.port"), causes),
    }
}

/// Validates a port number or name.
pub fn port(port: &Value, field: impl Display, causes: &mut Causes) {
    match port {
        Value::String(name) => {
            if let Err(why) = names::port_name(name) {
                causes.invalid(field, port, &why);
            }
        }
        number => network::port(field, &json!(number.as_i64().unwrap_or(0)), causes),
    }
}

pub fn stop_signal(container: &Value, os: &str, path: Path<'_>, causes: &mut Causes) {
    let name = text(&container["lifecycle"], "stopSignal");
    let path = format_args!("{path}.lifecycle.stopSignal");
    let real_time = |from: &str, sign: char, most: u8| {
        let offset = name.strip_prefix(from);
        let number = |offset: &str| offset.strip_prefix(sign)?.parse::<u8>().ok();
        offset.is_some_and(|of| of.is_empty() || number(of).is_some_and(|number| (1..=most).contains(&number)))
    };
    let known = || real_time("SIGRTMIN", '+', 15) || real_time("SIGRTMAX", '-', 14) || STOP_SIGNALS.contains(&name);
    if name.is_empty() {
        return;
    }
    if os.is_empty() {
        causes.forbidden(path, "may not be set for containers with empty `spec.os.name`");
    } else if !known() {
        causes.not_supported(path, name, &STOP_SIGNALS);
    }
}

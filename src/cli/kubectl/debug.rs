//! `phalanx debug`: runs a debugging container in a pod, in a copy of a pod, or on a node.
//!
//! ```text
//! POD               an ephemeral container in the running pod; nothing restarts
//! POD --copy-to X   a new pod X, which no selector matches and no controller owns
//! node/NAME         a new pod in the host namespaces, with the host's files at /host; deleted after the session
//! ```
//! Attaching works as in `run` and `attach`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use phalanx_api::{generate_name, yaml};
use phalanx_cli_base::client::{ApiClient, Payload, STRATEGIC_PATCH};
use phalanx_cli_base::error::println;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::query;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_sys::percent;
use serde_json::{Value, json};

use crate::pod::{self, Chosen, Search};
use crate::run::{once, pairs, print_log, variables};
use crate::session::{self, Wanted};
use crate::{manifest, outcome};

/// Container fields that `--custom` cannot set, because flags set them or they do not apply.
const NOT_CUSTOM: [&str; 5] = ["name", "command", "image", "lifecycle", "volumeDevices"];

/// The security profile of the debugging container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    /// Allow tracing the visible processes
    General,
    /// No extra privileges, for the `baseline` Pod Security level
    Baseline,
    /// Minimal privileges, for the `restricted` Pod Security level
    Restricted,
    /// Allow network administration
    Netadmin,
    /// Run privileged
    Sysadmin,
}

impl Profile {
    fn security_context(self) -> Value {
        match self {
            Self::General => json!({"capabilities": {"add": ["SYS_PTRACE"]}}),
            Self::Baseline => Value::Null,
            Self::Restricted => json!({
                "runAsNonRoot": true,
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            }),
            Self::Netadmin => json!({"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}}),
            Self::Sysadmin => json!({"privileged": true}),
        }
    }

    /// Returns whether a pod on a node gets the host's processes, network and files.
    fn sees_the_machine(self) -> bool {
        !matches!(self, Self::Baseline | Self::Restricted)
    }
}

/// Arguments of `phalanx debug`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx debug -it web-1 --image busybox                  Add a container to a running pod
  phalanx debug -it web-1 --image busybox --target web     Share the processes of container web
  phalanx debug -it web-1 --copy-to look -c web -- sh      Copy the pod and run a shell in web
  phalanx debug web-1 --copy-to look --set-image '*=busybox'   Copy the pod with other images
  phalanx debug -it node/n2 --image busybox                Debug a node; its files are at /host")]
pub struct DebugArgs {
    /// A pod, TYPE/NAME of a workload or Service, or node/NAME
    #[arg(value_name = "POD|TYPE/NAME")]
    pub what: String,

    /// Image of the debugging container
    #[arg(long, required_unless_present = "copy_to")]
    pub image: Option<String>,

    /// Image pull policy: Always, IfNotPresent or Never
    #[arg(long, value_name = "POLICY")]
    pub image_pull_policy: Option<String>,

    /// Name of the debugging container; with --copy-to, an existing name modifies that container
    #[arg(short, long, value_name = "NAME")]
    pub container: Option<String>,

    /// Share the process namespace of this container
    #[arg(long, value_name = "CONTAINER", conflicts_with = "copy_to")]
    pub target: Option<String>,

    /// Debug a copy of the pod with this name, leaving the original unchanged
    #[arg(long, value_name = "NAME")]
    pub copy_to: Option<String>,

    #[command(flatten)]
    pub copied: Copied,

    /// JSON or YAML file with additional container fields
    #[arg(long, value_name = "FILE")]
    pub custom: Option<std::path::PathBuf>,

    /// Treat the words after -- as arguments to the image's entrypoint
    #[arg(long)]
    pub arguments_only: bool,

    /// Print only the container's output
    #[arg(short, long)]
    pub quiet: bool,

    /// Environment variable, as NAME=VALUE; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,

    /// Security profile of the debugging container
    #[arg(long, value_enum, default_value_t = Profile::General)]
    pub profile: Profile,

    /// Pass standard input to the container
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// Allocate a TTY for the container
    #[arg(short, long)]
    pub tty: bool,

    /// Attach to the container once it is running [default: true with -i]
    #[arg(long)]
    pub attach: bool,

    /// How long to wait for the container to run, such as 30s or 5m; applies with -i or --attach
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = text::span_s)]
    pub pod_running_timeout: u64,

    /// The command and its arguments, after -- [default: the image's entrypoint]
    #[arg(value_name = "COMMAND", last = true)]
    pub command: Vec<String>,
}

/// The flags of `--copy-to`.
#[derive(Args, Clone, Debug)]
pub struct Copied {
    /// Change container images in the copy; * selects all containers
    #[arg(long, value_name = "CONTAINER=IMAGE,...", value_delimiter = ',', requires = "copy_to")]
    pub set_image: Vec<String>,

    /// Schedule the copy on the same node
    #[arg(long, requires = "copy_to")]
    pub same_node: bool,

    /// Delete the original pod immediately once the copy exists
    #[arg(long, requires = "copy_to")]
    pub replace: bool,

    /// Share one process namespace in the copy [default: true if a container is added]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", requires = "copy_to")]
    pub share_processes: Option<bool>,

    /// Keep the pod's labels, so that Services and controllers select the copy
    #[arg(long, requires = "copy_to")]
    pub keep_labels: bool,

    /// Keep the pod's annotations
    #[arg(long, default_value_t = true, hide_default_value = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub keep_annotations: bool,

    /// Keep the pod's init containers
    #[arg(long, default_value_t = true, hide_default_value = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub keep_init_containers: bool,

    /// Keep the liveness probes
    #[arg(long, requires = "copy_to")]
    pub keep_liveness: bool,

    /// Keep the readiness probes
    #[arg(long, requires = "copy_to")]
    pub keep_readiness: bool,

    /// Keep the startup probes
    #[arg(long, requires = "copy_to")]
    pub keep_startup: bool,
}

/// Runs the command.
pub async fn run(args: DebugArgs, global: &Global) -> Result<(), CliError> {
    let attaches = args.attach || args.stdin;
    let container = container(&args)?;
    let report = |line: &str| if args.quiet { Ok(()) } else { println(line) };
    if let Some(("node" | "nodes" | "no", node)) = args.what.split_once('/') {
        if args.target.is_some() || args.copy_to.is_some() {
            return Err(CliError::new("--target and --copy-to apply to pods, not to nodes"));
        }
        let client = ApiClient::connect(global).await?;
        // A pod for a nonexistent node would stay pending forever.
        client.get(&format!("/api/v1/nodes/{}", percent::encode(node))).await?;
        let made = client.post(&pods_path(&client), &on_node(node, &container, args.profile)).await?;
        let name = text::name(&made);
        if !attaches {
            return report(&format!("pod/{name} created on node/{node}"));
        }
        let ended = attach_when_running(&client, name, text::str_at(&container, "/name"), &args).await;
        client.delete(&format!("{}/{}", pods_path(&client), percent::encode(name)), &json!({})).await?;
        return ended;
    }
    let search = Search { is_quiet: args.quiet, ..Search::default() };
    let (client, Chosen { pod, .. }) = pod::connect(global, &args.what, search).await?;
    let changed = match &args.copy_to {
        Some(name) => {
            let made = client.post(&pods_path(&client), &copy(&pod, name, &container, &args.copied)?).await?;
            if args.copied.replace {
                let path = format!("{}/{}", pods_path(&client), percent::encode(text::name(&pod)));
                client.delete(&path, &json!({"gracePeriodSeconds": 0})).await?;
            }
            made
        }
        None => {
            let path = format!("{}/{}/ephemeralcontainers", pods_path(&client), percent::encode(text::name(&pod)));
            client.patch(&path, STRATEGIC_PATCH, &patch_with(&pod, "ephemeralContainers", &container)).await?
        }
    };
    let name = text::name(&changed);
    let all = ["/spec/containers", "/spec/ephemeralContainers"].map(|list| text::list_at(&changed, list)).concat();
    // A copy that only changes images has no debugging container.
    let own = match args.copy_to {
        Some(_) => all.iter().find(|known| known["name"] == container["name"]),
        None => Some(&container),
    };
    if !attaches {
        return report(&match own {
            Some(own) => format!("pod/{name} has the debugging container \"{}\"", text::str_at(own, "/name")),
            None => format!("pod/{name} created"),
        });
    }
    let debug_container = match own {
        Some(own) => text::str_at(own, "/name"),
        None => pod::container(&changed, "", args.quiet)?,
    };
    attach_when_running(&client, name, debug_container, &args).await
}

fn pods_path(client: &ApiClient) -> String {
    format!("/api/v1/namespaces/{}/pods", percent::encode(&client.namespace))
}

fn container(args: &DebugArgs) -> Result<Value, CliError> {
    let name = args.container.clone().unwrap_or_else(|| generate_name("debugger-", &mut rand::rng()));
    let mut container = json!({"name": name});
    let given = [
        ("image", json!(args.image)),
        ("imagePullPolicy", json!(args.image_pull_policy)),
        ("targetContainerName", json!(args.target)),
        ("securityContext", args.profile.security_context()),
    ];
    for (field, value) in given.into_iter().filter(|(_, value)| !value.is_null()) {
        container[field] = value;
    }
    if !args.command.is_empty() {
        container[if args.arguments_only { "args" } else { "command" }] = json!(args.command);
    }
    if !args.env.is_empty() {
        container["env"] = variables(&args.env)?;
    }
    if args.stdin {
        container["stdin"] = true.into();
        // The shell exits when its user disconnects.
        container["stdinOnce"] = true.into();
    }
    if args.tty {
        container["tty"] = true.into();
    }
    match &args.custom {
        Some(file) => customized(&container, &manifest::read(file)?),
        None => Ok(container),
    }
}

/// Merges additional fields into a container, as the server would.
fn customized(container: &Value, fields: &str) -> Result<Value, CliError> {
    let mut fields = yaml::value(fields).map_err(|e| CliError::new(format!("--custom: {e}")))?;
    if let Some(field) = NOT_CUSTOM.iter().find(|field| fields.get(**field).is_some()) {
        return Err(CliError::new(format!("--custom cannot set {field}: it is set by flags or does not apply here")));
    }
    if !fields.is_object() {
        return Err(CliError::new("--custom must be an object, such as {\"securityContext\": {\"runAsUser\": 0}}"));
    }
    fields["name"] = container["name"].clone();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [container]}});
    let with = serde_json::to_vec(&json!({"spec": {"containers": [fields]}}))?;
    let pod = outcome::patched(&pod, &Payload { media_type: STRATEGIC_PATCH, body: with })?;
    // A patch may also delete.
    let made = text::list_at(&pod, "/spec/containers").first().cloned();
    made.ok_or_else(|| CliError::new("--custom deletes the container"))
}

/// Builds a pod for a node that tolerates all taints.
fn on_node(node: &str, container: &Value, profile: Profile) -> Value {
    let name = generate_name(&format!("node-debugger-{node}-"), &mut rand::rng());
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "nodeName": node,
            "containers": [container],
            "restartPolicy": "Never",
            "tolerations": [{"operator": "Exists"}],
        },
    });
    if profile.sees_the_machine() {
        let spec = &mut pod["spec"];
        for field in ["hostIPC", "hostNetwork", "hostPID"] {
            spec[field] = true.into();
        }
        spec["volumes"] = json!([{"name": "host-root", "hostPath": {"path": "/"}}]);
        spec["containers"][0]["volumeMounts"] = json!([{"name": "host-root", "mountPath": "/host"}]);
    }
    pod
}

/// Builds a patch that updates the container of the same name, or appends it, so that the default container stays
/// first.
fn patch_with(pod: &Value, list: &str, container: &Value) -> Value {
    let known = text::list_at(pod, &format!("/spec/{list}"));
    let order = outcome::order_after(known, std::slice::from_ref(container));
    let set_order = format!("$setElementOrder/{list}");
    json!({"spec": {set_order: order, list: [container]}})
}

/// Builds a copy of a pod, with this container added or merged into the existing one of the same name.
fn copy(pod: &Value, name: &str, container: &Value, copied: &Copied) -> Result<Value, CliError> {
    let mut spec = pod["spec"].clone();
    let mut is_new = true;
    let images = pairs(&copied.set_image, "image")?;
    let has = |name: &str| text::list_at(pod, "/spec/containers").iter().any(|known| known["name"] == name);
    let mut named = images.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    if let Some(missing) = named.find(|name| *name != "*" && !has(name)) {
        return Err(CliError::new(format!("--set-image: pod {} has no container {missing}", text::name(pod))));
    }
    let probes = [
        ("livenessProbe", copied.keep_liveness),
        ("readinessProbe", copied.keep_readiness),
        ("startupProbe", copied.keep_startup),
    ];
    for of in spec["containers"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        // Remove probes, so that a container is not restarted while it is being debugged.
        for (probe, _) in probes.iter().filter(|(_, is_kept)| !is_kept) {
            of.remove(*probe);
        }
        let image = of.get("name").and_then(Value::as_str).and_then(|name| images.get(name)).or(images.get("*"));
        if let Some(image) = image {
            of.insert("image".to_owned(), image.clone());
        }
        if of.get("name") == container.get("name") {
            is_new = false;
            if container.get("command").is_some() {
                of.remove("args");
            }
        }
    }
    let is_asked = container.get("command").or(container.get("args")).is_some();
    let is_same = is_new && container.get("image").is_none() && !copied.set_image.is_empty() && !is_asked;
    if is_new && !is_same && container.get("image").is_none() {
        let (pod, container) = (text::name(pod), text::str_at(container, "/name"));
        return Err(CliError::new(format!("pod {pod} has no container {container}: a new one needs --image")));
    }
    match copied.share_processes {
        Some(share) => spec["shareProcessNamespace"] = share.into(),
        None if is_new && !is_same && spec["hostPID"] != true => spec["shareProcessNamespace"] = true.into(),
        None => {}
    }
    if let Some(spec) = spec.as_object_mut() {
        spec.remove("ephemeralContainers");
        if !copied.same_node {
            spec.remove("nodeName");
        }
        if !copied.keep_init_containers {
            spec.remove("initContainers");
        }
    }
    let mut metadata = json!({"name": name});
    for (field, is_kept) in [("annotations", copied.keep_annotations), ("labels", copied.keep_labels)] {
        if let Some(entries) = pod["metadata"][field].as_object().filter(|_| is_kept) {
            metadata[field] = entries.clone().into();
        }
    }
    let copy = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    if is_same {
        return Ok(copy);
    }
    let body = serde_json::to_vec(&patch_with(&copy, "containers", container))?;
    outcome::patched(&copy, &Payload { media_type: STRATEGIC_PATCH, body })
}

/// The state of a container that is no longer just starting.
#[derive(Debug, PartialEq, Eq)]
enum Progressed {
    Runs,
    Ended,
    /// The container cannot start, for this reason.
    Stuck(String),
}

fn progressed(pod: &Value, container: &str) -> Option<Progressed> {
    let lists = ["/status/ephemeralContainerStatuses", "/status/containerStatuses"];
    let status = lists.iter().flat_map(|list| text::list_at(pod, list)).find(|status| status["name"] == container)?;
    let state = &status["state"];
    if !state["running"].is_null() {
        return Some(Progressed::Runs);
    }
    if !state["terminated"].is_null() {
        return Some(Progressed::Ended);
    }
    match text::str_at(state, "/waiting/reason") {
        "" | "ContainerCreating" | "PodInitializing" => None,
        reason => Some(Progressed::Stuck(format!("{reason}: {}", text::str_at(state, "/waiting/message")))),
    }
}

/// Attaches as soon as the container is running, or prints its log if it has already exited.
async fn attach_when_running(client: &ApiClient, pod: &str, container: &str, args: &DebugArgs) -> Result<(), CliError> {
    let progress = Progress::start(format!("Waiting for container {container} of pod {pod} to run"));
    let pods = pods_path(client);
    let begun = once(client, &pods, pod, |pod| progressed(pod, container).is_some());
    let seconds = args.pod_running_timeout;
    let found = tokio::time::timeout(Duration::from_secs(seconds), begun).await.unwrap_or_else(|_| {
        Err(CliError::new(format!(
            "container {container} is not running after {seconds} s; see `phalanx describe pod {pod}`"
        )))
    })?;
    drop(progress);
    match progressed(&found, container) {
        Some(Progressed::Stuck(why)) => {
            return Err(CliError::new(format!("container {container} of pod {pod} cannot start: {why}")));
        }
        Some(Progressed::Runs) => {
            let wanted = Wanted { stdin: args.stdin, tty: session::terminal(args.tty, args.stdin) };
            let path = session::path(&client.namespace, pod, container, None, &wanted);
            match session::interactive(client, &path, &wanted).await {
                // The container may have exited in the meantime.
                Err(CliError::Server { message, .. }) => {
                    pod::warn_unless_exited(client, pod, container, &message).await;
                }
                ended => return ended,
            }
        }
        Some(Progressed::Ended) | None => {}
    }
    let which = query(&[("container", container), ("follow", "true")]);
    print_log(client, &format!("{pods}/{}/log{which}", percent::encode(pod))).await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn args(line: &str) -> DebugArgs {
        match crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed").command {
            crate::tests::Command::Debug(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_build_the_debug_container() {
        let made = container(&args("phalanx debug web --image i:1 -it -c look --target main --env A=b -- sh -c ls"));
        let expected = json!({
            "name": "look", "image": "i:1", "targetContainerName": "main",
            "command": ["sh", "-c", "ls"], "env": [{"name": "A", "value": "b"}],
            "stdin": true, "stdinOnce": true, "tty": true, "securityContext": {"capabilities": {"add": ["SYS_PTRACE"]}},
        });
        assert_eq!(made.expect("made"), expected);
        let least = container(&args("phalanx debug web --image i:1 --profile baseline")).expect("made");
        assert!(text::str_at(&least, "/name").starts_with("debugger-") && least["securityContext"].is_null());
        assert!(crate::tests::Cli::try_parse_from(["phalanx", "debug", "web"]).is_err(), "it needs an image");
    }

    #[test]
    fn a_node_debug_pod_has_host_access_unless_restricted() {
        let container = json!({"name": "c", "image": "i"});
        let general = on_node("n1", &container, Profile::General);
        assert_eq!((&general["spec"]["nodeName"], &general["spec"]["hostPID"]), (&json!("n1"), &json!(true)));
        assert_eq!(general["spec"]["containers"][0]["volumeMounts"][0]["mountPath"], "/host");
        let baseline = on_node("n1", &container, Profile::Baseline);
        assert!(baseline["spec"]["volumes"].is_null() && baseline["spec"]["hostPID"].is_null());
    }

    #[test]
    fn a_pod_copy_adds_the_debug_container_or_changes_a_command() {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "web", "labels": {"app": "web"}, "ownerReferences": [{}], "uid": "u"},
            "spec": {
                "nodeName": "n1",
                "containers": [{"name": "web", "image": "w:1", "args": ["serve"], "livenessProbe": {"exec": {"command": ["x"]}}}],
            },
            "status": {"phase": "Running"},
        });
        let usual = args("phalanx debug web --copy-to look --image i").copied;
        let more = copy(&pod, "look", &json!({"name": "new", "image": "i"}), &usual).expect("copied");
        assert!(more["metadata"]["labels"].is_null() && more["status"].is_null() && more["spec"]["nodeName"].is_null());
        let names: Vec<&str> =
            text::list_at(&more, "/spec/containers").iter().map(|of| text::str_at(of, "/name")).collect();
        assert_eq!(names, ["web", "new"], "the pod's own is still the one that is meant where none is named");
        assert_eq!(more["spec"]["shareProcessNamespace"], true);
        let other = copy(&pod, "look", &json!({"name": "web", "command": ["sh"]}), &usual).expect("copied");
        assert_eq!(other["spec"]["containers"], json!([{"name": "web", "image": "w:1", "command": ["sh"]}]));
        assert!(copy(&pod, "look", &json!({"name": "new"}), &usual).is_err(), "a new container without an image");
        let like = "phalanx debug web --copy-to look --set-image *=b:2 --same-node --keep-labels --keep-liveness";
        let same = copy(&pod, "look", &json!({"name": "new"}), &args(like).copied).expect("copied");
        assert_eq!(same["metadata"], json!({"name": "look", "labels": {"app": "web"}}));
        assert_eq!((&same["spec"]["nodeName"], &same["spec"]["shareProcessNamespace"]), (&json!("n1"), &Value::Null));
        let typo = args("phalanx debug web --copy-to look --set-image wbe=b:2").copied;
        assert!(copy(&pod, "look", &json!({"name": "new"}), &typo).is_err(), "no container is called so");
        let [only] = text::list_at(&same, "/spec/containers") else { panic!("one container: {same}") };
        assert!(only["image"] == "b:2" && only["args"] == json!(["serve"]) && only["livenessProbe"].is_object());
    }

    #[test]
    fn a_new_ephemeral_container_is_appended_after_existing_ones() {
        let named = |names: &[&str]| -> Value { names.iter().map(|name| json!({"name": name})).collect() };
        let spec = json!({"ephemeralContainers": named(&["one", "two"])});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": spec});
        let patch = patch_with(&pod, "ephemeralContainers", &json!({"name": "three"}));
        let payload = Payload { media_type: STRATEGIC_PATCH, body: serde_json::to_vec(&patch).expect("JSON") };
        let patched = outcome::patched(&pod, &payload).expect("patched");
        assert_eq!(patched["spec"]["ephemeralContainers"], named(&["one", "two", "three"]));
    }

    #[test]
    fn a_file_can_customize_the_debug_container() {
        let container = json!({"name": "look", "image": "i", "env": [{"name": "A", "value": "b"}]});
        let more = "{env: [{name: C, value: d}], securityContext: {runAsUser: 0}}";
        let made = customized(&container, more).expect("merged");
        assert_eq!((&made["image"], &made["securityContext"]), (&json!("i"), &json!({"runAsUser": 0})));
        assert_eq!(text::list_at(&made, "/env").len(), 2);
        for refused in ["{image: x}", "word", "{$patch: delete}"] {
            assert!(customized(&container, refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn a_container_that_cannot_start_is_not_waited_for() {
        let pod = |state: Value| json!({"status": {"ephemeralContainerStatuses": [{"name": "c", "state": state}]}});
        assert_eq!(progressed(&pod(json!({"waiting": {"reason": "ContainerCreating"}})), "c"), None);
        assert_eq!(progressed(&pod(json!({"running": {}})), "c"), Some(Progressed::Runs));
        assert_eq!(progressed(&pod(json!({"terminated": {"exitCode": 0}})), "c"), Some(Progressed::Ended));
        let stuck = progressed(&pod(json!({"waiting": {"reason": "ErrImagePull", "message": "no route"}})), "c");
        assert_eq!(stuck, Some(Progressed::Stuck("ErrImagePull: no route".to_owned())));
        assert_eq!(progressed(&json!({}), "c"), None);
    }
}

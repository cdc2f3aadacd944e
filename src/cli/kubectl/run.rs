//! `phalanx run`: creates a pod from flags.

use std::time::Duration;

use clap::{Args, ValueEnum};
use futures::StreamExt;
use phalanx_api::patch::three_way;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_sys::percent;
use serde_json::{Value, json};

use crate::discovery::Resources;
use crate::manifest::DryRun;
use crate::outcome::{self, Outcomes, Trial};

/// The restart policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "PascalCase")]
pub enum Restart {
    /// Always restart the container.
    Always,
    /// Restart the container if it fails.
    OnFailure,
    /// Never restart the container.
    Never,
}

/// Arguments of `phalanx run`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx run web --image nginx --port 80 --expose
  phalanx run job --image busybox --restart Never -- sh -c 'echo done'
  phalanx run shell --rm -it --image busybox -- sh      Open a shell in a temporary pod
  phalanx run web --image nginx --dry-run=client -o yaml")]
pub struct RunArgs {
    /// Name of the pod
    pub name: String,

    /// Container image
    #[arg(long)]
    pub image: String,

    /// Image pull policy: Always, IfNotPresent or Never
    #[arg(long, value_name = "POLICY")]
    pub image_pull_policy: Option<String>,

    /// Port that the container listens on
    #[arg(long)]
    pub port: Option<u16>,

    /// Also create a Service for the port
    #[arg(long, requires = "port")]
    pub expose: bool,

    /// Environment variable, as NAME=VALUE; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,

    /// Labels of the pod, as a=b,c=d [default: run=NAME]
    #[arg(short = 'l', long, value_name = "LABELS", value_delimiter = ',')]
    pub labels: Vec<String>,

    /// Annotations of the pod, as a=b
    #[arg(long, value_name = "NAME=VALUE")]
    pub annotations: Vec<String>,

    /// Restart policy of the pod
    #[arg(long, value_enum, default_value_t = Restart::Always)]
    pub restart: Restart,

    #[command(flatten)]
    pub overrides: Option<outcome::Overrides>,

    /// Treat the words after -- as the command instead of its arguments
    #[arg(long)]
    pub command: bool,

    /// Run the container in privileged mode
    #[arg(long)]
    pub privileged: bool,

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
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = text::span_s)]
    pub pod_running_timeout: u64,

    /// Keep standard input open after the first attached client disconnects
    #[arg(long, requires = "stdin")]
    pub leave_stdin_open: bool,

    /// Save the configuration in the object's annotation, for later use with `apply`
    #[arg(long)]
    pub save_config: bool,

    /// Delete the pod when the command exits; requires --attach or -i
    #[arg(long)]
    pub rm: bool,

    /// With --rm, print only the container's output
    #[arg(short, long)]
    pub quiet: bool,

    #[command(flatten)]
    pub trial: Trial,

    /// Arguments of the container, after --
    #[arg(value_name = "ARGUMENT", last = true)]
    pub arguments: Vec<String>,
}

/// Runs the command.
pub async fn run(args: RunArgs, global: &Global) -> Result<(), CliError> {
    let attaches = (args.attach || args.stdin) && args.trial.dry_run == DryRun::None;
    if args.rm && !(args.attach || args.stdin) {
        return Err(CliError::new("--rm should only be used for attached containers: add -i or --attach"));
    }
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let pods = resources.resolve("pods")?;
    let pod = pod(&args, global)?;
    let created = args.trial.create(&client, pods, pod.clone(), "run").await?;
    let mut outcomes = Outcomes::new(args.trial, global.output());
    if args.expose {
        let services = resources.resolve("services")?;
        let service = args.trial.create(&client, services, service(&args, &pod), "run").await?;
        outcomes.done(services, service, "created")?;
    }
    if !attaches {
        outcomes.done(pods, created, "created")?;
        return outcomes.end();
    }
    let ended = attached(&client, &args).await;
    if args.rm {
        client.delete(&pods.path(&client.namespace, &args.name), &json!({})).await?;
        if !args.quiet {
            println(&format!("pod \"{}\" deleted from {} namespace", args.name, client.namespace))?;
        }
    }
    ended
}

/// Attaches as soon as the container is running, or prints its log if it has already exited.
async fn attached(client: &ApiClient, args: &RunArgs) -> Result<(), CliError> {
    let progress = Progress::start(format!("Waiting for pod {} to run", args.name));
    let path = format!("/api/v1/namespaces/{}/pods", percent::encode(&client.namespace));
    let begun = in_phase(client, &path, &args.name, &["Running", "Succeeded", "Failed"]);
    let max_wait = Duration::from_secs(args.pod_running_timeout);
    let pod = tokio::time::timeout(max_wait, begun).await.unwrap_or_else(|_| {
        let (seconds, name) = (args.pod_running_timeout, &args.name);
        Err(CliError::new(format!("pod {name} is not running after {seconds} s; see `phalanx describe pod {name}`")))
    })?;
    drop(progress);
    // Webhooks and --overrides may have added containers.
    let container = crate::pod::container(&pod, "", args.quiet)?;
    #[cfg(unix)]
    if text::str_at(&pod, "/status/phase") == "Running" {
        use crate::session::{self, Wanted};
        let wanted = Wanted { stdin: args.stdin, tty: session::terminal(args.tty, args.stdin) };
        let way = session::path(&client.namespace, &args.name, container, None, &wanted);
        match session::interactive(client, &way, &wanted).await {
            // The container may have exited in the meantime.
            Err(CliError::Server { message, .. }) => {
                crate::pod::warn_unless_exited(client, &args.name, container, &message).await;
            }
            ended if wanted.stdin && !wanted.tty && crate::pod::keeps_stdin_open(&pod, container) => return ended,
            ended => {
                ended?;
                return outcome_soon(client, &path, args, container).await;
            }
        }
    }
    logged(client, &path, args, container).await
}

/// Prints the command's log until it ends, and returns its exit code.
async fn logged(client: &ApiClient, pods: &str, args: &RunArgs, container: &str) -> Result<(), CliError> {
    let which = text::query(&[("container", container), ("follow", "true")]);
    print_log(client, &format!("{pods}/{}/log{which}", percent::encode(&args.name))).await?;
    match args.restart {
        // A container that always fails would never complete.
        Restart::OnFailure => outcome_soon(client, pods, args, container).await,
        Restart::Always | Restart::Never => outcome(client, pods, args, container).await,
    }
}

/// Prints a log until it ends.
pub async fn print_log(client: &ApiClient, path: &str) -> Result<(), CliError> {
    let mut log = client.stream(path, "*/*").await?;
    while let Some(bytes) = log.next().await {
        match bytes {
            Ok(bytes) => print(&String::from_utf8_lossy(&bytes))?,
            // The command keeps running even though its log is lost.
            Err(error) => warn(&format!("warning: the rest of the log is unavailable: {error}")),
        }
    }
    Ok(())
}

/// Makes the container's exit code this program's. A container that always restarts has none.
async fn outcome(client: &ApiClient, pods: &str, args: &RunArgs, container: &str) -> Result<(), CliError> {
    if args.restart == Restart::Always {
        return Ok(());
    }
    let ended = once(client, pods, &args.name, |pod| exit_code(pod, container).is_some()).await?;
    crate::pod::ended(exit_code(&ended, container).unwrap_or_default())
}

/// Like `outcome`, with a short timeout, for a command that has already exited or restarted.
async fn outcome_soon(client: &ApiClient, pods: &str, args: &RunArgs, container: &str) -> Result<(), CliError> {
    let (seconds, name) = (args.pod_running_timeout, &args.name);
    let reported = tokio::time::timeout(Duration::from_secs(seconds), outcome(client, pods, args, container)).await;
    reported.unwrap_or_else(|_| Err(CliError::new(format!("pod {name} did not complete within {seconds} s"))))
}

/// Returns a container's exit code once the pod reports it and will not restart the container.
fn exit_code(pod: &Value, container: &str) -> Option<i64> {
    let statuses = text::list_at(pod, "/status/containerStatuses");
    let own = statuses.iter().find(|status| status["name"] == container);
    let code = own.and_then(|own| own.pointer("/state/terminated/exitCode")?.as_i64());
    match text::str_at(pod, "/status/phase") {
        "Succeeded" => Some(0),
        // A pod can also fail without its container failing: by eviction or a deadline.
        "Failed" => Some(code.filter(|code| *code != 0).unwrap_or(1)),
        // Injected containers may keep running.
        _ => code.filter(|code| *code == 0 || text::str_at(pod, "/spec/restartPolicy") == "Never"),
    }
}

/// Waits until the pod is in one of these phases, and returns it.
async fn in_phase(client: &ApiClient, pods: &str, name: &str, phases: &[&str]) -> Result<Value, CliError> {
    once(client, pods, name, |pod| phases.contains(&text::str_at(pod, "/status/phase"))).await
}

/// Waits until the pod satisfies a condition, and returns it. `pods` is the path of its namespace's pods.
pub async fn once(
    client: &ApiClient,
    pods: &str,
    name: &str,
    is_there: impl Fn(&Value) -> bool,
) -> Result<Value, CliError> {
    let named = format!("metadata.name={name}");
    loop {
        let (pod, version) = client.listed(pods, name).await?;
        let pod = pod.ok_or_else(|| CliError::new(format!("pod {name} was deleted in the meantime")))?;
        if is_there(&pod) {
            return Ok(pod);
        }
        let parameters = text::query(&[("watch", "1"), ("fieldSelector", &named), ("resourceVersion", &version)]);
        let mut events = match client.watch(&format!("{pods}{parameters}"), phalanx_cli_base::client::JSON).await {
            Ok(events) => events,
            // The resource version is too old: list again.
            Err(CliError::Server { code: 410, .. }) => continue,
            Err(error) => return Err(error),
        };
        while let Some(Ok((kind, pod))) = events.next().await {
            if kind == "DELETED" {
                break;
            }
            if is_there(&pod) {
                return Ok(pod);
            }
        }
    }
}

/// Parses `a=b` pairs into a map.
pub fn pairs(texts: &[String], what: &str) -> Result<Value, CliError> {
    let pair = |text: &String| match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), Value::from(value))),
        _ => Err(CliError::new(format!("invalid {what}: {text}: expected NAME=VALUE"))),
    };
    Ok(Value::Object(texts.iter().map(pair).collect::<Result<_, _>>()?))
}

/// Parses `NAME=VALUE` pairs into a container's environment.
pub fn variables(texts: &[String]) -> Result<Value, CliError> {
    let variables = pairs(texts, "env")?;
    let variables = variables.as_object().into_iter().flatten();
    Ok(variables.map(|(name, value)| json!({"name": name, "value": value})).collect())
}

fn pod(args: &RunArgs, global: &Global) -> Result<Value, CliError> {
    let mut labels = pairs(&args.labels, "label")?;
    if args.labels.is_empty() {
        labels["run"] = args.name.as_str().into();
    }
    let mut container = json!({"name": args.name, "image": args.image});
    if let Some(policy) = &args.image_pull_policy {
        container["imagePullPolicy"] = policy.as_str().into();
    }
    if let Some(port) = args.port {
        container["ports"] = json!([{"containerPort": port}]);
    }
    if !args.env.is_empty() {
        container["env"] = variables(&args.env)?;
    }
    if !args.arguments.is_empty() {
        container[if args.command { "command" } else { "args" }] = json!(args.arguments);
    }
    if args.privileged {
        container["securityContext"] = json!({"privileged": true});
    }
    if args.stdin {
        container["stdin"] = true.into();
        // Standard input closes when the first client disconnects.
        container["stdinOnce"] = (!args.leave_stdin_open).into();
    }
    if args.tty {
        container["tty"] = true.into();
    }
    let restart = match args.restart {
        Restart::Always => "Always",
        Restart::OnFailure => "OnFailure",
        Restart::Never => "Never",
    };
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": args.name, "labels": labels},
        "spec": {"containers": [container], "restartPolicy": restart},
    });
    outcome::place(&mut pod, global);
    if !args.annotations.is_empty() {
        pod["metadata"]["annotations"] = pairs(&args.annotations, "annotation")?;
    }
    if let Some(overrides) = &args.overrides {
        outcome::override_with(&mut pod, overrides)?;
    }
    if args.save_config {
        pod = three_way::with_last_applied(&pod);
    }
    Ok(pod)
}

fn service(args: &RunArgs, pod: &Value) -> Value {
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": args.name},
        "spec": {
            "selector": pod["metadata"]["labels"],
            "ports": [{"port": args.port, "protocol": "TCP", "targetPort": args.port}],
        },
    });
    if let Some(namespace) = pod["metadata"].get("namespace") {
        service["metadata"]["namespace"] = namespace.clone();
    }
    service
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use clap::Parser;

    use super::*;

    fn args(line: &str) -> RunArgs {
        match crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed").command {
            crate::tests::Command::Run(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_build_the_pod() {
        let args = args(
            "phalanx run a --image i:1 --port 80 --env X=a=b --privileged --restart Never --overrides {\"spec\":{\"hostNetwork\":true}} -- sleep 1",
        );
        let made = pod(&args, &Global::default()).expect("a pod");
        let container = &made["spec"]["containers"][0];
        assert_eq!(container["args"], json!(["sleep", "1"]));
        assert_eq!(container["env"], json!([{"name": "X", "value": "a=b"}]));
        assert_eq!(container["securityContext"], json!({"privileged": true}));
        assert_eq!(made["metadata"]["labels"], json!({"run": "a"}));
        assert_eq!((&made["spec"]["restartPolicy"], &made["spec"]["hostNetwork"]), (&json!("Never"), &json!(true)));
        assert_eq!(service(&args, &made)["spec"]["ports"][0]["targetPort"], 80);
        assert!(made["metadata"]["namespace"].is_null(), "it may belong into any namespace");
        let placed = pod(&args, &Global { namespace: Some("ns".to_owned()), ..Global::default() }).expect("a pod");
        for object in [service(&args, &placed), placed] {
            assert_eq!(text::namespace(&object), "ns");
        }
        assert!(pairs(&["x".to_owned()], "label").is_err() && pairs(&["=x".to_owned()], "label").is_err());
    }

    #[test]
    fn the_container_exit_code_is_returned_when_it_is_not_restarted() {
        let of = |policy: &str, phase: &str, state: Value| {
            let statuses = json!([{"name": "side", "state": {"running": {}}}, {"name": "a", "state": state}]);
            let status = json!({"phase": phase, "containerStatuses": statuses});
            exit_code(&json!({"spec": {"restartPolicy": policy}, "status": status}), "a")
        };
        let ended = |code: u32| json!({"terminated": {"exitCode": code}});
        assert_eq!(of("Never", "Succeeded", ended(0)), Some(0));
        assert_eq!((of("Never", "Failed", ended(3)), of("Never", "Failed", ended(0))), (Some(3), Some(1)));
        assert_eq!((of("Never", "Running", ended(3)), of("Never", "Running", ended(0))), (Some(3), Some(0)));
        assert_eq!((of("OnFailure", "Running", ended(3)), of("OnFailure", "Running", ended(0))), (None, Some(0)));
        assert_eq!(of("Never", "Running", json!({"running": {}})), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_looping_command_is_not_waited_for_forever() {
        let status = json!({"name": "a", "state": {"terminated": {"exitCode": 1}}});
        let status = json!({"phase": "Running", "containerStatuses": [status]});
        let pod = json!({"metadata": {"name": "a"}, "spec": {"restartPolicy": "OnFailure"}, "status": status});
        let (pods, list) = ("/api/v1/namespaces/default/pods", json!({"items": [pod]}).to_string());
        let listed = axum::routing::get(move |uri: axum::http::Uri| {
            let is_watch = uri.query().is_some_and(|query| query.contains("watch=1"));
            let no_event = futures::stream::pending::<Result<String, std::io::Error>>();
            std::future::ready(if is_watch { Body::from_stream(no_event) } else { Body::from(list) })
        });
        let said = axum::routing::get(|| std::future::ready(""));
        let server = axum::Router::new().route(pods, listed).route(&format!("{pods}/a/log"), said);
        let (client, args) =
            (ApiClient::in_memory(server), args("phalanx run a --image i --attach --restart OnFailure"));
        let ended = tokio::time::timeout(Duration::from_secs(3600), logged(&client, pods, &args, "a")).await;
        let why = ended.expect("an end").expect_err("it has failed").to_string();
        assert!(why.contains("did not complete within 60 s"), "{why}");
    }
}

//! `phalanx logs`: prints the container logs of one pod or of all pods that match a selector.

use std::pin::pin;

use clap::Args;
use futures::StreamExt;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{complain, print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use phalanx_sys::percent;
use serde_json::Value;

use crate::pod::{self, Search};

/// The default `--tail` with a selector, as in kubectl.
const SELECTOR_TAIL: i64 = 10;
/// The default `--max-log-requests` (kubectl's is 5).
const STREAMS_MAX: usize = 100;
/// Capacity of the output queue, in lines. Streams wait while it is full.
const LINES_QUEUE: usize = 1024;

/// Arguments of `phalanx logs`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx logs web-1 -f                 Follow the log
  phalanx logs deploy/web --tail 20     Show the last lines from one pod of a Deployment
  phalanx logs deploy/web --all-pods    Show the logs of all its pods
  phalanx logs -l app=web -f --prefix   Follow all pods with a label
  phalanx logs web-1 -c init --previous Show the log of the container's previous run")]
pub struct LogsArgs {
    /// A pod, or TYPE/NAME of a workload or Service
    #[arg(value_name = "POD|TYPE/NAME", required_unless_present = "selector", conflicts_with = "selector")]
    pub what: Option<String>,

    /// Container name; same as -c
    #[arg(value_name = "CONTAINER", conflicts_with_all = ["selector", "container", "all_containers"])]
    pub container_word: Option<String>,

    /// Container name [default: the pod's default-container annotation, else its first container]
    #[arg(short, long, value_name = "NAME")]
    pub container: Option<String>,

    /// Print the logs of all containers in the pod
    #[arg(long, conflicts_with = "container")]
    pub all_containers: bool,

    /// Follow the log
    #[arg(short, long)]
    pub follow: bool,

    /// Number of recent lines to print; -1 prints all
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub tail: Option<i64>,

    /// Print the log of the previous container instance
    #[arg(short, long)]
    pub previous: bool,

    /// Print only lines newer than a duration, such as 30s, 5m or 1h30m; 0 prints all
    #[arg(long, value_name = "DURATION", value_parser = text::span_s, conflicts_with = "since_time")]
    pub since: Option<u64>,

    /// Print only lines after a time, such as 2026-01-31T18:00:00Z
    #[arg(long, value_name = "TIME")]
    pub since_time: Option<jiff::Timestamp>,

    /// Maximum number of bytes per container
    #[arg(long, value_name = "N")]
    pub limit_bytes: Option<u64>,

    /// Include a timestamp on each line
    #[arg(long)]
    pub timestamps: bool,

    /// Prefix each line with its pod and container
    #[arg(long)]
    pub prefix: bool,

    /// Print the logs of all pods of TYPE/NAME; implies --prefix
    #[arg(long, conflicts_with = "selector")]
    pub all_pods: bool,

    /// Maximum number of concurrent log streams
    #[arg(long, value_name = "N", default_value_t = STREAMS_MAX)]
    pub max_log_requests: usize,

    /// With -f, do not fail if a log cannot be followed
    #[arg(long)]
    pub ignore_errors: bool,

    /// How long to wait for TYPE/NAME to have a pod, such as 1m [default: do not wait]
    #[arg(long, value_name = "DURATION", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub pod_running_timeout: u64,

    /// Select pods by label
    #[arg(short = 'l', long, value_name = "LABELS")]
    pub selector: Option<String>,
}

/// Returns the number of lines to show per container, or `None` for all.
fn tail(args: &LogsArgs) -> Result<Option<i64>, CliError> {
    match args.tail.or(args.selector.is_some().then_some(SELECTOR_TAIL)) {
        Some(..-1) => Err(CliError::new("--tail must be greater than or equal to -1")),
        tail => Ok(tail.filter(|lines| *lines >= 0)),
    }
}

/// Runs the command.
pub async fn run(mut args: LogsArgs, global: &Global) -> Result<(), CliError> {
    args.prefix |= args.all_pods;
    let tail = tail(&args)?;
    let progress = Progress::start("Querying the server");
    let client = ApiClient::connect(global).await?;
    let pods = pods(&client, &args).await?;
    if let [pod] = pods.as_slice()
        && text::str_at(pod, "/spec/nodeName").is_empty()
    {
        let name = text::name(pod);
        return Err(CliError::new(format!(
            "pod {name} has no logs because it is not scheduled yet; see `phalanx describe pod {name}`"
        )));
    }
    let mut sources: Vec<Source> = Vec::new();
    for pod in &pods {
        for container in containers(pod, &args)? {
            sources.push(Source { namespace: text::namespace(pod).into(), pod: text::name(pod).into(), container });
        }
    }
    drop(progress);
    if sources.is_empty() {
        warn(&format!("No resources found in {} namespace.", client.namespace));
        return Ok(());
    }
    if sources.len() > args.max_log_requests {
        return Err(CliError::new(format!(
            "{}; the limit is {}: narrow the selector, or raise --max-log-requests",
            text::counted(sources.len(), "container"),
            args.max_log_requests
        )));
    }
    let prefix = args.prefix;
    if let [source] = sources.as_slice() {
        return copy(&client, source, tail, &args, prefix).await;
    }
    if !args.follow {
        for source in &sources {
            copy(&client, source, tail, &args, prefix).await?;
        }
        return Ok(());
    }
    follow_all(&client, sources, tail, &args).await
}

struct Source {
    namespace: String,
    pod: String,
    container: String,
}

impl Source {
    fn path(&self, tail: Option<i64>, args: &LogsArgs) -> String {
        let on = |flag: bool| if flag { "true" } else { "" };
        let tail = tail.map(|n| n.to_string()).unwrap_or_default();
        let since = args.since.filter(|s| *s > 0).map(|s| s.to_string()).unwrap_or_default();
        let limit = args.limit_bytes.filter(|bytes| *bytes > 0).map(|bytes| bytes.to_string()).unwrap_or_default();
        let since_time = args.since_time.map(|at| at.to_string()).unwrap_or_default();
        format!(
            "/api/v1/namespaces/{}/pods/{}/log{}",
            percent::encode(&self.namespace),
            percent::encode(&self.pod),
            query(&[
                ("container", &self.container),
                ("follow", on(args.follow)),
                ("limitBytes", &limit),
                ("previous", on(args.previous)),
                ("sinceSeconds", &since),
                ("sinceTime", &since_time),
                ("tailLines", &tail),
                ("timestamps", on(args.timestamps)),
            ])
        )
    }

    fn prefix(&self) -> String {
        format!("[pod/{}/{}] ", self.pod, self.container)
    }
}

/// Returns the selected pods.
async fn pods(client: &ApiClient, args: &LogsArgs) -> Result<Vec<Value>, CliError> {
    let pods_path = format!("/api/v1/namespaces/{}/pods", percent::encode(&client.namespace));
    if let Some(selector) = &args.selector {
        let list = client.get(&format!("{pods_path}{}", query(&[("labelSelector", selector)]))).await?;
        return Ok(text::list_at(&list, "/items").to_vec());
    }
    let what = args.what.as_deref().unwrap_or_default();
    match args.all_pods {
        true => Ok(pod::all(client, what).await?.0),
        false => {
            let search = Search { patience_s: args.pod_running_timeout, is_quiet: false };
            Ok(vec![pod::choose(client, what, search).await?.pod])
        }
    }
}

/// Returns the selected containers of a pod.
fn containers(pod: &Value, args: &LogsArgs) -> Result<Vec<String>, CliError> {
    if args.all_containers {
        let lists = ["/spec/initContainers", "/spec/containers", "/spec/ephemeralContainers"];
        let all = lists.into_iter().flat_map(|list| text::list_at(pod, list));
        return Ok(all.map(|container| text::str_at(container, "/name").to_owned()).collect());
    }
    let named = args.container.as_deref().or(args.container_word.as_deref()).unwrap_or_default();
    // With many pods, do not announce the default container of each.
    let is_quiet = args.all_pods || args.selector.is_some();
    pod::container(pod, named, is_quiet).map(|container| vec![container.to_owned()])
}

async fn copy(
    client: &ApiClient,
    source: &Source,
    tail: Option<i64>,
    args: &LogsArgs,
    prefix: bool,
) -> Result<(), CliError> {
    let mut stream = client.stream_in_time(&source.path(tail, args), "*/*").await?;
    if !prefix {
        while let Some(chunk) = stream.next().await {
            // Bytes as they are: logs need not be UTF-8.
            use std::io::Write;
            let mut out = std::io::stdout().lock();
            out.write_all(&chunk?)?;
            out.flush()?;
        }
        return Ok(());
    }
    let mut lines = pin!(lines(stream));
    while let Some(line) = lines.next().await {
        print(&format!("{}{}\n", source.prefix(), line?))?;
    }
    Ok(())
}

/// Splits a byte stream into lines.
fn lines(
    stream: impl futures::Stream<Item = Result<bytes::Bytes, CliError>> + Unpin,
) -> impl futures::Stream<Item = Result<String, CliError>> {
    futures::stream::unfold((stream, Vec::<u8>::new(), false), |(mut stream, mut buffer, mut ended)| async move {
        loop {
            if let Some(end) = buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                return Some((Ok(text_of(&line)), (stream, buffer, ended)));
            }
            if ended {
                let rest = std::mem::take(&mut buffer);
                return (!rest.is_empty()).then(|| (Ok(text_of(&rest)), (stream, buffer, true)));
            }
            match stream.next().await {
                Some(Ok(chunk)) => buffer.extend_from_slice(&chunk),
                Some(Err(error)) => return Some((Err(error), (stream, Vec::new(), true))),
                None => ended = true,
            }
        }
    })
}

fn text_of(line: &[u8]) -> String {
    String::from_utf8_lossy(line).trim_end_matches(['\n', '\r']).to_owned()
}

/// Follows all logs concurrently without splitting lines, until all have ended.
async fn follow_all(
    client: &ApiClient,
    sources: Vec<Source>,
    tail: Option<i64>,
    args: &LogsArgs,
) -> Result<(), CliError> {
    let (sender, mut receiver) = tokio::sync::mpsc::channel::<Result<String, CliError>>(LINES_QUEUE);
    let mut tasks = tokio::task::JoinSet::new();
    for source in sources {
        let (client, sender, args) = (client.clone(), sender.clone(), args.clone());
        tasks.spawn(async move {
            let prefix = if args.prefix { source.prefix() } else { String::new() };
            let stream = match client.stream_in_time(&source.path(tail, &args), "*/*").await {
                Ok(stream) => stream,
                Err(error) => {
                    let _ = sender.send(Err(error)).await;
                    return;
                }
            };
            let mut lines = pin!(lines(stream));
            while let Some(line) = lines.next().await {
                if sender.send(line.map(|l| format!("{prefix}{l}\n"))).await.is_err() {
                    return;
                }
            }
        });
    }
    drop(sender);
    let mut failed = false;
    while let Some(line) = receiver.recv().await {
        match line {
            Ok(line) => print(&line)?,
            // The loss of one pod does not end the other streams.
            Err(error) => {
                complain(&error);
                failed = true;
            }
        }
    }
    if failed && !args.ignore_errors { Err(CliError::Reported) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn lines_are_split_across_chunks_and_the_last_needs_no_newline() {
        let chunks = ["a\nb", "c\r\nd"].map(|c| Ok(bytes::Bytes::from_static(c.as_bytes())));
        let lines: Vec<String> = lines(futures::stream::iter(chunks)).map(|l| l.expect("line")).collect().await;
        assert_eq!(lines, ["a", "bc", "d"]);
    }

    #[test]
    fn container_selection_is_all_named_or_default() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {
            "initContainers": [{"name": "i"}], "containers": [{"name": "a"}, {"name": "b"}]}});
        let of = |pod: &Value, line: &str| {
            let words = ["logs"].into_iter().chain(line.split_whitespace());
            let args = <Line as clap::Parser>::try_parse_from(words).expect("understood").args;
            containers(pod, &args).map_err(|error| error.to_string())
        };
        assert_eq!(of(&pod, "p"), Ok(vec!["a".to_owned()]));
        assert_eq!(of(&pod, "p b"), Ok(vec!["b".to_owned()]));
        assert_eq!(of(&pod, "p -c i"), Ok(vec!["i".to_owned()]));
        assert_eq!(of(&pod, "p --all-containers").map(|all| all.len()), Ok(3));
        assert!(of(&pod, "p x").is_err_and(|why| why.contains("available: a, b, i (init)")));
    }

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: LogsArgs,
    }

    #[test]
    fn tail_selects_some_or_all_lines() {
        let tail = |line: &str| {
            let args = <Line as clap::Parser>::try_parse_from(line.split(' ')).expect("understood").args;
            tail(&args).map_err(|error| error.to_string())
        };
        assert_eq!((tail("logs p"), tail("logs p --tail=-1")), (Ok(None), Ok(None)));
        assert_eq!((tail("logs -l a=b"), tail("logs -l a=b --tail=-1")), (Ok(Some(SELECTOR_TAIL)), Ok(None)));
        assert_eq!(tail("logs p --tail=-5"), Err("--tail must be greater than or equal to -1".to_owned()));
    }

    #[test]
    fn a_zero_limit_means_no_limit() {
        let source = Source { namespace: "n".into(), pod: "p".into(), container: "c".into() };
        let path = |line: &[&str]| {
            let args =
                <Line as clap::Parser>::try_parse_from(["logs", "p"].iter().chain(line)).expect("understood").args;
            source.path(None, &args)
        };
        assert_eq!((path(&["--since=0s"]), path(&["--limit-bytes=0"])), (path(&[]), path(&[])));
        assert!(path(&["--since=1h30m"]).contains("sinceSeconds=5400"));
        assert!(path(&["--since-time=2026-01-01T00:00:00Z"]).contains("sinceTime=2026-01-01T00%3A00%3A00Z"));
    }
}

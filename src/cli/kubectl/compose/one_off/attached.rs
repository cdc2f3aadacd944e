//! Connects this process to the container of a one-off pod, from its first byte to its exit code.

use std::io::Write;
use std::time::{Duration, Instant};

use futures::StreamExt;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{complain, remark};
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_runtime::attach::AWAIT_ATTACH;
use phalanx_sys::percent;
use serde_json::{Value, json};

use crate::compose::{POLL, START_MAX};
use crate::pod::EXIT_REPORT_TIMEOUT;
use crate::run::once;
use crate::session::{self, Wanted};

/// How long an obstacle may be temporary, such as a claim that is being bound or an image that is being copied.
const SETTLE_MAX: Duration = Duration::from_secs(15);

/// Makes a container keep its input open and its output unread until [`run`] attaches.
pub(super) fn configure(container: &mut Value, tty: bool) {
    let mut env = list_at(container, "/env").to_vec();
    env.push(json!({"name": AWAIT_ATTACH, "value": "1"}));

    container["env"] = env.into();
    container["stdin"] = true.into();
    container["stdinOnce"] = true.into();
    container["tty"] = tty.into();
}

/// Follows the pod until it has ended. A non-zero exit code becomes [`CliError::Exit`].
pub(super) async fn run(client: &ApiClient, name: &str, tty: bool) -> Result<(), CliError> {
    let pods = format!("/api/v1/namespaces/{}/pods", percent::encode(&client.namespace));
    let path = format!("{pods}/{name}");
    let pod = started(client, &path, name).await?;
    let container = str_at(&pod, "/spec/containers/0/name");
    let ended = || once(client, &pods, name, |pod| has_ended(pod, container));

    let printed = print_missed(client, &path, 0).await?;
    let wanted = Wanted { stdin: true, tty };
    let attach = session::path(&client.namespace, name, container, None, &wanted);
    if !has_ended(&pod, container)
        && let Err(error) = session::interactive(client, &attach, &wanted).await
    {
        // On a node that does not wait, the container may have exited meanwhile. Its log then has the output.
        if matches!(error, CliError::Server { .. })
            && printed > 0
            && matches!(tokio::time::timeout(EXIT_REPORT_TIMEOUT, ended()).await, Ok(Ok(_)))
        {
            print_missed(client, &path, printed).await?;
        } else {
            return Err(error);
        }
    }
    outcome(&ended().await?, container)
}

/// Waits until the pod is no longer pending.
async fn started(client: &ApiClient, path: &str, name: &str) -> Result<Value, CliError> {
    let _progress = super::spinner(&format!("Starting pod {name}"));
    let begun = Instant::now();
    let mut advice = Some(format!("The pod has not started yet; see `phalanx why -n {} pod/{name}`", client.namespace));
    loop {
        let pod = client.get(path).await?;
        if !matches!(str_at(&pod, "/status/phase"), "" | "Pending") {
            return Ok(pod);
        }

        if begun.elapsed() > SETTLE_MAX {
            if let Some(why) = obstacle(&pod).or((begun.elapsed() > START_MAX).then_some("it timed out")) {
                return Err(CliError::new(format!("pod {name} cannot start: {why}")));
            }
            if let Some(advice) = advice.take() {
                remark(&advice);
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

fn obstacle(pod: &Value) -> Option<&str> {
    let unscheduled = list_at(pod, "/status/conditions").iter().filter(|of| of["reason"] == "Unschedulable");
    let waiting = list_at(pod, "/status/containerStatuses").iter().map(|of| &of["state"]["waiting"]);
    let stuck = waiting.filter(|of| of["reason"] != "ContainerCreating" && of["reason"] != "PodInitializing");
    unscheduled.chain(stuck).find_map(|of| of["message"].as_str())
}

/// Prints the log after its first `printed` bytes, and returns its length. It is empty on a node that waits.
async fn print_missed(client: &ApiClient, pod: &str, printed: usize) -> Result<usize, CliError> {
    let Ok(mut log) = client.stream(&format!("{pod}/log"), "*/*").await else { return Ok(printed) };

    let mut length = 0;
    while let Some(Ok(bytes)) = log.next().await {
        if printed == 0 && length == 0 && !bytes.is_empty() {
            remark(
                "Warning: the first output comes from the log, so it includes standard error and may have a gap; \
                 exact output needs the oci runtime",
            );
        }
        std::io::stdout().write_all(bytes.get(printed.saturating_sub(length)..).unwrap_or_default())?;
        length += bytes.len();
    }
    std::io::stdout().flush()?;
    Ok(length)
}

fn has_ended(pod: &Value, container: &str) -> bool {
    termination(pod, container).is_some() || pod["status"]["phase"] == "Failed"
}

fn termination<'a>(pod: &'a Value, container: &str) -> Option<&'a Value> {
    let status = list_at(pod, "/status/containerStatuses").iter().find(|status| status["name"] == container)?;
    status.pointer("/state/terminated")
}

fn outcome(pod: &Value, container: &str) -> Result<(), CliError> {
    let Some(end) = termination(pod, container) else {
        return Err(CliError::new(format!("the pod failed: {}", str_at(pod, "/status/message"))));
    };
    if end["exitCode"] == 0 {
        return Ok(());
    }

    // The command cannot report that it was not found, or that it ran out of memory.
    if end["reason"] != "Error" {
        complain(&end["message"].as_str().unwrap_or(str_at(end, "/reason")));
    }
    Err(CliError::Exit(end["exitCode"].as_u64().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)))
}

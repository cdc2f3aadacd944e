//! `phalanx down`: stops the cluster that `up` started, and clears up after a single node that runs no more.

use std::cell::Cell;
use std::time::{Duration, Instant};

use clap::Args;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_cluster::launcher::{Ended, LocalCluster};
use phalanx_node::Ending;

/// As many pods are named while they end; of more it is said how many.
const PODS_NAMED_MAX: usize = 3;
/// The pause between two lines about them.
const TELL_AGAIN: Duration = Duration::from_secs(1);

/// Stops the cluster that `up` started, with everything it runs. Its directory stays: `up` resumes it.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Each pod has its own terminationGracePeriodSeconds for its end. Ctrl-C ends those at once that are left.

In the directory of a single `server` or `agent` that does not run, it kills the containers that
are left, and takes back what that node had of the machine."
)]
pub struct DownArgs {
    /// End pods at once, without their grace
    #[arg(long)]
    pub now: bool,
}

/// Runs the command.
pub async fn run(args: DownArgs, global: &Global) -> Result<(), CliError> {
    if let Some(which) = global.disagreement() {
        warn(&which);
    }
    let dir = global.directory();
    let cluster = match LocalCluster::open(&dir) {
        Ok(cluster) => cluster,
        Err(error) => match (LocalCluster::unfinished(&dir), Ended::find(&dir)) {
            (Some(cluster), _) => cluster,
            (None, Some(node)) => {
                if !global.json() {
                    warn(&format!("{} does not run; ending what it has left on this machine", node.name()));
                }
                return node.clear().await.map_err(CliError::new);
            }
            (None, None) => return Err(CliError::new(error)),
        },
    };
    let mut interrupts = Interrupts::listen()?;
    let hurry = async {
        if !args.now {
            interrupts.next().await;
        }
    };
    stop(&cluster, hurry, global.json()).await
}

/// Stops the cluster, and says what it waits for. Once `hurry` resolves, nobody is waited for.
pub async fn stop(cluster: &LocalCluster, hurry: impl Future<Output = ()>, quiet: bool) -> Result<(), CliError> {
    let running = cluster.nodes().iter().filter(|n| n.pid.is_some()).count();
    let (name, place) = (cluster.name(), cluster.place());
    let what = match running {
        0 => format!("no node of the cluster {name} runs in {}", place.display()),
        n => format!("stopping {} of the cluster {name} in {}", text::counted(n, "node"), place.display()),
    };
    if quiet {
        return cluster.down_with(hurry, |_| ()).await.map_err(CliError::new);
    }
    cluster.may_stop().map_err(CliError::new)?;
    warn(&what);
    let progress = Progress::start("waiting for the nodes");
    let told = Cell::new(None::<Instant>);
    let tell = |left: &[Ending]| {
        if left.is_empty() || told.get().is_none_or(|told| told.elapsed() >= TELL_AGAIN) {
            told.set(Some(Instant::now()));
            progress.set(waits_for(left));
        }
    };
    cluster.down_with(hurry, tell).await.map_err(CliError::new)
}

fn waits_for(left: &[Ending]) -> String {
    let named = left.iter().take(PODS_NAMED_MAX).map(|pod| {
        let time = match pod.grace_seconds {
            0 => "at once".to_owned(),
            seconds => format!("at most {seconds} s"),
        };
        format!("{}/{} ({time})", pod.namespace, pod.name)
    });
    let named = named.collect::<Vec<_>>().join(", ");
    let hint = if left.iter().any(|pod| pod.grace_seconds > 0) { "; Ctrl-C ends them at once" } else { "" };
    let more = match left.len().saturating_sub(PODS_NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    match left {
        [] => "waiting for the nodes".to_owned(),
        _ => format!("waiting for {named}{more}{hint}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_pods_are_named_while_they_end_and_of_many_their_number() {
        let pods = |count: u64| -> Vec<Ending> {
            let pod = |n| Ending { namespace: "default".into(), name: format!("p{n}"), grace_seconds: n };
            (1..=count).map(pod).collect()
        };
        assert_eq!(waits_for(&[]), "waiting for the nodes");
        assert_eq!(waits_for(&pods(1)), "waiting for default/p1 (at most 1 s); Ctrl-C ends them at once");
        let hurried = Ending { grace_seconds: 0, ..pods(1).remove(0) };
        assert_eq!(waits_for(&[hurried]), "waiting for default/p1 (at once)");
        let many = waits_for(&pods(5));
        assert!(many.contains("default/p3 (at most 3 s) and 2 more;") && !many.contains("p4"), "{many}");
    }
}

//! Kills the agent or the pod's shim at each step of a pod's lifecycle. Nothing may run twice or be left behind.
use serde_json::json;

use super::world::condition;
use super::{World, ends_at_once, ready};

/// The machine whose agent is killed. The server runs on another one.
const VICTIM: usize = 1;
/// The path that appears at each step of a pod's startup, relative to the node's directory.
const STARTS: [(&str, &str); 8] = [
    ("the pod is assigned", "agent/pods/*.json"),
    ("its image is being unpacked", "images/layers/*.lock"),
    ("its volumes are being made", "agent/volumes/*"),
    ("its sandbox is described", "agent/containers/*/.sandbox/sandbox.json"),
    ("its shim serves", "agent/containers/*/.sandbox/shim.json"),
    ("its container is described", "agent/containers/*/c/0/spec.json"),
    ("its container is being made", "agent/containers/*/c/0/making"),
    ("its container runs", "agent/containers/*/c/0/main.json"),
];
/// The same for the pod's termination.
const ENDS: [(&str, &str); 2] =
    [("its container has ended", "agent/containers/*/c/0/exit.json"), ("its sandbox is removed", "")];

/// Kills the process that the shell expression `victim` yields as soon as a path matches `pattern`, and waits for its
/// exit, as a service manager would. Runs inside the machine to react quickly, and polls every millisecond because a
/// busy loop would take a whole CPU from the pod.
fn ambush(world: &World, pattern: &str, victim: &str) -> std::process::Child {
    let dir = world.node_dir(VICTIM);
    let (pattern, is_there) =
        if pattern.is_empty() { ("agent/containers/*/.sandbox", "! -e") } else { (pattern, "-e") };
    let script = format!(
        "exec 3<> <(:); rest() {{ read -rt 0.001 -u 3 || :; }}; cd {}; echo set; \
         until set -- {pattern}; [ {is_there} \"$1\" ]; do rest; done; victim={victim}; kill -KILL $victim || exit; \
         while kill -0 $victim 2> /dev/null; do rest; done",
        dir.display()
    );
    let mut ambush = world.machines[VICTIM].command("bash");
    let mut ambush = ambush.args(["-c", &script]).stdout(std::process::Stdio::piped()).spawn().expect("bash");
    std::io::Read::read_exact(ambush.stdout.as_mut().expect("piped"), &mut [0; 4]).expect("it is set");
    ambush
}

const AGENT: &str = "$(pgrep -f '[a]gent --name h2')";
const SHIM: &str = "$(sed 's/.*\"pid\":\\([0-9]*\\).*/\\1/' agent/containers/*/.sandbox/shim.json)";

/// Returns a pod that records each of its starts.
fn pod(name: &str, notes: &str) -> String {
    let run = "echo began >> /notes/starts; exec sleep 7100";
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "os": {"name": "linux"}, "nodeName": "h2", "terminationGracePeriodSeconds": 0,
            // Keep the pod on its node even if the agent is slow to return.
            "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
            "containers": [{
                "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", run],
                "lifecycle": ends_at_once(),
                "volumeMounts": [{"name": "notes", "mountPath": "/notes"}, {"name": "own", "mountPath": "/own"}],
            }],
            "volumes": [
                {"name": "notes", "hostPath": {"path": notes, "type": "DirectoryOrCreate"}},
                {"name": "own", "emptyDir": {}},
            ],
        },
    })
    .to_string()
}

/// Lists the resources of pods on the machine other than cgroups: processes, interfaces, mounts and files.
fn traces(world: &World) -> String {
    let agent = world.node_dir(VICTIM).join("agent");
    world.machines[VICTIM].must(&format!(
        "cd {} && find pods containers volumes work logs -mindepth 1; pgrep -a sleep | grep 7100; pgrep -fa '[p]od-'; ip -o link show type veth | grep -v path-probe | grep -o ' px[^:@]*'; \
         grep -o 'agent/[^ ]*' /proc/self/mountinfo; true", agent.display()
    ))
}

/// Returns the node's pod cgroups.
fn groups(world: &World) -> Vec<std::path::PathBuf> {
    let group = phalanx_node::cgroup_of(&world.node_dir(VICTIM).join("agent"));
    let below =
        |controller: &str| std::fs::read_dir(std::path::Path::new("/sys/fs/cgroup").join(controller).join(&group));
    let found = ["memory", "cpu", "pids", ""].into_iter().filter_map(|controller| below(controller).ok());
    let classes = found.flatten().flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    let pods = |class: std::path::PathBuf| {
        let is_class = ["besteffort", "burstable"].iter().any(|name| class.ends_with(name));
        let below = std::fs::read_dir(&class).into_iter().flatten().flatten().map(|entry| entry.path());
        if is_class { below.filter(|path| path.is_dir()).collect() } else { vec![class] }
    };
    classes.flat_map(pods).collect()
}

/// Describes everything that pods have left on the machine.
fn left(world: &World) -> String {
    let groups = groups(world).into_iter().map(|group| group.display().to_string());
    groups.fold(traces(world), |left, group| left + &group + "\n")
}

#[test]
fn agent_killed_at_any_pod_step_duplicates_and_leaks_nothing() {
    let Some(mut world) = World::of(2) else { return };
    world.found(1);
    world.load_busybox();
    let rounds = STARTS.iter().map(|step| (step, true)).chain(ENDS.iter().map(|step| (step, false)));
    for (number, ((step, pattern), starting)) in rounds.enumerate() {
        let (name, notes) = (format!("p{number}"), world.dir().join(format!("notes{number}")));
        if pattern.starts_with("images") {
            world.phalanx(VICTIM, &["image", "rm", "busybox"]);
            world.phalanx(VICTIM, &["image", "load", world.dir().join("busybox").to_str().expect("UTF-8")]);
        }
        let ready = |world: &World| {
            let is_ready = |pod: &serde_json::Value| pod["metadata"]["name"] == *name && condition(pod, "Ready");
            notes.join("starts").exists() && world.list("pods").iter().any(is_ready)
        };
        let manifest = pod(&name, notes.to_str().expect("UTF-8"));
        if starting {
            let mut ambush = ambush(&world, pattern, AGENT);
            world.apply(&manifest);
            assert!(ambush.wait().expect("it ends").success(), "{step}: no agent was killed");
            world.start(VICTIM, "agent", None);
            world.wait_for(step, ready);
            world.phalanx(0, &["delete", "pod", &name]);
        } else {
            world.apply(&manifest);
            world.wait_for(step, ready);
            let mut ambush = ambush(&world, pattern, AGENT);
            world.phalanx(0, &["delete", "pod", &name, "--wait=false"]);
            assert!(ambush.wait().expect("it ends").success(), "{step}: no agent was killed");
            world.start(VICTIM, "agent", None);
        }
        world.wait_for("the pod is gone", |world| world.list("pods").is_empty());
        assert_eq!(std::fs::read_to_string(notes.join("starts")).expect("it ran"), "began\n", "{step}");
        world.wait_until_gone(&format!("nothing left of it ({step})"), left);
    }
}

#[test]
fn shim_killed_at_any_step_is_replaced_without_overlap() {
    let Some(mut world) = World::of(2) else { return };
    world.found(1);
    world.load_busybox();
    for (number, (step, pattern)) in STARTS.iter().filter(|(_, of)| of.contains("/c/")).enumerate() {
        let (name, notes) = (format!("p{number}"), world.dir().join(format!("notes{number}")));
        let mut ambush = ambush(&world, pattern, SHIM);
        world.apply(&pod(&name, notes.to_str().expect("UTF-8")));
        assert!(ambush.wait().expect("it ends").success(), "{step}: no shim was killed");
        world.wait_for(step, |world| {
            let alone = traces(world).lines().filter(|line| line.contains("sleep 7100")).count() == 1;
            alone && world.list("pods").iter().any(|pod| condition(pod, "Ready"))
        });
        world.phalanx(0, &["delete", "pod", &name]);
        world.wait_for("the pod is gone", |world| world.list("pods").is_empty());
        world.wait_until_gone(&format!("nothing left of it ({step})"), left);
    }
    // Whatever an init container had prepared was lost with the sandbox.
    let notes = world.dir().join("order");
    let mut served: serde_json::Value =
        serde_json::from_str(&pod("served", notes.to_str().expect("UTF-8"))).expect("JSON");
    let mut init = served["spec"]["containers"][0].clone();
    init.as_object_mut().expect("a map").remove("lifecycle");
    (init["name"], init["command"]) = ("init".into(), json!(["sh", "-c", "echo init >> /notes/starts"]));
    served["spec"]["initContainers"] = json!([init]);
    world.apply(&served.to_string());
    let order = || std::fs::read_to_string(notes.join("starts")).unwrap_or_default();
    world.wait_for("its container runs", |_| order() == "init\nbegan\n");
    let dir = world.node_dir(VICTIM);
    world.machines[VICTIM].must(&format!("cd {}; kill -KILL {SHIM}", dir.display()));
    world.wait_for("its init container runs again, and before it", |_| order() == "init\nbegan\ninit\nbegan\n");
    world.phalanx(0, &["delete", "pod", "served"]);
}

#[test]
fn a_hundred_pods_come_and_go_and_nothing_is_left_of_them() {
    /// Far more pods than CPUs, so that they contend at every step.
    const AT_ONCE: usize = 25;
    /// Allows for the varying number of connections and timers. A leak of one file per eight pods after the first round
    /// exceeds it.
    const FILES_MORE_MAX: usize = 9;
    let Some(mut world) = World::of(2) else { return };
    world.found(1);
    world.load_busybox();
    let container = json!({
        "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "7100"],
        "lifecycle": ends_at_once(), "volumeMounts": [{"name": "own", "mountPath": "/own"}],
    });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "many"},
        "spec": {"replicas": 0, "selector": {"matchLabels": {"app": "many"}}, "template": {
            "metadata": {"labels": {"app": "many"}},
            "spec": {
                "os": {"name": "linux"}, "nodeSelector": {"kubernetes.io/hostname": "h2"}, "terminationGracePeriodSeconds": 0,
                "containers": [container], "volumes": [{"name": "own", "emptyDir": {}}],
            },
        }},
    });
    world.apply(&deployment.to_string());
    let mut open = Vec::new();
    for round in 0..4 {
        world.phalanx(0, &["scale", "deployment/many", &format!("--replicas={AT_ONCE}")]);
        // Poll the single Deployment instead of listing all pods.
        let told = |world: &World| world.list("deployments.apps")[0]["status"]["readyReplicas"] == AT_ONCE;
        world.wait_for("all run", |world| told(world) && ready(world).len() == AT_ONCE);
        world.phalanx(0, &["scale", "deployment/many", "--replicas=0"]);
        world.wait_for("the pods are gone", |world| world.list("pods").is_empty());
        world.wait_until_gone(&format!("nothing left of them (round {round})"), left);
        let files = world.machines[VICTIM].must(&format!("ls /proc/{AGENT}/fd | wc -l"));
        open.push(files.trim().parse::<usize>().expect("a number"));
    }
    assert!(open[3] <= open[0] + FILES_MORE_MAX, "the agent keeps files open: {open:?}");
}

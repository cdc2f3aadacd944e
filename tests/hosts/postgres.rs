//! The machine's own PostgreSQL in a StatefulSet, under continuous writes, through an upgrade, control plane outages and CPU starvation.
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use nix::sys::signal::Signal;
use phalanx_test_support::skip;
use serde_json::{Value, json};

use super::world::{PHALANX, World};
use super::{faults, ready};

const SERVERS: usize = 3;
const DATABASE: usize = 3;
const CLIENT: usize = 4;
const NOBODY: u32 = 65534;
const OUTAGE: Duration = Duration::from_secs(10);
const BUSY_LOOPS: usize = 8;
const BUSY_SECONDS: &str = "20";

/// Where Debian installs the server's programs.
fn programs() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
    versions.map(|version| version.path().join("bin")).find(|bin| bin.join("postgres").exists())
}

fn manifest(bin: &Path, node: &str) -> String {
    const FROM_HOST: [&str; 4] = ["/usr", "/lib", "/lib64", "/etc/passwd"];
    let name = |path: &str| path[1..].replace('/', "-");
    let volumes = FROM_HOST.map(|path| json!({"name": name(path), "hostPath": {"path": path}}));
    let mut mounts = FROM_HOST.map(|path| json!({"name": name(path), "mountPath": path, "readOnly": true})).to_vec();
    mounts.push(json!({"name": "data", "mountPath": "/data"}));
    let script = format!(
        "[ -d $PGDATA ] || {{ {0}/initdb -U postgres -A trust --locale=C --no-sync && echo 'host all all all trust' >> $PGDATA/pg_hba.conf; }}; \
         exec {0}/postgres -c listen_addresses='*' -k /data",
        bin.display()
    );
    let is_ready = json!([bin.join("pg_isready"), "-h", "127.0.0.1", "-U", "postgres", "-t", "30"]);
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {
        "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {
            "nodeSelector": {"kubernetes.io/hostname": node}, "volumes": volumes,
            "securityContext": {"runAsUser": NOBODY, "runAsGroup": NOBODY, "fsGroup": NOBODY},
            "containers": [{
                "name": "postgres", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", script],
                "env": [{"name": "PGDATA", "value": "/data/pg"}, {"name": "TZ", "value": "UTC"}], "volumeMounts": mounts,
                "readinessProbe": {"exec": {"command": is_ready}, "periodSeconds": 2, "timeoutSeconds": 30},
            }],
        }},
        "volumeClaimTemplates": [{"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "disk", "resources": {"requests": {"storage": "1Gi"}}}}],
    }});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"},
        "spec": {"selector": {"app": "db"}, "ports": [{"port": 5432}]}});
    format!("{set}\n---\n{service}")
}

/// `psql` on the client's machine, connected through the Service.
fn psql(world: &World, bin: &Path) -> Command {
    let services = world.list("services");
    let service = services.iter().find(|service| service["metadata"]["name"] == "db").expect("the Service");
    let host = service["spec"]["clusterIP"].as_str().expect("an address");
    let mut psql = world.machines[CLIENT].command(bin.join("psql"));
    psql.args(["--no-psqlrc", "--quiet", "--tuples-only", "--no-align", "--set=ON_ERROR_STOP=1"]);
    psql.arg(format!("host={host} user=postgres connect_timeout=30 tcp_user_timeout=30000"));
    psql
}

/// Retries until the query succeeds.
fn query(world: &World, bin: &Path, sql: &str) -> String {
    let mut rows = String::new();
    world.wait_until_gone(sql, |world| {
        let output = psql(world, bin).args(["--command", sql]).output().expect("psql");
        rows = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() { String::new() } else { format!("{output:?}") }
    });
    rows
}

#[derive(Default)]
struct Writes {
    acknowledged: Vec<u64>,
    /// Sessions that broke, or could not be opened.
    failures: usize,
}

/// Inserts rows sequentially in one session, and reconnects if the session breaks.
struct Writer {
    stop: Arc<AtomicBool>,
    writes: Arc<Mutex<Writes>>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    fn start(mut psql: Command) -> Self {
        let (stop, writes) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Writes::default())));
        let (stopped, written) = (stop.clone(), writes.clone());
        let thread = std::thread::spawn(move || {
            let mut ids = (0..).take_while(|_| !stopped.load(Ordering::SeqCst));
            while !stopped.load(Ordering::SeqCst) {
                let mut session = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("psql");
                let mut input = session.stdin.take().expect("piped");
                let mut answers = BufReader::new(session.stdout.take().expect("piped")).lines();
                for id in ids.by_ref() {
                    sleep(Duration::from_millis(20));
                    let sent = writeln!(input, "insert into written values ({id}) returning id;");
                    let is_acknowledged = sent.is_ok() && answers.next().and_then(Result::ok) == Some(format!("{id}"));
                    let mut writes = written.lock().expect("nobody panicked");
                    if !is_acknowledged {
                        writes.failures += 1;
                        break;
                    }
                    writes.acknowledged.push(id);
                }
                drop(input);
                session.wait().expect("psql exits");
            }
        });
        Self { stop, writes, thread: Some(thread) }
    }

    /// Waits for more acknowledged rows, and returns the number of failures so far.
    fn progresses(&self, world: &World) -> usize {
        let writes = || self.writes.lock().expect("nobody panicked");
        let before = writes().acknowledged.len();
        world.wait_for("more rows", |_| writes().acknowledged.len() > before + 25);
        writes().failures
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Returns values that change when the pod is replaced or its container or server restarts.
fn identity(world: &World, bin: &Path) -> Value {
    let started = query(world, bin, "select pg_postmaster_start_time()");
    let mut pods = Vec::new();
    world.wait_for("the database is ready", |world| {
        pods = ready(world);
        !pods.is_empty()
    });
    json!([pods[0]["metadata"]["uid"], pods[0]["status"]["containerStatuses"][0]["restartCount"], started])
}

fn restart_all(world: &mut World) {
    for (machine, role) in faults::upgrade_order(world, SERVERS) {
        faults::restart(world, machine, role);
        world.wait_for_nodes();
    }
}

fn lose_servers(world: &mut World, servers: &[usize]) {
    faults::stop(world, servers, Signal::SIGKILL);
    sleep(OUTAGE);
    faults::start_again(world, servers, "server");
}

fn starve(world: &mut World) {
    // Give each loop its own session, so that it gets its share of CPU even if the kernel schedules by session.
    let mut busy = world.machines[DATABASE].command("setsid");
    busy.args(["--wait", "timeout", BUSY_SECONDS, "sh", "-c", "while :; do :; done"]);
    let loops: Vec<_> = (0..BUSY_LOOPS).map(|_| busy.spawn().expect("a shell")).collect();
    for mut busy in loops {
        busy.wait().expect("it times out");
    }
}

#[test]
#[ignore = "release-check upgrade"]
fn postgresql_is_never_restarted_and_loses_no_row() {
    let Some(bin) = programs() else { return skip("postgresql") };
    let Some(mut world) = World::of(CLIENT + 1) else { return };
    world.program = faults::released("phalanx");
    world.found(SERVERS);
    world.load_busybox();
    world.add_storage_class();
    world.apply(&manifest(&bin, &world.machines[DATABASE].name));
    query(&world, &bin, "create table if not exists written (id bigint primary key)");
    let writer = Writer::start(psql(&world, &bin));
    writer.progresses(&world);

    // An earlier version may restart the database until its node is upgraded.
    world.program = PHALANX.into();
    let mut order = faults::upgrade_order(&world, SERVERS);
    let (last, role) = order.pop().expect("the client's machine");
    for (machine, role) in order {
        faults::restart(&mut world, machine, role);
        world.wait_for_nodes();
    }
    let failures = writer.progresses(&world);
    let expected = identity(&world, &bin);
    println!("its node is upgraded: {expected}, {failures} failed sessions so far");

    let mut survives = |what: &str, fault: &dyn Fn(&mut World)| {
        fault(&mut world);
        world.wait_for_nodes();
        assert_eq!(writer.progresses(&world), failures, "the session broke during {what}\n{}", world.log(DATABASE));
        assert_eq!(identity(&world, &bin), expected, "restarted during {what}\n{}", world.log(DATABASE));
        println!("no restart and no failed write during {what}");
    };
    survives("the rest of the upgrade", &|world| faults::restart(world, last, role));
    survives("the loss of the quorum", &|world| {
        let leader = faults::leader(world);
        lose_servers(world, &[leader, (leader + 1) % SERVERS]);
    });
    survives("the loss of all servers", &|world| lose_servers(world, &[0, 1, 2]));
    survives("a rolling restart", &restart_all);
    survives("CPU starvation", &starve);

    let acknowledged = writer.writes.lock().expect("nobody panicked").acknowledged.clone();
    let stored = query(&world, &bin, "select id from written order by id");
    let stored: Vec<u64> = stored.lines().map(|id| id.parse().expect("a number")).collect();
    let lost: Vec<_> = acknowledged.iter().filter(|id| stored.binary_search(id).is_err()).collect();
    assert!(lost.is_empty(), "acknowledged rows are missing: {lost:?}");
    println!("all {} acknowledged rows are stored", acknowledged.len());
}

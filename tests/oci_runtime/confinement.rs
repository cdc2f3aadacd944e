//! Container confinement: resource limits, capabilities, system calls, files and users.
use std::os::unix::fs::MetadataExt;

use phalanx_runtime::{AppArmor, DeviceNode, IdRange, Mount, Privileges, Resources, Seccomp, Tmpfs, User};

use super::*;

/// The value of a field of `/proc/self/status`.
fn field<'a>(status: &'a str, name: &str) -> &'a str {
    status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .unwrap_or_else(|| panic!("{name}: {status}"))
        .trim()
}

fn isolation(spec: &mut ContainerSpec) -> &mut Isolation {
    spec.isolation.as_mut().unwrap()
}

#[tokio::test]
async fn container_over_memory_limit_is_reported_oom_killed() {
    let Some(node) = node() else { return };
    let pod = node.pod("p");
    node.runtime.create_sandbox(pod).await.unwrap();
    let mut spec = node.spec("p", "greedy", "tail /dev/zero");
    isolation(&mut spec).resources.memory_limit_bytes = Some(16 << 20);
    let exit = node.start(spec).await.wait().await;
    assert_eq!((exit.code, exit.reason.as_deref()), (137, Some("OOMKilled")), "{exit:?}");
    // Older kernels do not report peak memory usage.
    assert!(exit.memory_peak_bytes.is_none_or(|peak| peak > 8 << 20), "{exit:?}");
}

#[tokio::test]
async fn fork_bomb_hits_pid_limit_without_affecting_other_containers() {
    let Some(node) = node() else { return };
    let pod = node.pod("p");
    node.runtime.create_sandbox(pod).await.unwrap();
    let neighbour = node.start(node.spec("p", "neighbour", "while true; do sleep 1; done")).await;
    let mut spec = node.spec("p", "bomb", "bomb() { bomb | bomb & }; bomb; sleep 2; exit 3");
    isolation(&mut spec).resources.pids_max = Some(30);
    let bomb = node.start(spec).await;
    bomb.wait().await;
    assert!(node.log("bomb", "stderr").contains("can't fork"), "{}", node.log("bomb", "stderr"));
    assert_eq!(neighbour.exec(&["true".into()], TIMEOUT).await.unwrap().code, 0);
}

#[tokio::test]
async fn cpu_time_is_limited_measured_and_changed_while_it_runs() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let mut spec = node.spec("p", "busy", "while true; do :; done");
    let limits = Resources { cpu_quota_us: Some(10_000), memory_limit_bytes: Some(64 << 20), ..Resources::default() };
    isolation(&mut spec).resources = limits.clone();
    let container = node.start(spec).await;
    let used = async |during: Duration| {
        let before = container.stats().await.unwrap();
        tokio::time::sleep(during).await;
        let after = container.stats().await.unwrap();
        (after.cpu_ns.unwrap() - before.cpu_ns.unwrap()) as f64 / during.as_nanos() as f64
    };
    let share = used(Duration::from_secs(1)).await;
    assert!(share < 0.2, "{share} of a CPU with a limit of 0.1");
    let stats = container.stats().await.unwrap();
    assert!(stats.memory_working_set_bytes.unwrap() < 64 << 20 && stats.processes == Some(1), "{stats:?}");
    container
        .update(&Resources { cpu_quota_us: Some(50_000), memory_limit_bytes: Some(32 << 20), ..limits })
        .await
        .unwrap();
    let look = "cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us || cat memory.max cpu.max";
    let limit = container.exec(&["sh".into(), "-c".into(), look.into()], TIMEOUT).await.unwrap();
    let said = String::from_utf8_lossy(&limit.output);
    assert!(said.contains(&format!("{}\n50000", 32 << 20)), "{said}");
    container.kill().await.unwrap();
    assert_eq!(container.wait().await.code, 137);
}

#[tokio::test]
async fn memory_limit_below_usage_is_rejected_without_killing() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    // The shell variable holds 24 MiB, which cannot be paged out.
    let hold = "x=$(head -c 25165824 /dev/zero | tr '\\0' x); echo held; sleep 1000; true";
    let mut spec = node.spec("p", "c", hold);
    let limits = Resources { memory_limit_bytes: Some(256 << 20), ..Resources::default() };
    isolation(&mut spec).resources = limits.clone();
    let container = node.start(spec).await;
    POLLER.until("it holds its memory", || !node.log("c", "stdout").is_empty()).await;
    let less = container.update(&Resources { memory_limit_bytes: Some(8 << 20), ..limits.clone() }).await;
    assert!(matches!(less, Err(RuntimeError::Config(_))), "{less:?}");
    container.update(&Resources { memory_limit_bytes: Some(128 << 20), ..limits }).await.unwrap();
    assert_eq!(container.exec(&["true".into()], TIMEOUT).await.unwrap().code, 0, "it lives");
}

#[tokio::test]
async fn qos_class_weight_is_sum_of_pod_weights() {
    let Some(node) = node() else { return };
    let weight = |group: &str| -> u64 {
        let group = node.cgroup.join(group);
        let files = [
            Path::new("/sys/fs/cgroup/cpu").join(&group).join("cpu.shares"),
            Path::new("/sys/fs/cgroup").join(&group).join("cpu.weight"),
        ];
        let text = files.iter().find_map(|file| std::fs::read_to_string(file).ok()).expect("it is limited");
        text.trim().parse().unwrap()
    };
    let pod = |name: &str, shares| {
        let mut pod = node.pod(name);
        pod.resources.cpu_shares = Some(shares);
        pod
    };
    node.runtime.create_sandbox(pod("one", 2048)).await.unwrap();
    let alone = weight("burstable");
    assert_eq!(alone, weight("burstable/podone"));
    node.runtime.create_sandbox(pod("two", 2048)).await.unwrap();
    // cgroup v2 weights are rounded.
    assert!(weight("burstable").abs_diff(2 * alone) <= 1, "{} for two of {alone}", weight("burstable"));
    node.runtime.remove_sandbox(&node.pod("two").dir).await.unwrap();
    assert_eq!(weight("burstable"), alone);
    let modest = SandboxSpec { cgroup: node.cgroup.join("besteffort/podthree"), ..pod("three", 2) };
    node.runtime.create_sandbox(modest).await.unwrap();
    assert!(weight("besteffort") <= 2);
}

#[tokio::test]
async fn defaults_are_containerd_capabilities_and_enforced_seccomp_filter() {
    let Some(node) = node() else { return };
    let default = "00000000a80425fb";
    let script = "cat /proc/self/status; mount -t tmpfs x /tmp; unshare -U true; echo $?";
    for escalation in [true, false] {
        let (_, said) = node
            .run(script, |_, spec| {
                isolation(spec).privileges = Privileges {
                    seccomp: Seccomp::RuntimeDefault,
                    no_new_privileges: !escalation,
                    ..Privileges::default()
                };
            })
            .await;
        let set = |name| field(&said, name);
        assert_eq!([set("CapBnd"), set("CapPrm"), set("CapEff")], [default; 3], "{said}");
        assert_eq!([set("CapInh"), set("CapAmb")], ["0000000000000000"; 2]);
        assert_eq!((set("Seccomp"), set("NoNewPrivs")), ("2", if escalation { "0" } else { "1" }));
        assert!(said.contains("mount: permission denied") && said.contains("unshare"), "{said}");
        let own = std::fs::read_to_string("/proc/self/status").unwrap();
        assert_eq!(set("THP_enabled"), field(&own, "THP_enabled"), "the shim's allocator disables huge pages");
    }
    // A non-root user ends up with no capabilities, although installing the filter required privileges.
    let (_, said) = node
        .run("cat /proc/self/status", |_, spec| {
            isolation(spec).privileges.seccomp = Seccomp::RuntimeDefault;
            isolation(spec).user = User { uid: Some(1000), groups: vec![2000], ..User::default() };
        })
        .await;
    assert_eq!([field(&said, "CapPrm"), field(&said, "CapEff")], ["0000000000000000"; 2]);
    assert_eq!((field(&said, "Uid"), field(&said, "Groups")), ("1000\t1000\t1000\t1000", "0 2000"));
}

#[tokio::test]
async fn localhost_seccomp_profile_is_enforced() {
    let Some(node) = node() else { return };
    let profile = node.dir.path().join("profile.json");
    let text = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["mkdir","mkdirat"],"action":"SCMP_ACT_ERRNO","errnoRet":28}]}"#;
    std::fs::write(&profile, text).unwrap();
    let (_, said) = node
        .run("mkdir /tmp/x", |_, spec| isolation(spec).privileges.seccomp = Seccomp::Localhost(profile.clone()))
        .await;
    assert!(said.contains("No space left on device"), "{said}");
    std::fs::write(&profile, r#"{"defaultAction":"SCMP_ACT_NOTIFY"}"#).unwrap();
    node.runtime.create_sandbox(node.pod("q")).await.unwrap();
    let mut spec = node.spec("q", "c", "true");
    isolation(&mut spec).privileges.seccomp = Seccomp::Localhost(profile);
    let refused = node.runtime.start(spec).await.map(|_| ());
    assert!(matches!(&refused, Err(error) if error.to_string().contains("SCMP_ACT_NOTIFY")), "{refused:?}");
}

#[tokio::test]
#[ignore = "release-check kernel"]
async fn a_container_and_its_commands_run_under_their_profile_of_apparmor() {
    let Some(node) = node() else { return };
    if !["/sys/kernel/security/apparmor/profiles", "/usr/sbin/apparmor_parser"].iter().all(|of| Path::new(of).exists())
    {
        return phalanx_test_support::skip("a kernel with AppArmor, and the package apparmor");
    }
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let mut spec = node.spec("p", "c", "cat /proc/self/attr/current; mount -t tmpfs x /tmp; echo $?; exec sleep 1000");
    isolation(&mut spec).privileges = Privileges {
        apparmor: AppArmor::RuntimeDefault,
        add_capabilities: vec!["SYS_ADMIN".into()],
        ..Privileges::default()
    };
    let container = node.start(spec).await;
    let asked = container.exec(&["cat".into(), "/proc/self/attr/current".into()], TIMEOUT).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&asked.output), "phalanx-default (enforce)\n");
    let said = node.log("c", "stdout") + &node.log("c", "stderr");
    assert!(said.starts_with("phalanx-default (enforce)\n") && said.contains("mount: "), "{said}");

    // A process with the label that Ubuntu gives some of them may signal its own child, but not the host's processes.
    let script = format!("sleep 30 & kill $! && echo own; kill -CONT {} || echo host", std::process::id());
    let stacked =
        Command::new("aa-exec").args(["-p", "phalanx-default//&unconfined", "--", "sh", "-c", &script]).output();
    assert_eq!(String::from_utf8_lossy(&stacked.unwrap().stdout), "own\nhost\n");

    let mut spec = node.spec("p", "none", "true");
    isolation(&mut spec).privileges.apparmor = AppArmor::Localhost("no-such-profile".into());
    let refused = node.runtime.start(spec).await.map(|_| ()).unwrap_err().to_string();
    assert_eq!(refused, "apparmor profile not found no-such-profile");
}

#[tokio::test]
async fn an_assigned_device_belongs_to_the_containers_user() {
    let Some(node) = node() else { return };
    let ran = node.run("stat -c %u:%g /dev/own", |_, spec| {
        isolation(spec).user = User { uid: Some(1000), gid: Some(2000), ..User::default() };
        isolation(spec).devices = vec![DeviceNode { source: "/dev/zero".into(), path: "/dev/own".into() }];
    });
    assert_eq!(ran.await, (0, "1000:2000\n".to_owned()));
}

#[tokio::test]
async fn attempts_to_escape_are_refused() {
    let Some(node) = node() else { return };
    let script = "
        echo 1 > /sys/fs/cgroup/pids/cgroup.procs; mkdir /sys/fs/cgroup/pids/x /sys/fs/cgroup/x
        echo 0 > /proc/sys/kernel/panic; echo b > /proc/sysrq-trigger; cat /proc/kcore | head -c 1
        mknod /dev/disk b 254 0; head -c 1 /dev/disk; mount -t proc proc /tmp
        ls /proc | grep -c '^[0-9]'; touch /made 2>&1; exit 0";
    // AppArmor would refuse first, and hide a gap on machines without it.
    let privileges = Privileges { read_only_root: true, apparmor: AppArmor::Unconfined, ..Privileges::default() };
    let (_, said) = node.run(script, |_, spec| isolation(spec).privileges = privileges).await;
    for refused in
        ["x': Read-only", "kernel/panic: Read-only", "sysrq-trigger: ", "mount: permission denied", "/made: Read-only"]
    {
        assert!(said.contains(refused), "{refused:?} is not in:\n{said}");
    }
    assert!(said.contains("/dev/disk: Operation not permitted"), "{said}");
    assert!(
        said.lines().any(|line| line.parse().is_ok_and(|seen: u32| (1..6).contains(&seen))),
        "its own processes alone:\n{said}"
    );
}

#[tokio::test]
async fn volumes_are_mounted_correctly_and_symlinks_cannot_escape() {
    let Some(node) = node() else { return };
    let here = node.dir.path().canonicalize().unwrap();
    let volume = |name: &str| {
        std::fs::create_dir_all(here.join(name)).unwrap();
        Mount { source: here.join(name), destination: format!("/{name}").into(), ..Mount::default() }
    };
    let (data, conf, memory) = (volume("data"), Mount { read_only: true, ..volume("conf") }, volume("memory"));
    let script = "echo kept > /data/file; echo no > /conf/file; mount | grep ' /memory '; echo x > /memory/file";
    let (_, said) = node
        .run(script, |pod, spec| {
            pod.tmpfs = vec![Tmpfs { path: memory.source.clone(), size_bytes: Some(1 << 20), mode: 0o777, gid: None }];
            isolation(spec).mounts = vec![data.clone(), conf.clone(), memory.clone()];
        })
        .await;
    assert!(said.contains("/conf/file: Read-only file system") && said.contains("size=1024k"), "{said}");
    assert_eq!(std::fs::read_to_string(here.join("data/file")).unwrap(), "kept\n");
    assert!(!here.join("memory/file").exists(), "memory is seen by the pod alone");

    std::os::unix::fs::symlink("/etc", here.join("data/link")).unwrap();
    node.runtime.create_sandbox(node.pod("q")).await.unwrap();
    let mut spec = node.spec("q", "c", "true");
    isolation(&mut spec).mounts = vec![Mount { sub_path: Some("link".into()), ..data }];
    let refused = node.runtime.start(spec).await.map(|_| ());
    assert!(
        matches!(&refused, Err(RuntimeError::Config(why)) if why.contains("points outside its volume")),
        "{refused:?}"
    );
}

#[tokio::test]
async fn root_in_user_namespace_is_unprivileged_on_host() {
    let Some(node) = node() else { return };
    let here = node.dir.path().canonicalize().unwrap();
    std::fs::create_dir(here.join("data")).unwrap();
    let ids = IdRange { first: 300_000, count: 65_536 };
    let script = "cat /proc/self/uid_map; id -u; stat -c %u /bin/busybox; touch /mine /data/ours && stat -c %u /mine; hostname; sleep 1000";
    let pod = SandboxSpec { user_ids: Some(ids), share_processes: true, ..node.pod("p") };
    node.runtime.create_sandbox(pod).await.unwrap();
    let mut spec = node.spec("p", "c", script);
    let data = Mount { source: here.join("data"), destination: "/data".into(), ..Mount::default() };
    isolation(&mut spec).mounts = vec![data];
    isolation(&mut spec).privileges.seccomp = Seccomp::RuntimeDefault;
    let container = node.start(spec).await;
    let status = std::fs::read_to_string(format!("/proc/{}/status", container.pid().unwrap())).unwrap();
    assert_eq!(field(&status, "Uid"), "300000\t300000\t300000\t300000");
    let said =
        container.exec(&["sh".into(), "-c".into(), "id -u; cat /proc/self/uid_map; ps".into()], TIMEOUT).await.unwrap();
    let said = String::from_utf8_lossy(&said.output).into_owned();
    assert!(said.starts_with("0\n") && said.contains("300000") && said.contains("pod-first"), "{said}");
    let log = node.log("c", "stdout");
    let words: Vec<&str> = log.split_whitespace().collect();
    assert_eq!(words, ["0", "300000", "65536", "0", "0", "0", "p"], "{log}{}", node.log("c", "stderr"));
    assert_eq!(std::fs::metadata(here.join("data/ours")).unwrap().uid(), 0, "a volume keeps its owners");
}

#[tokio::test]
async fn namespaces_are_shared_within_a_pod_but_not_between_pods() {
    let Some(node) = node() else { return };
    let one = SandboxSpec {
        share_processes: true,
        sysctls: vec![("net.ipv4.ip_unprivileged_port_start".into(), "0".into())],
        ..node.pod("one")
    };
    node.runtime.create_sandbox(one).await.unwrap();
    node.runtime.create_sandbox(node.pod("two")).await.unwrap();
    let first = node.start(node.spec("one", "first", "echo hi > /dev/shm/word; sleep 1234")).await;
    let second = node.start(node.spec("one", "second", "sleep 1000")).await;
    let other = node.start(node.spec("two", "other", "sleep 1000")).await;
    let said = async |container: &Arc<dyn Container>, script: &str| {
        let result = container.exec(&["sh".into(), "-c".into(), script.into()], TIMEOUT).await.unwrap();
        String::from_utf8(result.output).unwrap()
    };
    assert!(said(&second, "ps").await.contains("sleep 1234"));
    assert_eq!(said(&second, "cat /dev/shm/word /proc/sys/net/ipv4/ip_unprivileged_port_start").await, "hi\n0\n");
    assert!(!said(&other, "ps").await.contains("sleep 1234"));
    assert!(said(&other, "cat /dev/shm/word").await.contains("No such file"));
    // A pod cannot trace or kill the processes of another pod.
    let pid = first.pid().unwrap();
    assert!(said(&other, &format!("kill -9 {pid}; cat /proc/{pid}/environ")).await.contains("No such"));
    first.kill().await.unwrap();
    first.wait().await;
    assert!(!said(&second, "ps").await.contains("sleep 1234"));
}

//! Containers without resource limits: those of an unprivileged agent, which run in user namespaces, and those on a
//! machine without mounted cgroups.
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;

use super::*;

/// The variable that passes the prepared directory to the child test.
const DIR: &str = "PHALANX_TEST_ALONE";
const NOBODY: u32 = 54_321;
/// Set for the child test that runs without cgroups.
const NO_GROUPS: &str = "PHALANX_TEST_NO_GROUPS";

#[test]
fn an_ordinary_user_runs_containers_too() {
    let Some(node) = node() else { return };
    // Put the programs where this user can run them.
    let dir = node.dir.path();
    std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)).unwrap();
    let home = dir.join("home");
    std::fs::create_dir(&home).unwrap();
    chown(&home, Some(NOBODY), Some(NOBODY)).unwrap();
    for (program, name) in
        [(std::env::current_exe().unwrap(), "test"), (env!("CARGO_BIN_EXE_phalanx").into(), "phalanx")]
    {
        // Copy in a child process. Otherwise another test's child could inherit the open file and make it unexecutable
        // (ETXTBSY).
        assert!(Command::new("cp").arg(program).arg(dir.join(name)).status().unwrap().success());
    }
    let output = Command::new(dir.join("test"))
        .args(["--exact", "oci_runtime::alone::as_an_ordinary_user", "--ignored", "--nocapture"])
        .env(DIR, dir)
        .uid(NOBODY)
        .gid(NOBODY)
        .current_dir(&home)
        .output()
        .unwrap();
    kill_node_sandboxes(&home);
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("it ran"), "{said}");
}

/// Run by the test above as another user. Does nothing otherwise.
#[tokio::test]
#[ignore = "child process"]
async fn as_an_ordinary_user() {
    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else { return };
    let runtime = OciRuntime::with_binary(dir.join("phalanx"));
    let home = dir.join("home");
    let pod = SandboxSpec {
        dir: home.join("sandbox"),
        hostname: "small".into(),
        cgroup: "phalanx-test-alone".into(),
        ..SandboxSpec::default()
    };
    runtime.create_sandbox(pod.clone()).await.unwrap();
    let mut isolation = Isolation { sandbox: pod.dir.clone(), layers: vec![dir.join("layer")], ..Isolation::default() };
    let confined = landlock::is_linux(6, 7);
    isolation.privileges.landlock = confined.then(|| phalanx_api::landlock::Landlock::parse("connect=none").unwrap());
    let spec = ContainerSpec {
        container: "c".into(),
        command: ["sh", "-c", "id -u; hostname; touch /made && echo $$; sleep 1000"].map(String::from).to_vec(),
        dir: home.join("c"),
        log_path: home.join("c.log"),
        isolation: Some(isolation),
        ..ContainerSpec::default()
    };
    let container = runtime.start(spec.clone()).await.unwrap();
    let said = container
        .exec(
            &[
                "sh".into(),
                "-c".into(),
                "until ls /made; do sleep 0.1; done 2>/dev/null; id -u; ip addr show lo | grep -c 127
                nc 127.0.0.1 9 2>&1 | grep -c 'Permission denied'"
                    .into(),
            ],
            TIMEOUT,
        )
        .await
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&said.output), format!("/made\n0\n1\n{}\n", i32::from(confined)));
    let mut other = spec.clone();
    other.dir = home.join("other");
    other.isolation.as_mut().unwrap().user.uid = Some(1000);
    let refused = runtime.start(other).await.map(|_| ());
    assert!(
        matches!(&refused, Err(RuntimeError::Config(why)) if why.contains("can only run as user 0")),
        "{refused:?}"
    );
    container.kill().await.unwrap();
    assert_eq!(container.wait().await.code, 137);
    let log = std::fs::read_to_string(&spec.log_path).unwrap();
    let words: Vec<&str> = log.lines().filter_map(|line| line.split(' ').nth(3)).collect();
    assert_eq!(words, ["0", "small", "1"], "{log}");
    runtime.remove_sandbox(&pod.dir).await.unwrap();
    assert!(!pod.dir.exists());
    println!("it ran");
}

#[test]
fn root_runs_only_privileged_containers_without_mounted_cgroups() {
    if node().is_none() {
        return;
    }
    let unmounted = "while umount -l /sys/fs/cgroup; do :; done 2>/dev/null; exec \"$0\" \"$@\"";
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", unmounted])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "oci_runtime::alone::without_cgroups", "--ignored", "--nocapture"])
        .env(NO_GROUPS, "1")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("it ran"), "{said}");
}

/// Run by the test above. Does nothing otherwise.
#[tokio::test]
#[ignore = "child process"]
async fn without_cgroups() {
    let Some(node) = std::env::var_os(NO_GROUPS).and_then(|_| node()) else { return };
    assert!(Cgroup::at(Path::new("")).roots().is_empty());
    let privileged = |pod: &mut SandboxSpec, spec: &mut ContainerSpec| {
        pod.resources.pids_max = Some(9);
        spec.isolation.as_mut().unwrap().privileges.privileged = true;
    };
    let (code, said) = node.run("cat /proc/1/comm; hostname", privileged).await;
    assert_eq!((code, &*said), (0, "sh\np\n"));

    node.runtime.create_sandbox(node.pod("plain")).await.unwrap();
    let refused = node.runtime.start(node.spec("plain", "c", "true")).await.map(drop).unwrap_err().to_string();
    assert!(refused.contains("cannot restrict the container's devices without cgroups"), "{refused}");
    for host_pid in [true, false] {
        let shares = SandboxSpec { host_pid, share_processes: !host_pid, ..node.pod("shares") };
        let refused = node.runtime.create_sandbox(shares).await.unwrap_err().to_string();
        assert!(refused.starts_with("hostPID and shareProcessNamespace need cgroups"), "{refused}");
    }
    println!("it ran");
}

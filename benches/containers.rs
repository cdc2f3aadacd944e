//! Measures the time to create, run and remove a container, compared with runc and crun on the same root file system,
//! with and without a seccomp filter. The runtimes alternate with a pause in between, because the kernel is faster for
//! a container that directly follows another.
//!
//! Requires root and Debian's `busybox-static`; `runc` and `crun` are optional. Run with `cargo bench -p phalanx
//! --bench containers` on an idle machine. A numeric argument sets the number of runs, and `PHALANX` selects another
//! build as the shim.
#[cfg(not(target_os = "linux"))]
fn main() {
    println!("this benchmark requires Linux");
}

#[cfg(target_os = "linux")]
fn main() {
    linux::run();
}

#[cfg(target_os = "linux")]
mod linux {
    use std::path::{Path, PathBuf};
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use phalanx_runtime::oci::{OciRuntime, cgroup::Cgroup};
    use phalanx_runtime::{ContainerSpec, Isolation, Privileges, Runtime, SandboxSpec, Seccomp};
    use serde_json::{Value, json};

    const BUSYBOX: &str = "/bin/busybox";
    const RUNS: usize = 50;
    const PAUSE: Duration = Duration::from_millis(30);
    /// The kernel header that lists all system calls.
    const CALLS: &str = "/usr/include/x86_64-linux-gnu/asm/unistd_64.h";

    pub fn run() {
        let runs = std::env::args().find_map(|arg| arg.parse().ok()).unwrap_or(RUNS);
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("root");
        for path in ["bin", "dev", "etc", "proc", "sys", "tmp"] {
            std::fs::create_dir_all(root.join(path)).expect("made");
        }
        std::fs::copy(BUSYBOX, root.join("bin/busybox")).expect("busybox-static is installed");
        std::os::unix::fs::symlink("busybox", root.join("bin/true")).expect("linked");

        let profile = dir.path().join("profile.json");
        std::fs::write(&profile, filter().to_string()).expect("written");

        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let peers = ["runc", "crun"].map(|program| Peer::new(program, dir.path(), &root));
        println!("{runs} runs each, in milliseconds                        fastest   median   slowest");
        for (title, filter) in [("", Seccomp::Unconfined), (", with seccomp", Seccomp::Localhost(profile))] {
            let ours = Ours::new(dir.path(), &root, filter.clone());
            let (mut containers, mut pods) = (Vec::new(), Vec::new());
            let mut theirs = [Vec::new(), Vec::new()];
            peers.iter().for_each(|peer| peer.configure(&filter));
            for _ in 0..runs {
                let (container, pod) = runtime.block_on(ours.run());
                containers.push(container);
                pods.push(pod);
                std::thread::sleep(PAUSE);
                for (peer, times) in peers.iter().zip(&mut theirs) {
                    times.extend(peer.run());
                    std::thread::sleep(PAUSE);
                }
            }
            print(&format!("phalanx: container in an existing pod{title}"), containers);
            print(&format!("phalanx: pod and container{title}"), pods);
            for (peer, times) in peers.iter().zip(theirs) {
                print(&format!("{} run{title}", peer.program), times);
            }
        }
    }

    /// A profile that allows all but administrative system calls, like the common defaults.
    fn filter() -> Value {
        const REFUSED: [&str; 8] =
            ["mount", "umount2", "reboot", "swapon", "swapoff", "kexec_load", "init_module", "bpf"];
        let headers = std::fs::read_to_string(CALLS).expect("linux-libc-dev is installed");
        let names = headers.lines().filter_map(|line| line.strip_prefix("#define __NR_")?.split_whitespace().next());
        let names: Vec<&str> = names.filter(|name| !REFUSED.contains(name)).collect();
        json!({
            "defaultAction": "SCMP_ACT_ERRNO",
            "architectures": ["SCMP_ARCH_X86_64"],
            "syscalls": [{"names": names, "action": "SCMP_ACT_ALLOW"}],
        })
    }

    fn print(what: &str, mut times: Vec<Duration>) {
        times.sort_unstable();
        let Some(last) = times.len().checked_sub(1) else {
            return println!("{what:<52} is not installed, or fails on this machine");
        };
        let of = |at: usize| times[at].as_secs_f64() * 1e3;
        println!("{what:<52} {:>6.1} {:>8.1} {:>9.1}", of(0), of(times.len() / 2), of(last));
    }

    struct Ours {
        runtime: OciRuntime,
        pod: SandboxSpec,
        container: ContainerSpec,
    }

    impl Ours {
        fn new(dir: &Path, root: &Path, seccomp: Seccomp) -> Self {
            let built = || env!("CARGO_BIN_EXE_phalanx").into();
            let runtime = OciRuntime::with_binary(std::env::var_os("PHALANX").map_or_else(built, Into::into));
            let pod = SandboxSpec {
                pod_uid: "pod".into(),
                dir: dir.join("sandbox"),
                hostname: "bench".into(),
                cgroup: PathBuf::from(format!("phalanx-bench-{}/pod", std::process::id())),
                ..SandboxSpec::default()
            };
            let container = ContainerSpec {
                id: "pod_c_0".into(),
                container: "c".into(),
                command: vec!["/bin/true".into()],
                dir: dir.join("container"),
                log_path: dir.join("log"),
                isolation: Some(Isolation {
                    sandbox: pod.dir.clone(),
                    layers: vec![root.to_owned()],
                    privileges: Privileges { seccomp, ..Privileges::default() },
                    ..Isolation::default()
                }),
                ..ContainerSpec::default()
            };
            Self { runtime, pod, container }
        }

        /// Returns the time for a container in an existing pod, and the time including the pod.
        async fn run(&self) -> (Duration, Duration) {
            let whole = Instant::now();
            self.runtime.create_sandbox(self.pod.clone()).await.expect("a sandbox");
            let began = Instant::now();
            let started = self.runtime.start(self.container.clone()).await.expect("the container starts");
            assert_eq!(started.wait().await.code, 0);
            started.cleanup().await.expect("removed");
            let container = began.elapsed();
            self.runtime.remove_sandbox(&self.pod.dir).await.expect("removed");
            (container, whole.elapsed())
        }
    }

    impl Drop for Ours {
        fn drop(&mut self) {
            let group = self.pod.cgroup.parent().expect("the pod's cgroup has a parent");
            let _ = Cgroup::at(group).destroy(Duration::from_secs(10));
        }
    }

    /// Another runtime: `run` creates, starts, waits and deletes.
    struct Peer {
        program: &'static str,
        bundle: PathBuf,
        root: PathBuf,
    }

    impl Peer {
        fn new(program: &'static str, dir: &Path, root: &Path) -> Self {
            let bundle = dir.join(program);
            std::fs::create_dir_all(&bundle).expect("made");
            Self { program, bundle, root: root.to_owned() }
        }

        fn quiet(&self, args: &[&str]) -> bool {
            let mut command = Command::new(self.program);
            command.current_dir(&self.bundle).args(args);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            command.status().is_ok_and(|status| status.success())
        }

        fn configure(&self, filter: &Seccomp) {
            let file = self.bundle.join("config.json");
            let _ = std::fs::remove_file(&file);
            if !self.quiet(&["spec"]) {
                return;
            }
            let text = std::fs::read(&file).expect("written");
            let mut config: Value = serde_json::from_slice(&text).expect("JSON");
            config["process"]["terminal"] = json!(false);
            config["process"]["args"] = json!(["/bin/true"]);
            config["root"] = json!({"path": self.root, "readonly": true});
            if let Seccomp::Localhost(profile) = filter {
                let text = std::fs::read(profile).expect("written");
                config["linux"]["seccomp"] = serde_json::from_slice(&text).expect("JSON");
            }
            std::fs::write(&file, config.to_string()).expect("written");
        }

        /// Returns `None` if the runtime is not installed or fails on this machine.
        fn run(&self) -> Option<Duration> {
            let id = format!("phalanx-bench-{}", std::process::id());
            let began = Instant::now();
            self.quiet(&["run", &id]).then(|| began.elapsed())
        }
    }
}

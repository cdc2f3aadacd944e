//! Image features beyond the root file system: declared volumes, images as volumes, and 32-bit programs.
use phalanx_runtime::{IdRange, ImageFiles, Mount, Seccomp};

use super::*;

/// An ordinary pod, and one with its own user namespace.
const USERS: [Option<IdRange>; 2] = [None, Some(IdRange { first: 300_000, count: 65_536 })];

#[tokio::test]
async fn image_declared_volume_is_seeded_writable_and_temporary() {
    let Some(node) = node() else { return };
    let data = node.dir.path().join("layer/srv/data");
    std::fs::create_dir_all(&data).unwrap();
    std::fs::write(data.join("seed"), "of the image\n").unwrap();
    std::os::unix::fs::chown(&data, Some(33), Some(34)).unwrap();
    let script =
        "cat /srv/data/*; stat -c '%u %g' /srv/data; echo mine > /srv/data/new && cat /srv/data/new /srv/made/*;
        echo x > /srv/made/y && echo made; echo no > /srv/no;
        while read -r _ _ _ _ at _; do [ \"$at\" = /srv/data ] && echo mounted; done < /proc/self/mountinfo";
    for user_ids in USERS {
        // Run twice: the second container must not see what the first wrote.
        for _ in 0..2 {
            let (_, said) = node
                .run(script, |pod, spec| {
                    pod.user_ids = user_ids;
                    let isolation = spec.isolation.as_mut().unwrap();
                    isolation.privileges.read_only_root = true;
                    isolation.image_volumes = vec!["/srv/data".into(), "/srv/made".into()];
                })
                .await;
            let begins = "of the image\n33 34\nmine\nmade\nmounted\n";
            assert!(
                said.starts_with(begins) && said.contains("/srv/no: Read-only file system"),
                "{user_ids:?}: {said}"
            );
        }
    }
    assert_eq!(std::fs::read_dir(&data).unwrap().count(), 1, "the image is as it was");
}

#[tokio::test]
async fn image_declared_volume_is_a_faithful_copy_outside_the_overlay() {
    let Some(node) = node() else { return };
    let make = "mkdir -m 2750 data && cd data && echo x > tool && ln tool twin && ln -s tool link && mkfifo pipe &&
        chown 33:34 tool && chmod 4755 tool";
    let made = Command::new("sh").args(["-c", make]).current_dir(node.dir.path().join("layer")).status();
    assert!(made.unwrap().success());

    let script =
        "cd /data; stat -c '%a %u %h' tool; stat -c %a .; stat -c %F link pipe; grep -c ' /data overlay' /proc/mounts";
    for user_ids in USERS {
        let (_, said) = node
            .run(script, |pod, spec| {
                pod.user_ids = user_ids;
                spec.isolation.as_mut().unwrap().image_volumes = vec!["/data".into()];
            })
            .await;
        assert_eq!(said, "4755 33 2\n2750\nsymbolic link\nfifo\n0\n", "{user_ids:?}");
    }
}

#[tokio::test]
async fn failed_start_keeps_no_copy_of_an_image_declared_volume() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let mut spec = node.spec("p", "c", "");
    spec.command = vec!["mistyped".into()];
    spec.isolation.as_mut().unwrap().image_volumes = vec!["/etc".into()];
    let dir = spec.dir.clone();

    assert!(matches!(node.runtime.start(spec).await, Err(RuntimeError::Start(_))));
    assert!(dir.exists() && !dir.join("volumes").exists());
}

#[tokio::test]
async fn missing_working_directory_is_created_in_a_volume() {
    let Some(node) = node() else { return };
    for (number, user_ids) in USERS.into_iter().enumerate() {
        let source = node.dir.path().join(format!("work{number}"));
        std::fs::create_dir(&source).unwrap();
        let (_, said) = node
            .run("pwd; stat -c %u .", |pod, spec| {
                pod.user_ids = user_ids;
                spec.working_dir = Some("/work/a/b".into());
                let mount = Mount { source: source.clone(), destination: "/work".into(), ..Mount::default() };
                spec.isolation.as_mut().unwrap().mounts = vec![mount];
            })
            .await;
        assert_eq!(said, "/work/a/b\n0\n", "{user_ids:?}");
        assert!(source.join("a/b").is_dir());
    }
}

#[tokio::test]
async fn each_process_gets_its_home_from_the_current_passwd_file() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let mut spec = node.spec("p", "c", "echo root:x:0:0::/new:/bin/sh > /etc/passwd; echo $HOME; exec sleep 1000");
    spec.env = vec![("HOME".into(), String::new())];

    let container = node.start(spec).await;
    POLLER.until("the container prints its home", || node.log("c", "stdout") == "/root\n").await;

    let asked = container.exec(&["sh", "-c", "echo $HOME"].map(String::from), TIMEOUT).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&asked.output), "/new\n");
}

#[tokio::test]
async fn container_that_shares_processes_reads_but_cannot_change_its_limit() {
    let Some(node) = node() else { return };
    let script = "cd /sys/fs/cgroup; for limit in memory.max memory/memory.limit_in_bytes; do
        [ -e $limit ] && cat $limit && ! echo 134217728 > $limit && echo refused; done 2>/dev/null";
    for user_ids in USERS {
        let (_, said) = node
            .run(script, |pod, spec| {
                pod.user_ids = user_ids;
                pod.share_processes = true;
                spec.isolation.as_mut().unwrap().resources.memory_limit_bytes = Some(64 << 20);
            })
            .await;
        assert_eq!(said, "67108864\nrefused\n", "{user_ids:?}");
    }
}

#[tokio::test]
async fn dangling_image_symlinks_are_supported() {
    let Some(node) = node() else { return };
    let layer = node.dir.path().join("layer");
    for (target, link) in [("../run/names/conf", "etc/resolv.conf"), ("/run", "state"), ("/var/lib/data", "data")] {
        std::os::unix::fs::symlink(target, layer.join(link)).unwrap();
    }
    let names = node.dir.path().join("names");
    std::fs::write(&names, "nameserver 10.96.0.10\n").unwrap();
    let token = node.dir.path().join("token");
    std::fs::create_dir(&token).unwrap();
    for user_ids in USERS {
        let script = "cat /etc/resolv.conf && ls /state && echo x > /data/x && ls /var/lib/data";
        let (_, said) = node
            .run(script, |pod, spec| {
                pod.user_ids = user_ids;
                let isolation = spec.isolation.as_mut().unwrap();
                let mount = |source: &Path, at: &str| Mount {
                    source: source.to_owned(),
                    destination: at.into(),
                    ..Mount::default()
                };
                isolation.mounts = vec![mount(&names, "/etc/resolv.conf"), mount(&token, "/state/token")];
                isolation.image_volumes = vec!["/data".into()];
            })
            .await;
        assert_eq!(said, "nameserver 10.96.0.10\nnames\ntoken\nx\n", "{user_ids:?}");
    }
}

#[tokio::test]
async fn image_symlinks_may_point_to_volumes_or_termination_log() {
    let Some(node) = node() else { return };
    let layer = node.dir.path().join("layer");
    for (target, link) in [("../run/names/conf", "etc/resolv.conf"), ("/var/log/app", "log")] {
        std::os::unix::fs::symlink(target, layer.join(link)).unwrap();
    }
    let names = node.dir.path().join("names");
    std::fs::write(&names, "nameserver 10.96.0.10\n").unwrap();
    for (number, user_ids) in USERS.into_iter().enumerate() {
        let volume = node.dir.path().join(format!("run{number}"));
        std::fs::create_dir(&volume).unwrap();
        let (_, said) = node
            .run("cat /etc/resolv.conf; ls /run; echo bye > /log/words && cat /var/log/app/words", |pod, spec| {
                pod.user_ids = user_ids;
                let isolation = spec.isolation.as_mut().unwrap();
                let mount = |source: &Path, at: &str| Mount {
                    source: source.to_owned(),
                    destination: at.into(),
                    ..Mount::default()
                };
                isolation.mounts = vec![mount(&volume, "/run"), mount(&names, "/etc/resolv.conf")];
                isolation.termination_log = Some("/log/words".into());
            })
            .await;
        assert_eq!(said, "nameserver 10.96.0.10\nnames\nbye\n", "{user_ids:?}");
        assert!(volume.join("names/conf").is_file(), "as runc makes it");
    }
}

#[tokio::test]
async fn image_volume_is_read_only() {
    let Some(node) = node() else { return };
    let layers: Vec<PathBuf> = ["lower", "upper"].map(|name| node.dir.path().join(name)).to_vec();
    for (layer, word) in layers.iter().zip(["old", "new"]) {
        std::fs::create_dir_all(layer.join("conf")).unwrap();
        std::fs::write(layer.join("conf/both"), word).unwrap();
        std::fs::write(layer.join(word), word).unwrap();
    }
    let image = |layers: &[PathBuf], at: &str, sub_path: Option<&str>| Mount {
        image: Some(ImageFiles { id: "sha256:1".into(), layers: layers.to_vec() }),
        destination: at.into(),
        sub_path: sub_path.map(Into::into),
        create_sub_path: true,
        read_only: true,
        ..Mount::default()
    };
    let script = "cat /model/old /model/new /model/conf/both /conf/both /one/old; stat -c %u /model/old; echo x > /model/x; ls /one";
    for user_ids in USERS {
        let (_, said) = node
            .run(script, |pod, spec| {
                pod.user_ids = user_ids;
                let mounts = [image(&layers, "/model", None), image(&layers, "/conf", Some("conf"))];
                spec.isolation.as_mut().unwrap().mounts =
                    mounts.into_iter().chain([image(&layers[..1], "/one", None)]).collect();
            })
            .await;
        assert!(said.starts_with("oldnewnewnewold0\nconf\nold\n"), "{user_ids:?}: {said}");
        assert!(said.contains("/model/x: Read-only file system"), "{said}");
    }
    node.runtime.create_sandbox(node.pod("q")).await.unwrap();
    let mut spec = node.spec("q", "c", "true");
    spec.isolation.as_mut().unwrap().mounts = vec![image(&layers, "/no", Some("missing"))];
    let refused = node.runtime.start(spec).await.map(|_| ());
    assert!(matches!(&refused, Err(RuntimeError::Config(why)) if why.contains("read-only")), "{refused:?}");
}

/// Returns a 32-bit executable that prints `32 bits` and exits.
#[cfg(target_arch = "x86_64")]
fn small_program() -> Vec<u8> {
    const BASE: u32 = 0x0804_8000;
    const HEADERS: u32 = 52 + 32;
    const TEXT: &[u8] = b"32 bits\n";
    // write(1, TEXT, 8); exit(0)
    let mut code = vec![0xb8, 4, 0, 0, 0, 0xbb, 1, 0, 0, 0, 0xb9, 0, 0, 0, 0, 0xba, 8, 0, 0, 0, 0xcd, 0x80];
    code.extend([0xb8, 1, 0, 0, 0, 0x31, 0xdb, 0xcd, 0x80]);
    let size = HEADERS + (code.len() + TEXT.len()) as u32;
    code[11..15].copy_from_slice(&(BASE + size - TEXT.len() as u32).to_le_bytes());
    let mut file = b"\x7fELF\x01\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x03\0".to_vec();
    // Version, entry point, program header offset, no sections, no flags.
    file.extend([1, BASE + HEADERS, 52, 0, 0].iter().flat_map(|word: &u32| word.to_le_bytes()));
    file.extend([52, 32, 1, 0, 0, 0].iter().flat_map(|half: &u16| half.to_le_bytes()));
    // Load the whole file as readable and executable.
    file.extend([1, 0, BASE, BASE, size, size, 5, 0x1000].iter().flat_map(|word: &u32| word.to_le_bytes()));
    file.extend(code);
    file.extend(TEXT);
    file
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_program_of_32_bits_runs_under_the_default_profile() {
    use std::os::unix::fs::PermissionsExt;
    let Some(node) = node() else { return };
    let (written, program) = (node.dir.path().join("small"), node.dir.path().join("layer/bin/small"));
    std::fs::write(&written, small_program()).unwrap();
    // Copy in a child process. Otherwise another test's child could inherit the open file and make it unexecutable
    // (ETXTBSY).
    assert!(Command::new("cp").arg(&written).arg(&program).status().unwrap().success());
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    if Command::new(&program).output().is_err() {
        return phalanx_test_support::skip("a kernel that runs 32-bit programs");
    }
    let run =
        |seccomp| node.run("small; echo $?", |_, spec| spec.isolation.as_mut().unwrap().privileges.seccomp = seccomp);
    assert_eq!(run(Seccomp::RuntimeDefault).await.1, "32 bits\n0\n");
    let profile = node.dir.path().join("profile.json");
    std::fs::write(
        &profile,
        r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["acct"],"action":"SCMP_ACT_ERRNO"}]}"#,
    )
    .unwrap();
    let (_, said) = run(Seccomp::Localhost(profile)).await;
    assert!(
        said.starts_with("159\n") && said.contains("Bad system call"),
        "the profile names no such programs: {said}"
    );
}

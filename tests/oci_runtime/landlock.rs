//! Containers, and commands run in them, can access only what their Landlock rules allow.
use phalanx_api::landlock::Landlock;
use phalanx_runtime::{Privileges, Seccomp, User};

use super::*;

/// A script that prints whether each operation succeeds.
const TRIES: &str = "
try() { name=$1; shift; if \"$@\" >/dev/null 2>&1; then echo \"$name yes\"; else echo \"$name no\"; fi; }
try read cat /etc/passwd
try read-other cat /etc/group
try write sh -c 'echo x > /tmp/x'
try write-other sh -c 'echo x > /home/x'
try empty-other sh -c ': > /etc/passwd'
cp /bin/busybox /tmp/busybox
try execute-other /tmp/busybox true
sh -c 'timeout 1 nc -l -p 8080 2>&1 | grep -c denied' 2>/dev/null
nc -l -p 8081 2>&1 | grep -c 'bind.*denied'
nc 127.0.0.1 9 2>&1 | grep -c 'Permission denied'
nc 127.0.0.1 443 2>&1 | grep -c 'refused'
";

fn rules(text: &str) -> Option<Landlock> {
    Some(Landlock::parse(text).unwrap())
}

/// Returns whether the kernel has at least this version.
pub fn is_linux(major: u32, minor: u32) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    (numbers.next(), numbers.next()) >= (Some(major), Some(minor))
}

#[tokio::test]
async fn landlock_rules_confine_container_and_exec() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let expected = "read yes\nread-other no\nwrite yes\nwrite-other no\nempty-other no\nexecute-other no\n0\n1\n1\n1\n";
    for (name, escalation, uid) in [("root", true, 0), ("user", false, 33)] {
        let mut spec = node.spec("p", name, &format!("{TRIES}grep NoNewPrivs /proc/self/status; sleep 1000"));
        let isolation = spec.isolation.as_mut().unwrap();
        isolation.user = User { uid: Some(uid), ..User::default() };
        isolation.privileges = Privileges {
            seccomp: Seccomp::RuntimeDefault,
            no_new_privileges: !escalation,
            landlock: rules("read=/etc/passwd,/proc; exec=/bin; write=/tmp; bind=8080; connect=443; scope=signals"),
            ..Privileges::default()
        };
        std::fs::set_permissions(
            node.dir.path().join("layer/tmp"),
            std::os::unix::fs::PermissionsExt::from_mode(0o777),
        )
        .unwrap();
        if !is_linux(6, 12) {
            let refused = node.runtime.start(spec).await.map(|_| ());
            assert!(matches!(&refused, Err(error) if error.to_string().contains("cannot restrict")), "{refused:?}");
            continue;
        }
        let container = node.start(spec).await;
        let until = Instant::now() + TIMEOUT;
        while !node.log(name, "stdout").contains("NoNewPrivs") && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let privileges = i32::from(!escalation);
        assert_eq!(node.log(name, "stdout"), format!("{expected}NoNewPrivs:\t{privileges}\n"));
        let command = format!("{TRIES}kill -0 1 2>&1 | grep -c permitted; grep CapEff /proc/self/status");
        let said = container.exec(&["sh".into(), "-c".into(), command], TIMEOUT).await.unwrap();
        let capabilities = if uid == 0 { "00000000a80425fb" } else { "0000000000000000" };
        assert_eq!(String::from_utf8_lossy(&said.output), format!("{expected}1\nCapEff:\t{capabilities}\n"));
        container.kill().await.unwrap();
        container.wait().await;
    }
}

#[tokio::test]
async fn unenforceable_landlock_rules_prevent_start() {
    let Some(node) = node().filter(|_| is_linux(6, 2)) else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    for (name, text, why) in [
        ("missing", "write=/no/such/place", "/no/such/place"),
        ("program", "exec=/etc/passwd", "do the container's Landlock rules let it be read and executed?"),
    ] {
        let mut spec = node.spec("p", name, "true");
        spec.isolation.as_mut().unwrap().privileges.landlock = rules(text);
        let refused = node.runtime.start(spec).await.map(|_| ());
        assert!(matches!(&refused, Err(RuntimeError::Start(said)) if said.contains(why)), "{refused:?}");
    }
}

//! Finds the ports of this machine's SSH server, which an operator needs to repair a node.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Where OpenSSH keeps its configuration.
pub(super) const CONFIG_DIR: &str = "/etc/ssh";

/// Returns the ports that `sshd_config` and `sshd_config.d` name. Blocks.
pub(super) fn ports(dir: &Path) -> BTreeSet<u16> {
    let included = fs::read_dir(dir.join("sshd_config.d")).into_iter().flatten().flatten().map(|entry| entry.path());
    let included = included.filter(|file| file.extension().is_some_and(|extension| extension == "conf"));

    let mut ports = BTreeSet::new();
    for text in included.chain([dir.join("sshd_config")]).flat_map(fs::read) {
        ports.extend(String::from_utf8_lossy(&text).lines().filter_map(port));
    }
    ports
}

fn port(line: &str) -> Option<u16> {
    let mut words = line.split([' ', '\t', '=', '"']).filter(|word| !word.is_empty());
    let keyword = words.next()?.to_ascii_lowercase();
    let value = words.next()?;

    match keyword.as_str() {
        "port" => value.parse().ok(),
        "listenaddress" => {
            let (host, port) = value.rsplit_once(':')?;
            let is_bare_ipv6 = host.contains(':') && !host.ends_with(']');
            if is_bare_ipv6 { None } else { port.parse().ok() }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_name_a_port_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert!(ports(dir.path()).is_empty());

        let text = b"#Port 23 \xe4\nPort 2222\r\n\tport=2223 # old\nListenAddress ::1\nListenAddress [::1]:2224\n";
        fs::write(dir.path().join("sshd_config"), text).unwrap();
        fs::create_dir(dir.path().join("sshd_config.d")).unwrap();
        fs::write(dir.path().join("sshd_config.d/a.conf"), "ListenAddress 192.0.2.1:2225").unwrap();
        fs::write(dir.path().join("sshd_config.d/a.conf.old"), "Port 24").unwrap();
        assert_eq!(ports(dir.path()), [2222, 2223, 2224, 2225].into());
    }
}

//! Resolves the settings whose defaults depend on the node's [generation](phalanx_local::generation).

use std::fs::DirBuilder;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use phalanx_api::volume_data::DEFAULT_DIRECTORY;
use phalanx_local::generation::{
    ChangedDefault, Generation, INGRESS_ADDRESSES, POD_CLIENTS, PROCESS_FALLBACK, PROCESS_RUNTIME, VOLUME_DIRECTORY,
};
use phalanx_node::{Fallback, has_isolated};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::layout::{LayoutError, NodeDir, entries};
use crate::member::containers::{Containers, DefaultRuntime};
use crate::member::{MemberConfig, MemberError};
use crate::membership::MembershipError;

/// Returns the node's generation, after recording what only the agent's directory shows of the node's past.
pub fn record_generation(dir: &NodeDir) -> Result<Generation, LayoutError> {
    record_isolation(dir);
    Generation::at_start(dir)
}

/// The values of those settings for one start.
#[derive(Debug, Default)]
pub(crate) struct Resolved {
    /// Whether the node offers `process` beside an isolating runtime.
    pub allows_process: bool,
    /// What happens to pods with images if isolation fails, or `None` if the runtime was chosen.
    pub fallback: Option<Fallback>,
    /// The networks besides the nodes that may connect to pods and cluster IPs.
    pub pod_clients: Vec<IpNet>,
    /// The addresses besides the node's own at which Ingresses are served.
    pub ingress_addresses: Vec<IpAddr>,
    /// The directory of new volumes. Existing volumes have their own paths, and stay.
    pub volume_directory: Option<PathBuf>,
    /// The old defaults that decided one of these values.
    old: Vec<ChangedDefault>,
}

impl Resolved {
    /// `listen` is the address of the transport.
    pub fn new(config: &MemberConfig, generation: Generation, listen: IpAddr) -> Result<Self, MemberError> {
        let mut resolved = Self { allows_process: true, ..Self::default() };

        if let Containers::Own(runtime) = config.containers {
            resolved.choose_runtimes(config, generation, runtime)?;
            resolved.choose_networks(config, generation, listen)?;
        }

        if cfg!(feature = "containers") {
            let nearest = Path::new(DEFAULT_DIRECTORY).ancestors().find(|path| path.exists());
            let is_denied = nearest.is_some_and(|path| access(path, Access::WRITE_OK) == Err(Errno::ACCESS));
            resolved.choose_volumes(config, generation, is_denied)?;
        }
        Ok(resolved)
    }

    /// Returns the old defaults that affect the node, now that it has tried to isolate pods.
    pub fn after_isolation(&self, dir: &NodeDir) -> Vec<ChangedDefault> {
        let has_isolated = record_isolation(dir);
        let idle: &[ChangedDefault] = if has_isolated { &[PROCESS_FALLBACK] } else { &[PROCESS_RUNTIME, POD_CLIENTS] };
        self.old.iter().filter(|default| !idle.contains(default)).copied().collect()
    }

    fn choose_runtimes(
        &mut self,
        config: &MemberConfig,
        generation: Generation,
        runtime: DefaultRuntime,
    ) -> Result<(), LayoutError> {
        let MemberConfig { dir, settings, .. } = config;

        if !config.of_up {
            let flag = settings.allow_process_runtime;
            let is_old = generation.keeps(dir, &PROCESS_RUNTIME, flag == Some(false))?;
            self.allows_process = flag.unwrap_or(is_old);
            self.old.extend((is_old && flag.is_none()).then_some(PROCESS_RUNTIME));
        }

        let is_old = generation.keeps(dir, &PROCESS_FALLBACK, settings.no_process_fallback)?;
        if runtime == DefaultRuntime::Auto {
            self.fallback = Some(if is_old { Fallback::Kept } else { Fallback::Refused });
            self.old.extend(is_old.then_some(PROCESS_FALLBACK));
        }
        Ok(())
    }

    fn choose_networks(
        &mut self,
        config: &MemberConfig,
        generation: Generation,
        listen: IpAddr,
    ) -> Result<(), LayoutError> {
        let MemberConfig { dir, settings, .. } = config;

        if generation.keeps(dir, &POD_CLIENTS, !settings.pod_clients.is_empty())? {
            self.pod_clients = vec![Ipv4Net::default().into(), Ipv6Net::default().into()];
            self.old.push(POD_CLIENTS);
        } else {
            self.pod_clients = settings.pod_clients.iter().filter_map(|client| client.0).collect();
        }

        // Naming single addresses once is no consent to open all of them later.
        let given: Vec<IpAddr> = settings.ingress_addresses.iter().filter_map(|address| address.0).collect();
        let is_old = generation.keeps(dir, &INGRESS_ADDRESSES, given.iter().any(IpAddr::is_unspecified))?;
        if !settings.ingress_addresses.is_empty() || !listen.is_unspecified() {
            self.ingress_addresses = given;
        } else if is_old {
            self.old.push(INGRESS_ADDRESSES);
        } else {
            self.ingress_addresses = vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        }
        Ok(())
    }

    /// An old node keeps the shared directory, where a disk may be mounted for it, unless it may not write there.
    fn choose_volumes(
        &mut self,
        config: &MemberConfig,
        generation: Generation,
        is_denied: bool,
    ) -> Result<(), MemberError> {
        let MemberConfig { dir, settings, .. } = config;
        let own = dir.0.join(entries::VOLUMES);

        let is_shared = match config.containers {
            Containers::Given(_) => VOLUME_DIRECTORY.is_adopted(dir)? != Some(true),
            Containers::Own(_) => {
                if settings.own_volume_directory && generation.keeps(dir, &VOLUME_DIRECTORY, false)? {
                    refuse_occupied(&own)?;
                }

                let is_old = generation.keeps(dir, &VOLUME_DIRECTORY, settings.own_volume_directory || is_denied)?;
                self.old.extend((is_old && own != Path::new(DEFAULT_DIRECTORY)).then_some(VOLUME_DIRECTORY));
                is_old
            }
        };

        self.volume_directory = Some(if is_shared { DEFAULT_DIRECTORY.into() } else { prepare_volumes(own) });
        Ok(())
    }
}

/// Returns whether the node has ever isolated pods. It then never falls back, even after `uninstall`.
fn record_isolation(dir: &NodeDir) -> bool {
    let has_isolated = has_isolated(&dir.agent());
    if has_isolated
        && !matches!(PROCESS_FALLBACK.is_adopted(dir), Ok(Some(true)))
        && let Err(error) = PROCESS_FALLBACK.adopt(dir)
    {
        tracing::warn!(%error, "cannot record that this node isolates pods");
    }
    has_isolated
}

/// Refuses to take over a directory with the user's files, which `uninstall --delete-data` would then delete.
fn refuse_occupied(own: &Path) -> Result<(), MembershipError> {
    let is_shared = own.canonicalize().ok() == Path::new(DEFAULT_DIRECTORY).canonicalize().ok();
    let mut entries = own.read_dir().into_iter().flatten().flatten();
    if is_shared || entries.all(|entry| entry.file_name() == "lost+found") {
        return Ok(());
    }

    let own = own.display();
    Err(MembershipError::Refused(format!("{own} is not empty; move its files away, or omit --own-volume-directory")))
}

fn prepare_volumes(own: PathBuf) -> PathBuf {
    // Backup tools can mount it only if it exists. If this fails, the first volume reports why.
    let _ = DirBuilder::new().mode(0o700).create(&own);

    // The API rejects a volume's path with `..`.
    let has_parent_step = own.components().any(|part| part == Component::ParentDir);
    let whole = if has_parent_step { own.canonicalize() } else { std::path::absolute(&own) };
    whole.unwrap_or(own)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use phalanx_security::TokenRole;

    use super::super::tests::flags;
    use super::*;
    use crate::pki::renewal::tests::World;

    struct Node {
        world: World,
        config: MemberConfig,
        listen: IpAddr,
        is_denied: bool,
    }

    impl Node {
        fn new(is_upgraded: bool) -> Self {
            let world = World::new();
            let mut config = world.config("n1", TokenRole::Agent, None);
            config.containers = Containers::Own(DefaultRuntime::Auto);
            fs::create_dir_all(if is_upgraded { config.dir.agent() } else { config.dir.0.clone() }).unwrap();

            Self { world, config, listen: Ipv4Addr::UNSPECIFIED.into(), is_denied: false }
        }

        fn start(&self, line: &str) -> Resolved {
            let config = MemberConfig { settings: flags(line).unwrap(), ..self.config.clone() };
            let generation = record_generation(&config.dir).unwrap();
            fs::write(config.dir.node_file(), "").unwrap();
            fs::create_dir_all(config.dir.agent()).unwrap();

            let mut resolved = Resolved::default();
            resolved.choose_runtimes(&config, generation, DefaultRuntime::Auto).unwrap();
            resolved.choose_networks(&config, generation, self.listen).unwrap();
            resolved.choose_volumes(&config, generation, self.is_denied).unwrap();
            resolved
        }

        fn path(&self, name: &str) -> PathBuf {
            self.config.dir.0.join(name)
        }
    }

    #[tokio::test]
    async fn only_an_upgraded_node_offers_processes_without_the_flag() {
        for is_upgraded in [false, true] {
            let node = Node::new(is_upgraded);
            let lines = ["--allow-process-runtime", "", "--allow-process-runtime=false", ""];
            assert_eq!(lines.map(|line| node.start(line).allows_process), [true, is_upgraded, false, false]);
        }
    }

    #[tokio::test]
    async fn the_stored_choice_about_the_process_runtime_is_read() {
        let node = Node::new(true);
        assert!(node.start("").allows_process, "a node of 0.1.0");

        fs::write(node.path("process-runtime.json"), "false\n").unwrap();
        assert!(!node.start("").allows_process);
    }

    #[tokio::test]
    async fn only_an_upgraded_node_falls_back_and_only_until_it_gets_the_flag() {
        for is_upgraded in [false, true] {
            let node = Node::new(is_upgraded);
            let starts =
                ["", "--no-process-fallback", ""].map(|line| node.start(line).fallback == Some(Fallback::Kept));
            assert_eq!(starts, [is_upgraded, false, false]);
        }
    }

    #[tokio::test]
    async fn a_node_that_has_isolated_pods_does_not_fall_back_after_a_reinstall() {
        let node = Node::new(true);
        let dir = &node.config.dir;
        assert_eq!(node.start("").after_isolation(dir), [PROCESS_FALLBACK, INGRESS_ADDRESSES, VOLUME_DIRECTORY]);

        phalanx_node::keep_cgroups_in(&dir.agent(), Path::new("")).unwrap();
        assert_eq!(
            node.start("").after_isolation(dir),
            [PROCESS_RUNTIME, POD_CLIENTS, INGRESS_ADDRESSES, VOLUME_DIRECTORY]
        );

        fs::remove_dir_all(dir.agent()).unwrap();
        assert_eq!(node.start("").fallback, Some(Fallback::Refused));
    }

    #[tokio::test]
    async fn isolation_is_recorded_even_if_the_upgraded_node_fails_to_start() {
        let node = Node::new(true);
        let dir = &node.config.dir;
        fs::write(dir.node_file(), "").unwrap();
        phalanx_node::keep_cgroups_in(&dir.agent(), Path::new("")).unwrap();

        record_generation(dir).unwrap();
        fs::remove_dir_all(dir.agent()).unwrap();
        assert_eq!(node.start("").fallback, Some(Fallback::Refused));
    }

    #[tokio::test]
    async fn single_ingress_addresses_do_not_end_the_old_default() {
        let node = Node::new(true);
        for line in ["--ingress-addresses none", "--ingress-addresses 192.0.2.9"] {
            node.start(line);
            assert!(node.start("").ingress_addresses.is_empty(), "{line}");
        }
    }

    #[tokio::test]
    async fn the_users_directory_does_not_become_that_of_the_volumes() {
        let mut node = Node::new(true);
        fs::create_dir_all(node.path("volumes/photos")).unwrap();
        node.config.settings = flags("--own-volume-directory").unwrap();

        let generation = record_generation(&node.config.dir).unwrap();
        let refusal = Resolved::default().choose_volumes(&node.config, generation, false).unwrap_err();
        assert!(refusal.to_string().contains("is not empty"), "{refusal}");
        assert!(!node.path("volume-directory.json").exists());
    }

    #[tokio::test]
    async fn each_reported_flag_ends_its_default() {
        let node = Node::new(true);
        let old = node.start("").old;
        assert_eq!(old.len(), 5);

        for (at, default) in old.iter().enumerate() {
            node.start(default.flag);
            assert_eq!(node.start("").old, old[at + 1..]);
        }
    }

    #[tokio::test]
    async fn only_an_upgraded_node_admits_all_hosts_and_only_until_it_gets_the_flag() {
        for (is_upgraded, at_first) in [(false, "[]"), (true, "[0.0.0.0/0, ::/0]")] {
            let node = Node::new(is_upgraded);
            let lines = ["", "", "--pod-clients 192.0.2.0/24,192.0.2.9", "", "--pod-clients none"];
            let starts = lines.map(|line| format!("{:?}", node.start(line).pod_clients));

            assert_eq!(starts, [at_first, at_first, "[192.0.2.0/24, 192.0.2.9/32]", "[]", "[]"]);
            assert_eq!(fs::read_to_string(node.path("pod-clients.json")).unwrap().trim(), "false");
        }
    }

    #[tokio::test]
    async fn an_upgrade_opens_no_further_address_for_the_ingress() {
        for (is_upgraded, at_first) in [(false, "[0.0.0.0, ::]"), (true, "[]")] {
            let mut node = Node::new(is_upgraded);
            let lines = ["", "", "--ingress-addresses 192.0.2.9,::", "--ingress-addresses none"];
            let starts = lines.map(|line| format!("{:?}", node.start(line).ingress_addresses));

            assert_eq!(starts, [at_first, at_first, "[192.0.2.9, ::]", "[]"]);
            assert_eq!(fs::read_to_string(node.path("ingress-addresses.json")).unwrap().trim(), "false");

            node.listen = [192, 0, 2, 1].into();
            assert!(node.start("").ingress_addresses.is_empty());
        }
    }

    #[tokio::test]
    async fn a_node_keeps_volumes_in_its_own_directory_if_it_is_new_or_cannot_use_the_default() {
        let directory = |node: &Node| node.start("").volume_directory.unwrap();

        let mut new = Node::new(false);
        let own = new.path("volumes");
        assert_eq!(directory(&new), own);
        assert_eq!(directory(&new), own, "at its second start");
        new.config.dir = NodeDir(new.path("../n1"));
        assert_eq!(directory(&new), own.canonicalize().unwrap());

        let mut upgraded = Node::new(true);
        assert_eq!(directory(&upgraded), Path::new(DEFAULT_DIRECTORY));
        upgraded.is_denied = true;
        assert_eq!(directory(&upgraded), upgraded.path("volumes"));

        let mut embedded = Node::new(false);
        embedded.config = embedded.world.config("n1", TokenRole::Agent, None);
        assert_eq!(directory(&embedded), Path::new(DEFAULT_DIRECTORY));
    }
}

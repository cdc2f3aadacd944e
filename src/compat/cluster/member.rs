//! The released configuration of a member, and the handles whose `start` functions take it.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::System;
use phalanx_cluster::addresses::Advertised;
use phalanx_cluster::layout::NodeDir;
use phalanx_cluster::member as working;
pub use phalanx_cluster::member::{KUBELET_PORT_AUTO, MemberError, Shared};
pub use phalanx_cluster::membership::roster::MEMBERSHIP_PATH;
use phalanx_controllers::Profile;
use phalanx_network::ClusterNetwork;
use phalanx_network::ingress::IngressPorts;
use phalanx_network::load_balancer::AddressPool;
use phalanx_node::{Agent, eviction};
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Clock, system_clock};
use phalanx_security::{JoinToken, TokenRole};

use self::containers::{CniDirs, Containers};
use self::node_settings::NodeSettings;

modules! {
    from phalanx_cluster::member;
    containers { CniDirs, Containers, DefaultRuntime }
    identity { NodeIdentity }
    images { WarmImageArgs }
    node_settings { NodeSettings }
    pod_paths { PodPathArgs }
    roles { Leadership, Refresh, api_address }
    server { Server }
}

type Start<T> = Pin<Box<dyn Future<Output = Result<T, MemberError>> + Send>>;

#[derive(Clone)]
pub struct MemberConfig {
    pub name: String,
    pub dir: NodeDir,
    pub role: TokenRole,
    pub join: Option<JoinToken>,
    pub cluster: String,
    pub network: Option<ClusterNetwork>,
    pub transport: Option<SocketAddr>,
    pub api: Option<SocketAddr>,
    pub shared_api: Option<SocketAddr>,
    pub containers: Containers,
    pub eviction: eviction::Settings,
    pub cni: Option<CniDirs>,
    pub ingress: IngressPorts,
    pub kubelet_port: Option<u16>,
    pub manifests: Option<PathBuf>,
    pub containerd: Option<PathBuf>,
    pub load_balancer: Option<AddressPool>,
    pub round_trip: Duration,
    pub profiles: Vec<Profile>,
    pub of_up: bool,
}

impl MemberConfig {
    fn into_working(self, advertised: Option<Advertised>, clock: Clock) -> working::MemberConfig {
        let mut config = working::MemberConfig::new(self.name, self.dir, self.role, self.containers);
        config.join = self.join;
        config.cluster = self.cluster;
        config.network = self.network;
        config.transport = self.transport;
        config.api = self.api;
        config.shared_api = self.shared_api;
        config.eviction = self.eviction;
        config.cni = self.cni;
        config.ingress = self.ingress;
        config.kubelet_port = self.kubelet_port;
        config.manifests = self.manifests;
        config.containerd = self.containerd;
        config.load_balancer = self.load_balancer;
        config.round_trip = self.round_trip;
        config.profiles = self.profiles;
        config.of_up = self.of_up;
        config.advertised = advertised;
        config.clock = clock;
        config
    }
}

pub struct Member(working::Member);

impl Member {
    pub async fn start(config: MemberConfig) -> Result<Self, MemberError> {
        Self::start_by(config, system_clock()).await
    }

    pub fn start_by(config: MemberConfig, clock: Clock) -> Start<Self> {
        Self::start_with(config, None, clock)
    }

    pub fn start_with(config: MemberConfig, advertised: Option<Advertised>, clock: Clock) -> Start<Self> {
        Self::start_with_settings(config, advertised, NodeSettings::default(), clock)
    }

    pub fn start_with_settings(
        config: MemberConfig,
        advertised: Option<Advertised>,
        settings: NodeSettings,
        clock: Clock,
    ) -> Start<Self> {
        let mut config = config.into_working(advertised, clock);
        config.settings = settings;
        Box::pin(async { working::Member::start(config).await.map(Self) })
    }

    pub fn removed(&self) -> Option<MemberError> {
        self.0.removed()
    }

    pub fn record(&self) -> &MemberRecord {
        self.0.record()
    }

    pub async fn crashed(&self) -> MemberError {
        self.0.crashed().await
    }

    pub async fn moved(&self) -> IpAddr {
        self.0.moved().await
    }

    pub fn system(&self) -> &System {
        self.0.system()
    }

    pub fn shared(&self) -> &Shared {
        self.0.shared()
    }

    pub fn agent(&self) -> &Arc<Agent> {
        self.0.agent()
    }

    pub async fn stop_requested(&self) -> bool {
        self.0.stop_requested().await
    }

    pub fn leave(&self) {
        self.0.leave();
    }

    pub fn stop(self, pods: bool) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.0.stop(pods)
    }

    pub async fn abort(self) {
        self.0.abort().await;
    }
}

pub mod witness {
    use tokio::sync::watch;

    use super::{Advertised, Clock, IpAddr, MemberConfig, MemberError, MemberRecord, Start, system_clock, working};

    pub struct Witness(working::witness::Witness);

    impl Witness {
        pub async fn start(config: MemberConfig) -> Result<Self, MemberError> {
            Self::start_by(config, system_clock()).await
        }

        pub fn start_by(config: MemberConfig, clock: Clock) -> Start<Self> {
            Self::start_with(config, None, clock)
        }

        pub fn start_with(config: MemberConfig, advertised: Option<Advertised>, clock: Clock) -> Start<Self> {
            let config = config.into_working(advertised, clock);
            Box::pin(async { working::witness::Witness::start(config).await.map(Self) })
        }

        pub fn removed(&self) -> Option<MemberError> {
            self.0.removed()
        }

        pub fn record(&self) -> &MemberRecord {
            self.0.record()
        }

        pub async fn crashed(&self) -> MemberError {
            self.0.crashed().await
        }

        pub async fn moved(&self) -> IpAddr {
            self.0.moved().await
        }

        pub fn in_touch(&self) -> watch::Receiver<bool> {
            self.0.in_touch()
        }

        pub async fn stop_requested(&self) {
            self.0.stop_requested().await;
        }

        pub async fn stop(self) {
            self.0.stop().await;
        }
    }
}

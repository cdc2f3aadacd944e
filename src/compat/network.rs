//! The released items of `phalanx_network`.

pub use phalanx_network::compat::ServicePort;
pub use phalanx_network::{
    BothSides, ClusterNetwork, ListenerLink, PlanError, Protocol, ServiceTable, ServiceTableError,
};

modules! {
    from phalanx_network;
    any_certificate { HTTP2, connector, http1_connector, name, verifier }
    catalog { Catalog, ServiceKey, Touched, endpoints }
    cni { Attached, CniError, PluginConfig, PluginNetworks, PluginPod, forget }
    drift { Keeper }
    encryption { KeyPair, POD_TRAFFIC_ENCRYPTED, PORT, Peer, PublicKey, Reach, Stage, Tunnel }
    health { Health }
    load_balancer {
        AddressPool, Held, Networks, ON_NETWORKS, VirtualIp, hold;

        pub use phalanx_api::service::{BALANCED as ADDRESS_ANNOTATION, BALANCED_BY as NODE_ANNOTATION};
        pub const CLASS: &str = "phalanx.dev/load-balancer";
    }
    objects { Change, FOLLOWED, Followed, OUT_OF_SERVICE, Object, ObjectKey, SERVICE_NAME_LABEL, UNREACHABLE }
    paths { Condition, Control, Member, POD_NETWORK_READY, Report, maintain }
    pods {
        Adopted, Attachment, Claim, EgressProxy, HostPort, NetworkError, NodeRoute, Overlay, PodInterfaces,
        PodNetworkConfig, PodReach, PodSide, WayOut, check_free, dial, is_alive, is_taken_over,
    }
    policies { Objects, PolicyFilter, is_at }
    proxy { CONNECTIONS_MAX, Proxy }
    service_links { variables }
    services { ServiceFilter, ServiceFilterConfig, remove_all }
}

renamed! {
    keeper => crate::network::drift;
}

pub mod ports {
    pub use phalanx_network::compat::{ServicePorts, TableChange, service_ports};
    pub use phalanx_network::ports::{OTHER_PROXY_LABEL, is_ready, port_name};
}

pub mod dns {
    pub use phalanx_network::dns::{CLUSTER_DOMAIN, ClusterDns, DomainError, ResolvConf, hostname, hosts};
    #[cfg(feature = "networking")]
    pub use phalanx_network::dns::{DnsError, DnsServer, Upstreams, Zone};

    modules! {
        from phalanx_network::dns;
        files { ClusterDns, NAMESERVERS_MAX, ResolvConf, SEARCHES_MAX, hostname, hosts }
        settings { ANNOTATION, NAME, NAMESPACE, Settings, SettingsError, is_replaced }
        #[cfg(feature = "networking")]
        zone { Answer, DomainError, TTL_S, Zone }
    }
}

pub mod ingress {
    pub use phalanx_network::ingress::{
        CertificateError, INGRESS_LABEL, INGRESS_READY, IngressPorts, IngressProxy, Needs, Scheme, Update, certified,
    };

    modules! {
        from phalanx_network::ingress;
        headers {
            Host, Origin, Speech, end_with_connection, in_url, path_of, rewritten, speak, takes_trailers, to_pod,
            upgrade_of,
        }
        routes {
            Backend, BackendPort, CLASS_ANNOTATION, CONTROLLER, Route, Routes, SecretRef, class_of, faults_of, is_ours,
            secrets_of,
        }
    }
}

pub mod nft {
    pub use phalanx_network::nft::{
        Base, Batch, Connection, Data, Element, Family, Field, Gives, Hook, Ip, Kind, LOCAL, Memory, NftError,
        ORIGINAL, Rule, Set, Socket, TYPES_MAX, Table, Type, Value, Verdict, bytes,
    };

    modules! {
        from phalanx_network::nft;
        state { ESTABLISHED, INVALID, NEW, RELATED }
        status { DNAT, SNAT }
    }
}

//! The released items of `phalanx_cluster`.

// `status` is the name of a released module.
#[path = "cluster/status.rs"]
mod json_status;

modules! {
    from phalanx_cluster;
    addresses { API_PORT, AddressError, Advertised, ApiEndpoint, TRANSPORT_PORT, is_of_another_machine, parse_san }
    installed { CONFIG_FILE, NODE_DIR, directory }
    kubeconfig { Merged, parse, read, way }
    layout {
        ClusterDir, ClusterFile, ClusterNode, FORMAT, LayoutError, NodeDir, NodeFile, RunFile, images, make_directory,
        pod_host, seccomp,
    }
}

renamed! {
    containers => crate::cluster::member::containers;
    credentials => crate::cluster::pki::credentials;
    front => crate::cluster::api_server;
    identity => crate::cluster::member::identity;
    local => crate::cluster::launcher;
    logs => crate::cluster::api_server::logs;
    processes => crate::cluster::launcher::processes;
    roles => crate::cluster::member::roles;
    roster => crate::cluster::membership::roster;
    server => crate::cluster::member::server;
    status => crate::cluster::admin::status;
    streams => crate::cluster::api_server::streams;
    witness => crate::cluster::member::witness;
}

pub mod admin {
    pub use phalanx_cluster::admin::{
        ANSWER_DEADLINE, AdminError, AdminRequest, AdminResponse, call, call_any, listen, serve,
    };

    pub mod status {
        pub use super::super::json_status::{advice, can_write, is_missed, links, merge};
        pub use phalanx_cluster::admin::status::{NodeAnswer, silent, unisolated, unreadable};
    }
}

pub mod api_server {
    pub use phalanx_cluster::api_server::{
        PastUsageRequest, StatusRequest, SummaryRequest, TreeRequest, UsageRequest, View, serve_usage,
    };

    modules! {
        from phalanx_cluster::api_server;
        logs { open, serve }
        streams { open, serve }
    }
}

pub mod backup {
    pub use phalanx_cluster::backup::{Begun, Left, Living, Place, keep, left, passphrase, restore, store_at};
    #[cfg(feature = "s3")]
    pub use phalanx_cluster::backup::{Fetched, S3, S3Error, fetch};
}

pub mod embedded {
    pub use crate::actors;
    pub use phalanx_embedded::{
        App, Cluster, ClusterBuilder, ClusterError, Health, LogOptions, Member, MemberBuilder, MemberError, MemberInfo,
        MemberSettings, NodeFailure, NodeInfo, Role, TaskDeployment, Watch, WatchEvent,
    };
}

pub mod launcher {
    pub use phalanx_cluster::launcher::{
        Ended, LocalCluster, LocalError, LocalNode, NODES_MAX, SERVERS_MAX, UpOptions, UpProgress,
    };

    modules! {
        from phalanx_cluster::launcher;
        processes { Process, kill_node, of_node, process, table }
        restart { Restarts, is_permanent, needs_restart }
    }
}

pub mod member;

pub mod membership {
    pub use phalanx_cluster::membership::{
        API_NAMES, ClusterRecord, MEMBERS_PREFIX, Membership, MembershipError, check_name,
    };

    modules! {
        from phalanx_cluster::membership;
        roster { ChangesSince, Hello, MEMBERSHIP_PATH, Roster, Whereabouts, checksum, patched }
    }
}

pub mod pki {
    modules! {
        from phalanx_cluster::pki;
        credentials { Credentials }
    }
}

//! Paths that earlier releases exported and that have since been renamed. Nothing in this workspace uses them.

/// Keeps a renamed module available under its old name.
macro_rules! renamed {
    ($($old:ident => $($new:ident)::+;)*) => {$(
        #[deprecated(note = "this module was renamed: see the paths of its items")]
        pub mod $old {
            pub use $($new)::+::*;
        }
    )*};
}

renamed! {
    control => crate::sessions;
    registry => crate::objects;
}

pub mod api {
    pub use phalanx_api::*;

    renamed! {
        figures => crate::api::state_metrics;
    }
}

pub mod cluster {
    pub use phalanx_cluster::*;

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
}

pub mod network {
    pub use phalanx_network::*;

    renamed! {
        keeper => crate::network::drift;
    }
}

pub mod scheduler {
    pub use phalanx_scheduler::*;

    renamed! {
        crowd => crate::scheduler::affinity_index;
    }
}

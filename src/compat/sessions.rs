//! The released items of `phalanx_sessions`.

pub use crate::sessions::server::node;
pub use crate::sessions::server::restriction;

modules! {
    from phalanx_sessions;
    endpoint { Heard, LeaseEndpoint, LeaseStatus, LeaseView, NodeEvent }
    lease {
        EARLY_MS, LeaseAction, LeaseEvent, LeaseState, LeaseTable, LeaseTimes, MESH_NODES_MAX, Millis, PROBERS_MAX,
        RESTART_MS, RETURN_MS, VOUCHED_MS, next_tick_ms,
    }
    renewal { Renewal, RenewalAction, RenewalEvent }
    timeout { TimeoutRange }
    wire { LEASE_PATH, LeaseDatagram }
}

pub mod agent {
    pub use crate::sessions::renewal;

    modules! {
        from phalanx_sessions::agent;
        feed { FeedClient }
        session { RemoteControlPlane }
    }
}

pub mod feed {
    pub use crate::sessions::agent::feed as client;
    pub use crate::sessions::server::feed as server;
    pub use phalanx_sessions::feed::FEED_PATH;
}

pub mod server {
    pub use crate::sessions::lease;

    modules! {
        from phalanx_sessions::server;
        assignments { Assignments }
        feed { FeedServer, Holders }
        node { Look, NodeActor, NodeDeps, Standing, Standings, found_away, node_child }
        relay { serve }
        restriction { NodeRestriction, is_restricted, keeps_nodes_apart }
        session { Desk, Registered, SERVER_LABEL, SessionServer }
    }
}

pub mod session {
    pub use crate::sessions::agent::session as client;
    pub use crate::sessions::server::assignments;
    pub use crate::sessions::server::session as server;
    pub use phalanx_sessions::session::{
        ASSIGNMENT_FRAME_BYTES_MAX, ASSIGNMENTS_PATH, RELAY_PATH, Relayed, SESSION_PATH, SessionCall,
    };
}

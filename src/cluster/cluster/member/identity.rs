//! A member's identity.
//!
//! The identity is fixed while the member runs, except for the credentials, which `pki::renewal` renews.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use phalanx_local::stored_settings::StoredSetting;
use phalanx_transport::NodeName;
use phalanx_upgrade::node::Unsaved;

use crate::addresses::placement::Placement;
use crate::addresses::{AddressFile, ApiEndpoint};
use crate::backup::takeover::Guard;
use crate::layout::{NodeDir, NodeFile};
use crate::pki::credentials::Credentials;
pub use phalanx_local::process::{record_running, running};
use phalanx_security::join::MemberRecord;

/// The identity of a running member.
pub struct NodeIdentity {
    /// The member's name, cluster and listen addresses.
    pub node: NodeFile,
    /// The member's directory.
    pub dir: NodeDir,
    /// The number of this start.
    pub incarnation: u64,
    /// Set if a server rejects this member because it has seen a later incarnation: that server, and a message for the
    /// user.
    pub(crate) kept_out: Arc<Mutex<Option<(NodeName, String)>>>,
    /// The member's certificate and trusted roots.
    pub credentials: Arc<Credentials>,
    /// The advertised addresses, and the interface of the bound address.
    pub(crate) addresses: AddressFile,
    /// How the member got its address.
    pub(crate) placement: Placement,
    /// Where to look for members that have moved.
    pub(crate) hints: Vec<ApiEndpoint>,
    /// Refuses restored copies of the cluster.
    pub(crate) takeover: Arc<Guard>,
    /// The files that this start could not add to the directory.
    pub(crate) unsaved: Unsaved,
    /// The stored settings that are on and affect the node, once its agent has started.
    pub(crate) stored_settings: OnceLock<Vec<StoredSetting>>,
}

impl NodeIdentity {
    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.node.member.name
    }

    /// Returns the record that other members see. It has the advertised address, whereas `node` has the bound one.
    pub(crate) fn record(&self) -> MemberRecord {
        self.addresses.advertised.record(&self.node.member)
    }
}

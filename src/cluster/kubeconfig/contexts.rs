//! Keeps the kubeconfig in a server's directory on what servers there are: for each of the others it has a context, since kubectl knows one server at a
//! time.
//!
//! Must never change what people have written there. Started by `member` on servers. The kubeconfig of `up` has an address that all its servers share.

use std::collections::BTreeMap;
use std::time::Duration;

use phalanx_sys::errors::in_one_line;

use crate::member::Shared;
use crate::member::roles::api_address;

/// The file may be written later than this begins, and by others.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Follows the members for as long as the server runs.
pub(crate) async fn follow(member: Shared) {
    let mut members = member.roster.members();
    let (path, cluster) = (member.me.dir.0.join("kubeconfig"), &member.me.node.cluster);
    loop {
        let others: BTreeMap<String, String> = {
            let members = members.borrow_and_update();
            let others = members.iter().filter(|one| one.server_id.is_some() && one.name != member.name());
            // What it advertises may not be reachable from its own machine.
            let advertised = &member.me.addresses.advertised;
            let own = (advertised.address.is_some() || advertised.api.is_some()).then_some(&member.me.node.member);
            let others = others.chain(own);
            others.filter_map(|one| Some((one.name.clone(), format!("https://{}", api_address(one)?)))).collect()
        };
        if let Err(error) = member.me.credentials.name_servers(&path, cluster, &others) {
            tracing::warn!(error = in_one_line(&error), "the kubeconfig does not name all servers");
        }
        if let Ok(Err(_)) = tokio::time::timeout(LOOK_EVERY, members.changed()).await {
            return;
        }
    }
}

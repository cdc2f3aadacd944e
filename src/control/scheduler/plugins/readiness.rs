//! Rejects nodes that are not ready.
//!
//! Kubernetes has no such plugin; it relies on taints that the node controller sets a little later.

use phalanx_pods::unschedulable::Reason;

use super::{Event, Plugin};

pub const PLUGIN: Plugin = Plugin {
    name: "NodeReady",
    admits: Some(|_, node| node.ready),
    explain: |_, _, _, add_reason| add_reason(&Reason::NotReady.text()),
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if !before.ready && now.ready),
    ..Plugin::SILENT
};

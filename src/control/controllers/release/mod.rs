//! The release controller: alone gives the verdict on all that an `apply` of a Compose project has changed, and carries it
//! out. [`phalanx_api::release`] has the states.
//!
//! ```text
//!   events, the ports of nodes ────▶ faults ────┐
//!   record, stamped objects, pods ─▶ member ─▶ core: the next state, or writes ─▶ reconciler
//!                                               └─ outcome: what returns, what stays, and the report
//! ```

mod core;
mod faults;
mod member;
mod outcome;
mod reconciler;
#[cfg(test)]
mod tests;

pub use self::faults::NodePorts;
pub(crate) use self::reconciler::Releases;

const PROJECT: &str = "phalanx.dev/compose-project";
const SERVICE: &str = "phalanx.dev/compose-service";
/// The annotation that identifies a pod template, on the template and on the workload that was applied with it.
pub(crate) const REVISION: &str = "phalanx.dev/compose-revision";

//! At most one server acts as the leader at any time.

use phalanx_store::ServerId;

#[derive(Default)]
pub struct Leader {
    pub broken: Vec<String>,
}

impl Leader {
    /// Records the servers that claim, at one instant, to be a leader acknowledged by a quorum.
    pub fn note(&mut self, at_ms: u128, leaders: &[ServerId]) {
        if leaders.len() > 1 {
            self.broken.push(format!("after {at_ms} ms the servers {leaders:?} all acted as the leader"));
        }
    }
}

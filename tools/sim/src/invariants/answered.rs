//! Without faults, every request succeeds.

use phalanx_store::StoreError;

#[derive(Default)]
pub struct Answered {
    pub broken: Vec<String>,
}

impl Answered {
    /// Records a failed request. `calms` has the calm period, if any, at its start and at its end. Different periods
    /// have faults between them.
    pub fn failed(&mut self, at_ms: u128, request: &str, calms: [Option<u64>; 2], error: &StoreError) {
        if calms[0].is_some() && calms[0] == calms[1] {
            self.broken.push(format!("after {at_ms} ms a request for {request} failed: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fault_free_requests_must_succeed() {
        let mut all = Answered::default();
        for calms in [[None, None], [Some(1), None], [None, Some(1)], [Some(1), Some(2)]] {
            all.failed(1, "a", calms, &StoreError::Closed);
        }
        assert_eq!(all.broken, Vec::<String>::new());
        all.failed(1, "a", [Some(2), Some(2)], &StoreError::Closed);
        assert_eq!(all.broken.len(), 1);
    }
}

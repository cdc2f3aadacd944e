//! The ID of a container's run, as in a pod's status and in the names in `/var/log/containers`.
//!
//! Log collectors expect 64 hex digits, and use the ID to match a file with a container. The last eight digits are the
//! run's number, so that a status is enough to find the log.
use ring::digest::{SHA256, digest};

const DIGITS: usize = 64;
const HASH_BYTES: usize = 28;

/// Returns the ID of a run, without the runtime's prefix.
pub(crate) fn of(uid: &str, container: &str, attempt: u32) -> String {
    let hash = digest(&SHA256, format!("{uid}_{container}_{attempt}").as_bytes());
    let hash = hex::encode(&hash.as_ref()[..HASH_BYTES]);
    format!("{hash}{attempt:08x}")
}

/// Returns the run's number from the ID in a status. Earlier versions wrote `RUNTIME://UID_CONTAINER_NUMBER`.
pub(crate) fn attempt(id: &str) -> Option<u32> {
    let (_, id) = id.split_once("://")?;
    match id.rsplit_once('_') {
        Some((_, number)) => number.parse().ok(),
        None if id.len() == DIGITS => u32::from_str_radix(id.get(2 * HASH_BYTES..)?, 16).ok(),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_id_has_64_digits_and_contains_the_run_number() {
        for number in [0, 26, u32::MAX] {
            let id = of("u", "c", number);
            assert_eq!((id.len(), attempt(&format!("oci://{id}"))), (DIGITS, Some(number)));
        }
        assert_eq!(attempt("oci://u_c_26"), Some(26));
        assert_eq!(attempt("oci://26"), None);
    }

    /// Statuses and the names of log files contain it.
    #[test]
    fn the_id_of_a_run_never_changes() {
        assert_eq!(of("u", "c", 26), "beb9a6f32eb16a3b93d492ba3f1a70a51af62134cf21408e6df9b2070000001a");
    }
}

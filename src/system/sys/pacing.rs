//! Slows a bulk sender down when round trips get longer, so that it does not delay leases and Raft. Pure.

use std::time::Duration;

/// How much longer than its shortest a round trip may be before the sender pauses, and the longest pause per piece.
const DELAY_TOLERATED: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The size of the pieces between which a sender asks for a pause.
pub const PIECE_BYTES: usize = 256 << 10;

/// The pacing of one stream.
#[derive(Debug, Default)]
pub struct Pacer {
    shortest: Option<Duration>,
}

impl Pacer {
    /// Returns how long to pause before the next piece, so that queues drain and the transport threads go idle.
    pub fn pause(&mut self, round_trip: Duration) -> Option<Duration> {
        let shortest = self.shortest.map_or(round_trip, |shortest| shortest.min(round_trip));
        self.shortest = Some(shortest);

        round_trip.checked_sub(shortest + DELAY_TOLERATED).map(|excess| PAUSE_MAX.min(excess * 8))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_pauses_for_added_delay_but_not_for_distance() {
        let ms = Duration::from_millis;
        assert_eq!(Pacer::default().pause(ms(300)), None);

        let mut near = Pacer::default();
        let pauses = [1, 4, 16, 900].map(|round_trip| near.pause(ms(round_trip)));
        assert_eq!(pauses, [None, None, Some(ms(80)), Some(PAUSE_MAX)]);
    }
}

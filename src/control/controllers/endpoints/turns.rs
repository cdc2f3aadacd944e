//! Limits how many large Services have their endpoints written at once.
//!
//! Until it is committed, an update holds three JSON trees of its object, or about 8 kB per endpoint. A lost node or a
//! large rollout changes hundreds of Services together. A pass reads its inputs after it has waited, so one write
//! covers all changes in the meantime.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;

/// The number of large Services that are written at once.
const TURNS_MAX: usize = 32;
/// Services with up to this many endpoints never wait.
const SMALL_ENDPOINTS_MAX: usize = 16;
/// After this time a pass continues without its turn, so that a webhook that hangs cannot block other Services.
const TURN_MAX: Duration = Duration::from_secs(1);

/// The turns of one controller.
pub(super) struct Turns(Semaphore);

impl Turns {
    /// Runs the pass of a Service with this many endpoints when it is its turn.
    pub(super) async fn run<T>(&self, endpoints: usize, pass: impl Future<Output = T>) -> T {
        let mut pass = pin!(pass);
        if endpoints > SMALL_ENDPOINTS_MAX {
            // The semaphore is never closed.
            let _turn = self.0.acquire().await;
            if let Ok(result) = tokio::time::timeout(TURN_MAX, &mut pass).await {
                return result;
            }
        }
        pass.await
    }
}

impl Default for Turns {
    fn default() -> Turns {
        Turns(Semaphore::new(TURNS_MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;

    use super::*;

    const LARGE: usize = SMALL_ENDPOINTS_MAX + 1;

    #[tokio::test(start_paused = true)]
    async fn only_large_services_wait_and_a_hanging_write_gives_up_its_turn() {
        let turns = Turns::default();
        let mut hanging: Vec<_> = (0..TURNS_MAX).map(|_| Box::pin(turns.run(LARGE, pending::<()>()))).collect();
        assert!(hanging.iter_mut().all(|pass| pass.now_or_never().is_none()));

        assert_eq!(turns.run(SMALL_ENDPOINTS_MAX, ready(1)).now_or_never(), Some(1));
        let mut waiting = Box::pin(turns.run(LARGE, ready(2)));
        assert_eq!((&mut waiting).now_or_never(), None);

        tokio::time::sleep(TURN_MAX * 2).await;
        assert!((&mut hanging[0]).now_or_never().is_none(), "the pass continues");
        assert_eq!(waiting.await, 2);
    }
}

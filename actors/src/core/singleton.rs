//! The state machine that decides when a singleton may run. Pure: it takes events and the time, and returns actions.
//!
//! ```text
//!            granted              renewed in time: on
//!  Waiting ───────────▶ Running ◀─────────────────────┐
//!     ▲                   │  lease gone, stand down, or until - margin - stop
//!     │                   ▼
//!     │                Stopping ── until - margin, or stop is over ──▶ Killed
//!     └──── child ended ──┴───────────────── child ended ───────────────┘
//! ```
//! The holder counts a lease's TTL from the moment it *sent* the request that was granted. The grantor counts from a
//! later moment. The lease therefore expires for the holder before it becomes available to another candidate, however
//! late the reply arrived (Gray and Cheriton 1989). Clocks must run at the same rate, but need not be synchronized.
//!
//! A child is never started unless it can be stopped in time. Driven by [`crate::Singleton`].

use std::time::Duration;

/// How many times a lease is renewed within one TTL.
const RENEWALS_PER_LEASE: u32 = 3;

/// The singleton's timing settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// How long the child may take to stop gracefully.
    pub(crate) stop: Duration,
    /// How long before the lease expires the child is killed. Covers the time of a kill and of a late timer.
    pub(crate) margin: Duration,
    /// The interval between attempts to acquire the lease or to start the child.
    pub(crate) retry: Duration,
    /// The timeout after which a request counts as lost.
    pub(crate) answer: Duration,
}

pub(crate) enum Event {
    Boot,
    /// A deadline may have passed.
    Timer,
    Answer {
        request: u64,
        answer: Answer,
    },
    /// The grant with this token was revoked before it expired.
    Lost {
        token: u64,
    },
    /// The child exited, for any reason.
    ChildExited,
    /// Release the lease and do not request it for this long.
    StandDown(Duration),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Answer {
    Granted {
        token: u64,
        ttl: Duration,
    },
    /// Another candidate holds the lease, until about the given time.
    Refused {
        retry: Option<Duration>,
    },
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Acquire { request: u64 },
    Renew { request: u64, token: u64 },
    Release { token: u64 },
    Start { token: u64 },
    Stop,
    Kill,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    token: u64,
    /// When the lease expires.
    until: Duration,
    renew_at: Duration,
    /// The lease will not be renewed.
    lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Child {
    None,
    Running,
    Stopping { since: Duration },
    Killed,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    request: u64,
    sent: Duration,
}

/// The state machine of one candidate.
#[derive(Debug)]
pub(crate) struct Singleton {
    limits: Limits,
    held: Option<Held>,
    child: Child,
    pending: Option<Pending>,
    next_request: u64,
    /// The earliest time for the next lease request.
    next_try: Duration,
    /// The earliest time for the next start of the child.
    next_start: Duration,
    down_until: Duration,
    actions: Vec<Action>,
}

impl Singleton {
    pub(crate) fn new(limits: Limits) -> Self {
        Singleton {
            limits,
            held: None,
            child: Child::None,
            pending: None,
            next_request: 0,
            next_try: Duration::ZERO,
            next_start: Duration::ZERO,
            down_until: Duration::ZERO,
            actions: Vec::new(),
        }
    }

    /// Handles an event and returns the actions to perform. `now` must never decrease.
    pub(crate) fn on_event(&mut self, event: Event, now: Duration) -> Vec<Action> {
        match event {
            Event::Boot | Event::Timer => {}
            Event::Answer { request, answer } => self.answered(request, answer, now),
            Event::Lost { token } => self.lost(token),
            Event::ChildExited => {
                if matches!(self.child, Child::Running) {
                    // The child exited on its own. Delay the next start to avoid a busy loop.
                    self.next_start = now.saturating_add(self.limits.retry);
                }
                self.child = Child::None;
            }
            Event::StandDown(time) => self.down_until = self.down_until.max(now.saturating_add(time)),
        }
        self.decide(now);
        std::mem::take(&mut self.actions)
    }

    /// Returns the next deadline, assuming that no other event arrives.
    pub(crate) fn wake_at(&self, now: Duration) -> Option<Duration> {
        let held = self.held.as_ref();
        let moments = [
            self.pending.map(|pending| pending.sent.saturating_add(self.limits.answer)),
            held.filter(|held| self.pending.is_none() && !held.lost).map(|held| held.renew_at),
            held.map(|held| held.until),
            matches!(self.child, Child::Running).then(|| self.stop_at()).flatten(),
            matches!(self.child, Child::Running | Child::Stopping { .. }).then(|| self.kill_at()).flatten(),
            (held.is_none() && self.pending.is_none()).then_some(self.next_try),
            Some(self.next_start),
            Some(self.down_until),
        ];
        moments.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Returns the time by which a running child must be killed.
    pub(crate) fn kill_at(&self) -> Option<Duration> {
        let lease = self.held.as_ref()?.until.saturating_sub(self.limits.margin);
        match self.child {
            Child::None => None,
            Child::Running => Some(lease),
            Child::Stopping { since } => Some(lease.min(since.saturating_add(self.limits.stop))),
            Child::Killed => Some(Duration::ZERO),
        }
    }

    /// Returns the token of the held lease.
    pub(crate) fn token(&self) -> Option<u64> {
        self.held.as_ref().map(|held| held.token)
    }

    pub(crate) fn runs(&self) -> bool {
        matches!(self.child, Child::Running)
    }

    /// Returns whether no child runs and no lease is held.
    pub(crate) fn idle(&self) -> bool {
        matches!(self.child, Child::None) && self.held.is_none()
    }

    /// Called when the owner stops and the child has exited. Releases the lease instead of letting it expire.
    pub(crate) fn ended(&mut self) -> Option<Action> {
        self.held.take().filter(|held| !held.lost).map(|held| Action::Release { token: held.token })
    }

    fn stop_at(&self) -> Option<Duration> {
        let held = self.held.as_ref()?;
        Some(held.until.saturating_sub(self.limits.margin.saturating_add(self.limits.stop)))
    }

    fn answered(&mut self, request: u64, answer: Answer, now: Duration) {
        // Ignore a stale reply: the lease that it refers to may have been released since.
        let Some(pending) = self.pending.take_if(|pending| pending.request == request) else { return };
        match (answer, &mut self.held) {
            (Answer::Granted { token, ttl }, held) => {
                let until = pending.sent.saturating_add(ttl);
                let renew_at = pending.sent.saturating_add(ttl / RENEWALS_PER_LEASE);
                match held {
                    Some(held) if held.token == token => {
                        held.until = held.until.max(until);
                        held.renew_at = renew_at;
                    }
                    // The child was started under a different grant and must stop when that one ends.
                    Some(held) => held.lost = true,
                    None => *held = Some(Held { token, until, renew_at, lost: false }),
                }
            }
            (Answer::Refused { .. }, Some(held)) => held.lost = true,
            (Answer::Refused { retry }, None) => self.next_try = now.saturating_add(retry.unwrap_or(self.limits.retry)),
            (Answer::Failed, Some(held)) => held.renew_at = now + self.limits.retry,
            (Answer::Failed, None) => self.next_try = now + self.limits.retry,
        }
    }

    fn lost(&mut self, token: u64) {
        let Some(held) = self.held.as_mut().filter(|held| held.token == token) else { return };
        held.lost = true;
        // Another instance may already be running, so there is no time for a graceful stop.
        self.kill();
    }

    fn kill(&mut self) {
        if matches!(self.child, Child::Running | Child::Stopping { .. }) {
            self.child = Child::Killed;
            self.actions.push(Action::Kill);
        }
    }

    fn decide(&mut self, now: Duration) {
        self.child(now);
        self.lease(now);
        // Restart under the current state of the lease.
        self.start(now);
        self.request(now);
    }

    fn child(&mut self, now: Duration) {
        let held_well = self.held.as_ref().is_some_and(|held| !held.lost);
        let in_time = self.stop_at().is_some_and(|at| now < at);
        if matches!(self.child, Child::Running) && (!held_well || !in_time || now < self.down_until) {
            self.child = Child::Stopping { since: now };
            self.actions.push(Action::Stop);
        }
        if matches!(self.child, Child::Stopping { .. }) && self.kill_at().is_none_or(|at| now >= at) {
            self.kill();
        }
    }

    fn lease(&mut self, now: Duration) {
        let Some(held) = &self.held else { return };
        if !matches!(self.child, Child::None) {
            return;
        }
        let (token, lost) = (held.token, held.lost);
        let over = now >= held.until;
        let stands_down = now < self.down_until;
        if !(lost || over || stands_down) {
            return;
        }
        self.held = None;
        self.pending = None;
        if lost {
            self.next_try = now.saturating_add(self.limits.retry);
        } else if stands_down {
            self.actions.push(Action::Release { token });
        }
    }

    fn start(&mut self, now: Duration) {
        let Some(held) = self.held.filter(|held| !held.lost) else { return };
        let in_time = self.stop_at().is_some_and(|at| now < at);
        if matches!(self.child, Child::None) && in_time && now >= self.next_start && now >= self.down_until {
            self.child = Child::Running;
            self.actions.push(Action::Start { token: held.token });
        }
    }

    fn request(&mut self, now: Duration) {
        if self.pending.take_if(|pending| now >= pending.sent.saturating_add(self.limits.answer)).is_some()
            && self.held.is_none()
        {
            self.next_try = now.saturating_add(self.limits.retry);
        }
        if self.pending.is_some() {
            return;
        }
        let request = self.next_request;
        let action = match &self.held {
            Some(held) if !held.lost && now >= held.renew_at => Action::Renew { request, token: held.token },
            None if matches!(self.child, Child::None) && now >= self.next_try && now >= self.down_until => {
                Action::Acquire { request }
            }
            _ => return,
        };
        self.next_request += 1;
        self.pending = Some(Pending { request, sent: now });
        self.actions.push(action);
    }
}

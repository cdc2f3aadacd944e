//! The kinds of probe, and the kubelet's events about probes and hooks.
//!
//! Pure. These events share the reasons `Unhealthy` and `Killing`, so nodes build their messages here, and readers
//! parse them here.

/// The message of the `Killing` event after a failed postStart hook.
pub const POST_START_FAILED: &str = "FailedPostStartHook";
const WILL_RESTART: &str = ", will be restarted";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProbeKind {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeKind {
    const ALL: [Self; 3] = [Self::Startup, Self::Readiness, Self::Liveness];

    /// The probe that an `Unhealthy` event is about. Its message begins with the [title](Self::title).
    pub fn of_unhealthy(message: &str) -> Option<Self> {
        let (title, _) = message.split_once(' ')?;
        Self::ALL.into_iter().find(|kind| kind.title() == title)
    }

    /// The probe that has caused a `Killing` event, if any has.
    pub fn of_killing(message: &str) -> Option<Self> {
        let container = message.split(' ').nth(1)?;
        let message = message.strip_suffix(WILL_RESTART).unwrap_or(message);
        Self::ALL.into_iter().find(|kind| kind.killing(container, false) == message)
    }

    /// As in events: `Liveness probe failed: ...`.
    pub fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }

    /// The message of the `Killing` event for a container that has failed this probe.
    pub fn killing(self, container: &str, will_restart: bool) -> String {
        let fate = if will_restart { WILL_RESTART } else { "" };
        format!("Container {container} failed {} probe{fate}", self.title().to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_probes_own_events_name_it() {
        for kind in ProbeKind::ALL {
            assert_eq!(ProbeKind::of_killing(&kind.killing("c", true)), Some(kind));
            assert_eq!(ProbeKind::of_killing(&kind.killing("c", false)), Some(kind));
            assert_eq!(ProbeKind::of_unhealthy(&format!("{} probe failed: Startup", kind.title())), Some(kind));
        }

        for other in ["Stopping container probe", "Container liveness-probe definition changed", POST_START_FAILED] {
            assert_eq!((ProbeKind::of_killing(other), ProbeKind::of_unhealthy(other)), (None, None));
        }
    }
}

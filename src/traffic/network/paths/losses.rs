//! Counts the consecutive lost probes of one path. Pure.

/// Its methods take two limits: for a path that has never worked, and for one that has.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Losses {
    count: u32,
    has_worked: bool,
}

impl Losses {
    pub fn record(&mut self, has_arrived: bool) {
        self.count = if has_arrived { 0 } else { self.count.saturating_add(1) };
        self.has_worked |= has_arrived;
    }

    pub fn has_worked(self) -> bool {
        self.has_worked
    }

    pub fn has_failed(self, limits: [u32; 2]) -> bool {
        self.count >= limits[usize::from(self.has_worked)]
    }

    pub fn is_in_doubt(self, limits: [u32; 2]) -> bool {
        self.count > 0 && !self.has_failed(limits)
    }
}

//! The released interface of the virtual IP, on top of [`FloatingIp`]. Phalanx itself does not use it.
use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use super::floating::remove;
use super::{FloatingHolder, FloatingIp, Purpose, is_answered};

/// An address that this machine is able to hold. Dropping it removes the address from the interface.
pub struct VirtualIp {
    floating: FloatingIp,
    address: Ipv4Addr,
    is_held: AtomicBool,
}

impl VirtualIp {
    /// Checks that this machine can hold `address`, without taking it.
    ///
    /// # Errors
    /// The address is the machine's own or on none of its networks, or the user may not send ARP.
    pub fn open(address: Ipv4Addr) -> io::Result<Self> {
        // Nothing serves port 0, so a silent holder loses the address at once.
        let floating = FloatingIp::open(address, Purpose::Api(0)).map_err(io::Error::other)?;
        Ok(Self { floating, address, is_held: AtomicBool::new(false) })
    }

    /// Returns whether another machine answers for the address.
    pub async fn is_in_use(&self) -> bool {
        is_answered(self.address).await
    }

    /// Takes and releases the address, and reports each change to `held`. It moves within seconds to a server for which
    /// `leads` returns true. `turn` is a number that differs between servers.
    ///
    /// # Errors
    /// The interface is down or gone.
    pub async fn hold(self, turn: u32, leads: impl Fn() -> bool, held: impl Fn(bool)) -> io::Result<Infallible> {
        const TURNS: u32 = 7;

        let is_held = &self.is_held;
        let changed = move |holder| {
            let holds = holder == FloatingHolder::ThisServer;
            if is_held.swap(holds, Ordering::Relaxed) != holds {
                held(holds);
            }
        };
        self.floating.hold(|| (turn % TURNS).into(), leads, changed, pending()).await.map_err(io::Error::other)?;
        pending().await
    }
}

impl Drop for VirtualIp {
    fn drop(&mut self) {
        if *self.is_held.get_mut() {
            // If this fails, the address expires.
            let _ = remove(self.address);
        }
    }
}

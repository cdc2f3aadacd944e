//! The hello exchange, which decides whether a connection is accepted. Pure; the endpoint calls it under the peer's
//! lock.
//!
//! ```text
//!  dialer                                   acceptor
//!    ├── TLS, both certificates ───────────────┤   the dialer has checked the acceptor's name,
//!    ├── Hello(versions, cluster, node, boot) ►│   the acceptor reads the dialer's name from its certificate
//!    │◄──────────── Welcome(version, .., boot) ┤   up here when sent, there when read
//!    │          or close(code, one clear line) ┤
//! ```
//!
//! When two nodes dial each other at once, the dial from the node with the smaller name wins. That node, whose own
//! hello is in flight, refuses the other dial with `DUPLICATE`.
//!
//! A hello from a connected peer replaces the link only if its sender had that link and lost it, since the hello could
//! also have been in flight while the link came up. To distinguish these cases, dials are numbered, and each hello
//! names the last dial that its sender accepted from the other side.

use serde::{Deserialize, Serialize};

use crate::{event::Refusal, frame::PROTOCOL_VERSION_MIN};

/// First frame of the dialer. Fields are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) version_min: u8,
    pub(crate) version_max: u8,
    pub(crate) cluster: String,
    pub(crate) node: String,
    pub(crate) incarnation: u64,
    /// The number of this dial. It starts at 1 and increases within an incarnation.
    pub(crate) dial: u64,
    /// The incarnation and number of the last dial that the dialer accepted from the acceptor.
    pub(crate) accepted: (u64, u64),
    /// See [`Gate`](crate::Gate). The endpoint fills it in.
    #[serde(default)]
    pub(crate) epoch: u64,
}

/// First frame of the acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) version: u8,
    pub(crate) cluster: String,
    pub(crate) node: String,
    pub(crate) incarnation: u64,
    /// See [`Gate`](crate::Gate). The endpoint fills it in.
    #[serde(default)]
    pub(crate) epoch: u64,
}

/// This node's identity in the hello.
#[derive(Clone, Debug)]
pub(crate) struct Me {
    pub(crate) cluster: String,
    pub(crate) node: crate::NodeName,
    pub(crate) incarnation: u64,
    /// The newest protocol version to offer.
    pub(crate) protocol_max: u8,
}

/// The current state of the peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct View {
    /// Newest incarnation seen.
    pub(crate) newest: Option<u64>,
    /// Whether this node's own hello to the peer is in flight.
    pub(crate) hello_sent: bool,
    /// The current link.
    pub(crate) up: Option<Origin>,
    /// The incarnation and number of the last dial accepted from the peer.
    pub(crate) accepted: (u64, u64),
}

/// The dial that created a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) dialed_by_us: bool,
    /// The dial's number, as assigned by the dialer.
    pub(crate) dial: u64,
}

/// What to do with a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Accept the connection and replace any older one.
    Accept(Welcome),
    /// A better link exists, or this node's own dial wins. This is not an error.
    Duplicate,
    Refuse(Refusal),
}

impl Me {
    /// Returns the hello for the dial with this number.
    pub(crate) fn hello(&self, dial: u64, view: View) -> Hello {
        Hello {
            version_min: PROTOCOL_VERSION_MIN,
            version_max: self.protocol_max,
            cluster: self.cluster.clone(),
            node: self.node.to_string(),
            incarnation: self.incarnation,
            dial,
            accepted: view.accepted,
            epoch: 0,
        }
    }

    /// The acceptor's decision; `certified` is the name in the dialer's verified certificate.
    pub(crate) fn check_hello(&self, certified: &str, hello: &Hello, view: View) -> Verdict {
        if let Err(refusal) = self.check(certified, &hello.cluster, &hello.node) {
            return Verdict::Refuse(refusal);
        }
        let version = hello.version_max.min(self.protocol_max);
        if version < hello.version_min.max(PROTOCOL_VERSION_MIN) {
            return Verdict::Refuse(Refusal::Version {
                our_min: PROTOCOL_VERSION_MIN,
                our_max: self.protocol_max,
                their_min: hello.version_min,
                their_max: hello.version_max,
            });
        }
        if let Err(refusal) = check_incarnation(hello.incarnation, view.newest) {
            return Verdict::Refuse(refusal);
        }
        let ours_wins = view.hello_sent && *self.node < *hello.node;
        if ours_wins || self.is_late(hello, view) {
            return Verdict::Duplicate;
        }
        Verdict::Accept(Welcome {
            version,
            cluster: self.cluster.clone(),
            node: self.node.to_string(),
            incarnation: self.incarnation,
            epoch: 0,
        })
    }

    /// The dialer's decision. `dialed` is the name that it dialed, which TLS has verified.
    pub(crate) fn check_welcome(&self, dialed: &str, welcome: &Welcome, view: View) -> Result<(), Refusal> {
        self.check(dialed, &welcome.cluster, &welcome.node)?;
        if !(PROTOCOL_VERSION_MIN..=self.protocol_max).contains(&welcome.version) {
            return Err(Refusal::Version {
                our_min: PROTOCOL_VERSION_MIN,
                our_max: self.protocol_max,
                their_min: welcome.version,
                their_max: welcome.version,
            });
        }
        check_incarnation(welcome.incarnation, view.newest)
    }

    /// Returns whether the hello was sent before its sender knew about the current link.
    fn is_late(&self, hello: &Hello, view: View) -> bool {
        match view.up {
            // A different incarnation cannot know this link, whatever it claims.
            _ if view.newest != Some(hello.incarnation) => false,
            None => false,
            Some(up) if up.dialed_by_us => hello.accepted < (self.incarnation, up.dial),
            // Of two dials from the same node, the later one wins.
            Some(up) => hello.dial <= up.dial,
        }
    }

    fn check(&self, expected: &str, cluster: &str, node: &str) -> Result<(), Refusal> {
        if cluster != self.cluster {
            return Err(Refusal::Cluster { ours: self.cluster.clone(), theirs: cluster.into() });
        }
        if node != expected || node == &*self.node {
            return Err(Refusal::Name {
                expected: if node == &*self.node {
                    format!("a node other than {}", self.node)
                } else {
                    expected.into()
                },
                claimed: node.into(),
            });
        }
        Ok(())
    }
}

fn check_incarnation(theirs: u64, newest: Option<u64>) -> Result<(), Refusal> {
    match newest {
        Some(newest) if theirs < newest => Err(Refusal::StaleIncarnation { theirs, newest }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;

//! The settings of an embedded member: read from a file or the environment, and validated before anything starts.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use phalanx_security::JoinToken;
use phalanx_sharding::{LEASE_MAX, LEASE_MIN};
use serde::Deserialize;

use super::app::ActorLimits;
use super::member::Role;
use super::member_error::MemberError;
use phalanx_local::layout::NodeDir;
use phalanx_membership::addresses::{TRANSPORT_PORT, is_of_another_machine};
use phalanx_membership::check_name;

/// The minimum length of the shared secret.
const SECRET_BYTES_MIN: usize = 16;
/// The maximum number of listed peers, which all become voting servers.
const PEERS_MAX: usize = 7;
const START_TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_secs(30);

/// The settings of a [`Member`](super::Member), for [`MemberBuilder::settings`](super::MemberBuilder::settings).
///
/// Each field is documented at the builder's method of the same name. The type can also be a field of the program's own
/// configuration. Unknown fields are rejected.
///
/// ```yaml
/// dir: /var/lib/shop
/// peers: [a:7443, b:7443, c:7443]
/// secret_file: /etc/shop/secret
/// ```
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct MemberSettings {
    /// The node's name.
    pub name: Option<String>,
    /// The directory for the node's state.
    pub dir: Option<PathBuf>,
    /// `server` or `agent`.
    pub role: Option<Role>,
    /// `IP:PORT` for connections from other nodes.
    pub listen: Option<String>,
    /// `IP:PORT` of the Kubernetes API.
    pub api: Option<String>,
    /// The IP address at which other nodes reach this one.
    pub advertise: Option<String>,
    /// A join token.
    pub join: Option<String>,
    /// `HOST:PORT` of each initial server.
    pub peers: Vec<String>,
    /// The secret that the peers share.
    pub secret: Option<String>,
    /// A file that contains the secret.
    pub secret_file: Option<PathBuf>,
    /// The cluster's name.
    pub cluster: Option<String>,
    /// The lease of this member's actors, in milliseconds.
    pub actor_lease_ms: Option<u64>,
    /// How long a handler may block its thread, in milliseconds.
    pub actor_block_limit_ms: Option<u64>,
    /// How much state all actors may keep in the built-in store, in bytes.
    pub actor_state_quota: Option<u64>,
    /// The timeout of the start, in milliseconds.
    pub start_timeout_ms: Option<u64>,
    /// The time that tasks have to stop at a shutdown, in milliseconds.
    pub shutdown_grace_ms: Option<u64>,
}

/// Validated settings, with their defaults.
pub(super) struct Checked {
    pub name: String,
    pub dir: NodeDir,
    pub role: Role,
    pub listen: Option<SocketAddr>,
    pub api: Option<SocketAddr>,
    pub advertise: Option<IpAddr>,
    pub join: Option<JoinToken>,
    /// Sorted, without duplicates.
    pub peers: Vec<String>,
    /// Set if and only if there are peers. `listen` is then set too.
    pub secret: Option<String>,
    pub cluster: String,
    pub actor_limits: ActorLimits,
    pub start_timeout: Duration,
    pub shutdown_grace: Duration,
}

impl MemberSettings {
    /// Reads a YAML or JSON file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or has an unknown or mistyped field.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, MemberError> {
        let path = path.as_ref();
        phalanx_yaml::read(&read(path)?).map_err(|error| invalid(format!("{}: {error}", path.display())))
    }

    /// Reads the environment variables that are named after the fields. With the prefix `SHOP`, these are `SHOP_NAME`,
    /// `SHOP_PEERS` (separated by commas), `SHOP_SECRET_FILE`, and so on. Empty variables count as unset, and other
    /// variables with the prefix are left to the program.
    ///
    /// # Errors
    /// Fails if a role or a number is invalid.
    pub fn from_env(prefix: &str) -> Result<Self, MemberError> {
        Self::from_variables(prefix, |name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))
    }

    fn from_variables(prefix: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self, MemberError> {
        let name = |field: &str| format!("{}_{field}", prefix.trim_end_matches('_'));
        let text = |field: &str| variable(&name(field)).filter(|value| !value.is_empty());
        let number = |field: &str| {
            let without_unit = field.trim_end_matches("_MS");
            if text(field).is_none() && text(without_unit).is_some() {
                tracing::warn!("{} is not a setting of the member; did you mean {}?", name(without_unit), name(field));
            }
            parse::<u64>(&name(field), text(field), "a number of milliseconds")
        };
        let peers = text("PEERS").unwrap_or_default();
        Ok(Self {
            name: text("NAME"),
            dir: text("DIR").map(PathBuf::from),
            role: match text("ROLE").as_deref() {
                None => None,
                Some("server") => Some(Role::Server),
                Some("agent") => Some(Role::Agent),
                Some(other) => return Err(invalid(format!("{} must be server or agent, not {other:?}", name("ROLE")))),
            },
            listen: text("LISTEN"),
            api: text("API"),
            advertise: text("ADVERTISE"),
            join: text("JOIN"),
            peers: peers.split(',').map(str::trim).filter(|peer| !peer.is_empty()).map(str::to_owned).collect(),
            secret: text("SECRET"),
            secret_file: text("SECRET_FILE").map(PathBuf::from),
            cluster: text("CLUSTER"),
            actor_lease_ms: number("ACTOR_LEASE_MS")?,
            actor_block_limit_ms: number("ACTOR_BLOCK_LIMIT_MS")?,
            actor_state_quota: parse(&name("ACTOR_STATE_QUOTA"), text("ACTOR_STATE_QUOTA"), "a number of bytes")?,
            start_timeout_ms: number("START_TIMEOUT_MS")?,
            shutdown_grace_ms: number("SHUTDOWN_GRACE_MS")?,
        })
    }

    /// Fills the unset fields from `earlier`.
    pub(super) fn or(self, earlier: Self) -> Self {
        let (secret, secret_file) = match (self.secret, self.secret_file) {
            (None, None) => (earlier.secret, earlier.secret_file),
            own => own,
        };
        Self {
            name: self.name.or(earlier.name),
            dir: self.dir.or(earlier.dir),
            role: self.role.or(earlier.role),
            listen: self.listen.or(earlier.listen),
            api: self.api.or(earlier.api),
            advertise: self.advertise.or(earlier.advertise),
            join: self.join.or(earlier.join),
            peers: if self.peers.is_empty() { earlier.peers } else { self.peers },
            secret,
            secret_file,
            cluster: self.cluster.or(earlier.cluster),
            actor_lease_ms: self.actor_lease_ms.or(earlier.actor_lease_ms),
            actor_block_limit_ms: self.actor_block_limit_ms.or(earlier.actor_block_limit_ms),
            actor_state_quota: self.actor_state_quota.or(earlier.actor_state_quota),
            start_timeout_ms: self.start_timeout_ms.or(earlier.start_timeout_ms),
            shutdown_grace_ms: self.shutdown_grace_ms.or(earlier.shutdown_grace_ms),
        }
    }

    pub(super) fn check(self) -> Result<Checked, MemberError> {
        let dir = self.dir.ok_or_else(|| invalid("set `dir`, the directory for this member's state"))?;
        let dir = NodeDir(std::path::absolute(&dir).map_err(|error| invalid(format!("`dir` {dir:?}: {error}")))?);
        let known = dir.known().ok().flatten().map(|file| file.member);
        // A copied directory must not take over the node of its original.
        let recorded = known.as_ref().filter(|_| !is_of_another_machine(&dir)).map(|member| member.name.clone());
        let name = self.name.or(recorded).unwrap_or_else(host_name);
        check_name(&name).map_err(|error| invalid(format!("{error}; set `name`")))?;
        let cluster = self.cluster.unwrap_or_else(|| "phalanx".into());
        check_name(&cluster).map_err(|_| invalid(format!("`cluster` {cluster:?}: use 1 to 63 of a-z, 0-9 and -")))?;
        let role = match (self.role, known.as_ref().map(Role::of)) {
            (Some(wanted), Some(found)) if wanted != found => {
                return Err(invalid(format!("{name} has joined with another role; omit `role`, or use a new `dir`")));
            }
            (wanted, found) => wanted.or(found).unwrap_or(Role::Server),
        };
        if role == Role::Witness {
            return Err(invalid("a program cannot be a witness; run `phalanx server --witness` instead"));
        }

        let secret = match (self.secret, self.secret_file) {
            (Some(_), Some(_)) => return Err(invalid("set either `secret` or `secret_file`, not both")),
            (None, Some(path)) => Some(read(&path)?),
            (secret, None) => secret,
        };
        let secret = secret.map(|secret| phalanx_yaml::plain(&secret).trim().to_owned());
        if secret.as_ref().is_some_and(|secret| secret.len() < SECRET_BYTES_MIN) {
            let why =
                format!("the secret has fewer than {SECRET_BYTES_MIN} bytes; create one with `openssl rand -hex 32`");
            return Err(invalid(why));
        }
        let peers = sorted_peers(&self.peers)?;
        if peers.is_empty() == secret.is_some() {
            return Err(invalid("`peers` and `secret` must be set together"));
        }
        let join = self.join.map(|token| JoinToken::parse(token.trim())).transpose();
        let join = join.map_err(|error| invalid(format!("`join`: {error}")))?;
        if role == Role::Agent && known.is_none() && join.is_none() && peers.is_empty() {
            return Err(invalid("an agent cannot found a cluster; set `join`, or `peers` and `secret`"));
        }
        let listen = parse("`listen`", self.listen, "IP:PORT, such as 0.0.0.0:7443")?;
        let founds = peers.is_empty() && join.is_none() && matches!(dir.known(), Ok(None));
        if founds && listen.is_some_and(can_be_listed) {
            return Err(invalid(format!(
                "{name} has `listen`, but neither `peers` nor `join`, so it would found a cluster of its own; set `peers` \
                 and `secret`, or `join`. The first server of a cluster that grows later lists only itself in `peers`"
            )));
        }
        let default = secret.as_ref().map(|_| SocketAddr::from((Ipv4Addr::UNSPECIFIED, TRANSPORT_PORT)));
        let listen = listen.or(default);
        if listen.is_some_and(|listen| listen.is_ipv4())
            && let Some(peer) = peers.iter().find(|peer| peer.starts_with('['))
        {
            return Err(invalid(format!(
                "the peer {peer} has an IPv6 address; set `listen` to one, such as [::]:7443"
            )));
        }

        let defaults = ActorLimits::default();
        let grace = self.shutdown_grace_ms.map_or(SHUTDOWN_GRACE, Duration::from_millis);
        let lease = self.actor_lease_ms.map_or(defaults.lease, Duration::from_millis);
        if !(LEASE_MIN..=LEASE_MAX).contains(&lease) {
            return Err(invalid(format!("the actors' lease must be {LEASE_MIN:?} to {LEASE_MAX:?}, not {lease:?}")));
        }
        let block_limit = self.actor_block_limit_ms.map_or(defaults.block_limit, Duration::from_millis);
        if block_limit.is_zero() {
            return Err(invalid("`actor_block_limit_ms` must be greater than zero"));
        }
        let state_quota = self.actor_state_quota.unwrap_or(defaults.state_quota);

        Ok(Checked {
            name,
            dir,
            role,
            listen,
            api: parse("`api`", self.api, "IP:PORT, such as 0.0.0.0:6443")?,
            advertise: parse("`advertise`", self.advertise, "an IP address without a port")?,
            join,
            peers,
            secret,
            cluster,
            actor_limits: ActorLimits { lease, grace, block_limit, state_quota, ..defaults },
            start_timeout: self.start_timeout_ms.map_or(START_TIMEOUT, Duration::from_millis),
            shutdown_grace: grace,
        })
    }
}

impl fmt::Debug for MemberSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberSettings")
            .field("name", &self.name)
            .field("dir", &self.dir)
            .field("role", &self.role)
            .field("listen", &self.listen)
            .field("api", &self.api)
            .field("advertise", &self.advertise)
            .field("join", &self.join.as_ref().map(|_| "<redacted>"))
            .field("peers", &self.peers)
            .field("secret", &self.secret.as_ref().map(|_| "<redacted>"))
            .field("secret_file", &self.secret_file)
            .field("cluster", &self.cluster)
            .field("actor_lease_ms", &self.actor_lease_ms)
            .field("actor_block_limit_ms", &self.actor_block_limit_ms)
            .field("actor_state_quota", &self.actor_state_quota)
            .field("start_timeout_ms", &self.start_timeout_ms)
            .field("shutdown_grace_ms", &self.shutdown_grace_ms)
            .finish()
    }
}

/// Returns whether other members could have this address among their peers.
pub(super) fn can_be_listed(listen: SocketAddr) -> bool {
    listen.port() != 0
}

fn sorted_peers(given: &[String]) -> Result<Vec<String>, MemberError> {
    let mut peers: Vec<String> = given.iter().map(|peer| peer.trim().to_ascii_lowercase()).collect();
    peers.sort();
    peers.dedup();
    let is_valid = |peer: &str| {
        peer.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p != 0))
    };
    if let Some(peer) = peers.iter().find(|peer| !is_valid(peer)) {
        return Err(invalid(format!("each of `peers` must be HOST:PORT, such as a.example.org:7443, not {peer:?}")));
    }
    if peers.len() > PEERS_MAX {
        return Err(invalid(format!("list at most {PEERS_MAX} `peers`; other machines join without being listed")));
    }
    Ok(peers)
}

fn parse<T: FromStr>(setting: &str, text: Option<String>, expected: &str) -> Result<Option<T>, MemberError> {
    let parse = |text: String| text.parse().map_err(|_| invalid(format!("{setting} must be {expected}, not {text:?}")));
    text.map(parse).transpose()
}

fn read(path: &Path) -> Result<String, MemberError> {
    phalanx_yaml::file(path).map_err(|error| invalid(format!("cannot read {}: {error}", path.display())))
}

/// Returns the host name without its domain.
fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
    name.split('.').next().unwrap_or_default().to_owned()
}

fn invalid(why: impl Into<String>) -> MemberError {
    MemberError::Invalid(why.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_overrides_a_file_and_secrets_are_not_printed() {
        let file: MemberSettings = phalanx_yaml::read("{name: a, dir: state, secret_file: absent}").expect("valid");
        let variables = [("SHOP_PEERS", "B:2, a:1"), ("SHOP_SECRET", "0123456789abcdef"), ("SHOP_NAME", "")];
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).into());
        let settings = MemberSettings::from_variables("SHOP", variable).expect("valid").or(file);
        assert!(!format!("{settings:?}").contains("0123"));
        let checked = settings.check().expect("valid");
        assert_eq!((checked.name.as_str(), checked.peers.join(",").as_str()), ("a", "a:1,b:2"));
    }

    #[test]
    fn a_secret_file_gives_the_same_secret_in_any_encoding() {
        const SECRET: &str = "0123456789abcdef";
        let dir = tempfile::tempdir().expect("tempdir");
        let (path, marked) = (dir.path().join("secret"), format!("\u{feff}{SECRET}\r\n"));
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [SECRET.into(), marked.into_bytes(), utf16] {
            std::fs::write::<_, Vec<u8>>(&path, bytes).expect("written");
            let mut settings: MemberSettings =
                phalanx_yaml::read("{name: a, dir: state, peers: ['a:1']}").expect("valid");
            settings.secret_file = Some(path.clone());
            assert_eq!(settings.check().expect("valid").secret.as_deref(), Some(SECRET));
        }
    }

    #[test]
    fn invalid_settings_are_rejected_by_name() {
        assert!(phalanx_yaml::read::<MemberSettings>("peer: a:1").is_err());
        for (fields, expected) in [
            ("peers: ['a:1'], secret: short", "openssl rand"),
            ("peers: ['a:1']", "set together"),
            ("peers: [a], secret: abcdefghijklmnop", "HOST:PORT"),
            ("peers: ['[fd00::1]:1'], secret: abcdefghijklmnop", "set `listen`"),
            ("actor_block_limit_ms: 0", "greater than zero"),
            ("role: agent", "cannot found"),
            ("listen: '0.0.0.0:7443'", "neither `peers` nor `join`"),
            ("listen: nowhere", "`listen` must be"),
        ] {
            let text = format!("{{name: a, dir: state, {fields}}}");
            let settings: MemberSettings = phalanx_yaml::read(&text).expect("well-formed");
            let Err(error) = settings.check() else { panic!("{fields} was accepted") };
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}

//! DRBD 8.4, through `drbdsetup`. Version 9 has other commands, and needs another file like this.
//!
//! The kernel has all the state. A resource's name identifies its volume, copy and attachment, and its shared secret
//! the attachment that may connect. So an agent that restarts finds both again, and a reboot ends both.

use std::fs;
use std::net::SocketAddrV4;
use std::time::Duration;

use phalanx_api::replication::FIRST_PORT;
use ring::hmac;
use tokio::time::{sleep, timeout};

use super::file::CopyFile;
use super::{DriverError, Program, QUICK};
use crate::protocol::Route;
use crate::rules::{Disk, Link, Status};

pub(super) const TESTED: &str = "8.4.11";
const DRBDSETUP: Program = Program("drbdsetup", "drbd-utils");
pub(super) const DRBDMETA: Program = Program("drbdmeta", "drbd-utils");
const MODPROBE: Program = Program("modprobe", "kmod");

const STATES: &str = "/proc/drbd";
/// The kernel calls this program for each event. Its exit code 0 keeps writes frozen, and lets a resync begin.
const HELPER_SETTING: &str = "/sys/module/drbd/parameters/usermode_helper";
const HELPER: &str = "/bin/true";
const PREFIX: &str = "phalanx.";
const FIRST_MINOR: u16 = 1_000;
const DETACH_POLL: Duration = Duration::from_millis(50);

/// Makes a primary freeze its writes when the link to a current peer breaks.
const FENCING: &str = "--fencing=resource-and-stonith";
const DISK_OPTIONS: [&str; 4] = [FENCING, "--on-io-error=detach", "--c-min-rate=20M", "--c-fill-target=1M"];
/// A dead peer is noticed within two seconds, and one whose disk hangs within four.
const NET_OPTIONS: [&str; 9] = [
    "--protocol=C",
    "--ping-int=1",
    "--ping-timeout=10",
    "--timeout=20",
    "--ko-count=2",
    "--connect-int=2",
    "--socket-check-timeout=1",
    "--csums-alg=md5",
    "--cram-hmac-alg=sha256",
];

/// Loads the module, and fails unless this machine can hold copies.
pub(crate) async fn prepare() -> Result<(), DriverError> {
    if !rustix::process::geteuid().is_root() || phalanx_sys::is_rootless() {
        return Err(DriverError::NotRoot);
    }
    if fs::metadata(STATES).is_err() {
        MODPROBE.run_quickly(&["drbd"]).await.map_err(|_| DriverError::NoModule)?;
    }

    let states = fs::read_to_string(STATES).map_err(DriverError::at(STATES.as_ref()))?;
    let version = states.split_whitespace().nth(1).unwrap_or_default();
    if version != TESTED {
        return Err(DriverError::Untested(version.to_owned()));
    }

    let listing = DRBDSETUP.run_quickly(&["show", "all"]).await?;
    let helper = fs::read_to_string(HELPER_SETTING).map_err(DriverError::at(HELPER_SETTING.as_ref()))?;
    if helper.trim() == HELPER {
        return Ok(());
    }
    if sections(&listing).count() > parse_resources(&listing).len() {
        return Err(DriverError::Shared);
    }
    fs::write(HELPER_SETTING, HELPER).map_err(DriverError::at(HELPER_SETTING.as_ref()))
}

/// The resources of all of Phalanx's volumes on this machine.
pub(crate) async fn resources() -> Result<Vec<Resource>, DriverError> {
    if fs::metadata(STATES).is_err() {
        return Ok(Vec::new());
    }
    Ok(parse_resources(&DRBDSETUP.run_quickly(&["show", "all"]).await?))
}

/// Gives a copy to the kernel, as a new attachment.
pub(crate) async fn attach(file: &CopyFile, slot: u16) -> Result<(), DriverError> {
    let name = format!("{PREFIX}{}.{}.{}", file.volume, file.id, hex::encode(rand::random::<[u8; 8]>()));
    let minor = minor(slot);
    let backing = file.open_loop().await?;

    DRBDSETUP.run_quickly(&["new-resource", &name]).await?;
    let attached = async {
        DRBDSETUP.run_quickly(&["new-minor", &name, &minor, "0"]).await?;
        DRBDMETA.run_quickly(&[&minor, "v08", &backing, "internal", "apply-al"]).await?;
        DRBDSETUP.run_quickly(&[&["attach", &minor, &backing, &backing, "internal"], &DISK_OPTIONS[..]].concat()).await
    };
    if let Err(error) = attached.await {
        DRBDSETUP.run_quickly(&["down", &name]).await?;
        return Err(error);
    }
    Ok(())
}

pub(super) fn minor(slot: u16) -> String {
    (FIRST_MINOR + slot).to_string()
}

/// One attachment of a copy. It contains a secret, so it does not implement `Debug`.
#[derive(Clone, Default)]
pub(crate) struct Resource {
    pub volume: String,
    pub copy: String,
    pub attachment: String,
    /// `None` if an agent has ended while it created the resource.
    pub slot: Option<u16>,
    pub is_armed: bool,
    secret: String,
    own: Option<SocketAddrV4>,
    peer: Option<SocketAddrV4>,
}

impl Resource {
    /// It does not block, whatever the state of the device.
    pub fn status(&self) -> Result<Status, DriverError> {
        let states = fs::read_to_string(STATES).map_err(DriverError::at(STATES.as_ref()))?;
        Ok(parse_status(&states, &self.minor()))
    }

    pub fn bytes(&self) -> u64 {
        let sectors = fs::read_to_string(format!("/sys/block/drbd{}/size", self.minor())).unwrap_or_default();
        sectors.trim().parse::<u64>().unwrap_or(0) * 512
    }

    pub fn device(&self) -> String {
        format!("/dev/drbd{}", self.minor())
    }

    /// The attachment that may connect, unless the link was made for another route. Without a route, nothing better can
    /// be made, so the link stays.
    pub fn partner(&self, route: Option<&Route>) -> Option<String> {
        let (attachment, _) = self.secret.split_once('-')?;
        route.is_none_or(|route| self.secret == shared_secret(route, attachment)).then(|| attachment.to_owned())
    }

    pub async fn connect(&self, route: &Route, attachment: &str) -> Result<(), DriverError> {
        let port = FIRST_PORT + self.slot.unwrap_or_default();
        let [own, peer] = [route.own, route.peer].map(|ip| SocketAddrV4::new(ip, port).to_string());
        let secret = format!("--shared-secret={}", shared_secret(route, attachment));
        let name = self.name();
        let arguments = [&["connect", &name, &own, &peer, &secret], &NET_OPTIONS[..]].concat();
        DRBDSETUP.run_quickly(&arguments).await.map(drop)
    }

    /// It is forced, because DRBD would otherwise mark the standby as outdated, and let the primary go on.
    pub async fn disconnect(&self) -> Result<(), DriverError> {
        let Some((own, peer)) = self.own.zip(self.peer) else { return Ok(()) };

        let ended = DRBDSETUP.run_quickly(&["disconnect", &own.to_string(), &peer.to_string(), "--force"]).await;
        // DRBD may have given up by itself.
        if self.status()?.link == Link::Off { Ok(()) } else { ended.map(drop) }
    }

    pub async fn initialize(&self) -> Result<(), DriverError> {
        self.run("new-current-uuid", &["--clear-bitmap"]).await
    }

    pub async fn promote(&self) -> Result<(), DriverError> {
        self.run("primary", &[]).await
    }

    /// The record has already fenced the peer. Unlike `--force`, this still refuses an incomplete copy.
    pub async fn promote_alone(&self) -> Result<(), DriverError> {
        self.arm(false).await?;
        self.promote().await
    }

    pub async fn demote(&self) -> Result<(), DriverError> {
        self.run("secondary", &[]).await
    }

    /// It neither thaws a device, nor waits for its writes.
    pub async fn arm(&self, is_armed: bool) -> Result<(), DriverError> {
        self.run("disk-options", &[if is_armed { FENCING } else { "--fencing=dont-care" }]).await
    }

    /// Frozen writes are then reported as successful, even without a disk.
    pub async fn thaw(&self) -> Result<(), DriverError> {
        self.run("resume-io", &[]).await
    }

    /// Only for a standby, like [`Resource::resize`]. It gets the blocks whose checksums differ.
    pub async fn compare(&self) -> Result<(), DriverError> {
        self.run("invalidate", &[]).await
    }

    pub async fn resize(&self) -> Result<(), DriverError> {
        self.run("resize", &[]).await
    }

    /// Keeps `fstrim` from giving the copy's reserved space away.
    pub fn forbid_discards(&self) -> Result<(), DriverError> {
        let path = format!("/sys/block/drbd{}/queue/discard_max_bytes", self.minor());
        match fs::read_to_string(&path).map_err(DriverError::at(path.as_ref()))?.trim() {
            "0" => Ok(()),
            _ => fs::write(&path, "0").map_err(DriverError::at(path.as_ref())),
        }
    }

    /// Takes the disk away, so that no later write can change the copy.
    pub async fn detach(&self) -> Result<(), DriverError> {
        if !self.has_disk() {
            return Ok(());
        }
        self.run("detach", &["--force"]).await?;

        let detached = async {
            while self.has_disk() {
                sleep(DETACH_POLL).await;
            }
        };
        timeout(QUICK, detached).await.map_err(|_| DriverError::Stalled("`drbdsetup detach`".to_owned()))
    }

    pub async fn remove(&self) -> Result<(), DriverError> {
        DRBDSETUP.run_quickly(&["down", &self.name()]).await.map(drop)
    }

    /// A disk that has failed is still in use until it is `Diskless`.
    fn has_disk(&self) -> bool {
        let states = fs::read_to_string(STATES).unwrap_or_default();
        !matches!(field(&states, &self.minor(), "ds:").0, "" | "Diskless")
    }

    async fn run(&self, command: &str, options: &[&str]) -> Result<(), DriverError> {
        DRBDSETUP.run_quickly(&[&[command, &self.minor()], options].concat()).await.map(drop)
    }

    fn name(&self) -> String {
        format!("{PREFIX}{}.{}.{}", self.volume, self.copy, self.attachment)
    }

    fn minor(&self) -> String {
        self.slot.map(minor).unwrap_or_default()
    }
}

/// DRBD accepts any peer that has this secret, and it may have 63 characters.
fn shared_secret(route: &Route, attachment: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &route.secret), attachment.as_bytes());
    format!("{attachment}-{}", hex::encode(&tag.as_ref()[..20]))
}

/// The text of each resource in the output of `drbdsetup show`, from its name on.
fn sections(listing: &str) -> impl Iterator<Item = &str> {
    listing.strip_prefix("resource ").into_iter().flat_map(|rest| rest.split("\nresource "))
}

fn parse_resources(listing: &str) -> Vec<Resource> {
    let parse = |section: &str| {
        let words: Vec<&str> = section.split_whitespace().map(|word| word.trim_matches(['"', ';'])).collect();
        let after = |key: &'static str| words.iter().skip_while(move |word| **word != key).skip(1).copied();
        let address = |host: &'static str| after(host).find_map(|word| word.parse().ok());

        let [attachment, copy, volume] = words.first()?.strip_prefix(PREFIX)?.rsplitn(3, '.').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some(Resource {
            volume: volume.to_owned(),
            copy: copy.to_owned(),
            attachment: attachment.to_owned(),
            slot: after("minor").next().and_then(|minor| minor.parse::<u16>().ok()?.checked_sub(FIRST_MINOR)),
            is_armed: after("fencing").next() == Some("resource-and-stonith"),
            secret: after("shared-secret").next().unwrap_or_default().to_owned(),
            own: address("_this_host"),
            peer: address("_remote_host"),
        })
    };
    sections(listing).filter_map(parse).collect()
}

/// The words of a device's line in `/proc/drbd`.
fn words<'a>(states: &'a str, minor: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let line = states.lines().find_map(|line| line.trim_start().strip_prefix(minor)?.strip_prefix(": cs"));
    line.unwrap_or_default().split_whitespace()
}

/// This node's and the peer's half of a field. Both are empty for a device without any configuration.
fn field<'a>(states: &'a str, minor: &str, key: &str) -> (&'a str, &'a str) {
    words(states, minor).find_map(|word| word.strip_prefix(key)?.split_once('/')).unwrap_or_default()
}

fn parse_status(states: &str, minor: &str) -> Status {
    let disk = |name: &str| match name {
        "" | "Diskless" | "Failed" => Disk::Failed,
        "Inconsistent" | "Outdated" => Disk::Incomplete,
        "Consistent" => Disk::Consistent,
        "UpToDate" => Disk::UpToDate,
        _ => Disk::Unknown,
    };
    let link = match words(states, minor).next().unwrap_or_default().trim_start_matches(':') {
        "" | "Unconfigured" | "StandAlone" => Link::Off,
        "Connected" => Link::Connected,
        "BrokenPipe" | "NetworkFailure" | "ProtocolError" | "TearDown" | "Timeout" => Link::Closing,
        name if ["Sync", "BitMap", "Verify"].iter().any(|part| name.contains(part)) => Link::Syncing,
        _ => Link::Waiting,
    };

    let (role, peer_role) = field(states, minor, "ro:");
    let (own_disk, peer_disk) = field(states, minor, "ds:");
    Status {
        is_primary: role == "Primary",
        disk: disk(own_disk),
        link,
        is_peer_primary: peer_role == "Primary",
        peer_disk: if link.is_up() { disk(peer_disk) } else { Disk::Unknown },
        is_frozen: words(states, minor).last().is_some_and(|flags| flags.starts_with('s')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = "resource other {\n    _this_host {\n        volume 0 {\n            device\t\t\tminor 0;\n        }\n    }\n}\n\
        resource phalanx.pvc-1.0-7.ab12 {\n    options {\n    }\n    net {\n        shared-secret   \t\"cd34-ef\";\n    }\n    \
        _remote_host {\n        address\t\t\tipv4 10.244.2.0:28503;\n    }\n    _this_host {\n        \
        address\t\t\tipv4 10.244.1.0:28503;\n        volume 0 {\n            device\t\t\tminor 1003;\n            \
        disk {\n                fencing         \tresource-and-stonith;\n            }\n        }\n    }\n}\n";

    #[test]
    fn a_resource_is_found_again_with_its_attachment_and_link() {
        let [resource] = &parse_resources(LISTING)[..] else { panic!("one resource is ours") };

        assert_eq!(sections(LISTING).count(), 2);
        assert_eq!((resource.name().as_str(), resource.slot), ("phalanx.pvc-1.0-7.ab12", Some(3)));
        assert_eq!((resource.own, resource.peer), ("10.244.1.0:28503".parse().ok(), "10.244.2.0:28503".parse().ok()));
        assert_eq!(resource.partner(None).as_deref(), Some("cd34"));
        assert!(resource.is_armed && !parse_resources(&LISTING.replace("fencing", "other"))[0].is_armed);
    }

    #[test]
    fn a_link_has_no_partner_once_its_route_has_changed() {
        let route = Route { own: [10, 0, 0, 0].into(), peer: [10, 0, 1, 0].into(), secret: vec![1] };
        let resource = Resource { secret: shared_secret(&route, "0123456789abcdef"), ..Resource::default() };

        assert!(resource.secret.len() < 64);
        assert_eq!(resource.partner(Some(&route)).as_deref(), Some("0123456789abcdef"));
        assert_eq!(resource.partner(Some(&Route { secret: vec![2], ..route })), None);
    }

    #[test]
    fn states_are_read_for_the_right_device() {
        let states = "version: 8.4.11 (api:1/proto:86-101)\n\n\
            1000: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s-----\n    ns:1 nr:0\n\
            1001: cs:SyncTarget ro:Secondary/Primary ds:Inconsistent/UpToDate C r-----\n\
            1002: cs:Unconfigured\n\
            1003: cs:StandAlone ro:Secondary/Unknown ds:Consistent/DUnknown   r-----\n\
            1004: cs:NetworkFailure ro:Primary/Unknown ds:UpToDate/DUnknown C s-----\n";
        let read = |minor| {
            let status = parse_status(states, minor);
            (status.is_primary, status.disk, status.link, status.peer_disk, status.is_frozen)
        };

        assert_eq!(read("1000"), (true, Disk::UpToDate, Link::Waiting, Disk::Unknown, true));
        assert_eq!(read("1001"), (false, Disk::Incomplete, Link::Syncing, Disk::UpToDate, false));
        assert_eq!(read("1002"), (false, Disk::Failed, Link::Off, Disk::Unknown, false));
        assert_eq!(read("1003"), (false, Disk::Consistent, Link::Off, Disk::Unknown, false));
        assert_eq!(read("1004"), (true, Disk::UpToDate, Link::Closing, Disk::Unknown, true));
        assert_eq!(read("100"), read("1002"));
    }
}

//! The kinds of problems, each with its severity and its remedy. A new warning is one entry at the end of the table.
//!
//! A kind's name appears in JSON and as a metric's label, so it never changes. `status` prints in the table's order.

use std::fmt;

use serde::{Deserialize, Serialize};

use self::Merge::{All, Derived, Each, Field, SameCause};
use self::Severity::{Error, Note, Warning};

macro_rules! kinds {
    ($($name:ident => $spec:expr,)*) => {
        /// What a problem is about.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[non_exhaustive]
        pub enum Kind {
            $($name,)*
            /// A kind of a newer version.
            #[serde(untagged)]
            Other(String),
        }

        impl Kind {
            const KNOWN: &[Self] = &[$(Self::$name),*];

            pub(super) fn spec(&self) -> Spec {
                match self {
                    $(Self::$name => $spec,)*
                    Self::Other(_) => Spec::new(Error, "see the node's log"),
                }
            }
        }
    };
}

kinds! {
    ServerBehind => Spec::derived(Error, "wait; if the lag grows, check the server's disk and network"),
    StoreDiskLow => Spec::derived(Error, "free up space there").worded(Derived, "{cause}; {remedy}"),
    StoreDiskFull => Spec::derived(Error, "free up space there").worded(Derived, "{cause}; {remedy}"),
    NoQuorum => Spec::derived(Error, RESTORE_SERVERS),
    NoLeader => Spec::derived(Error, RESTORE_SERVERS),
    QuorumAtRisk => Spec::derived(Error, RESTORE_SERVERS),
    SingleCopy => Spec::derived(Error, RESTORE_SERVERS),
    ClusterStopped => Spec::derived(Error, "run `phalanx up`"),
    Encryption => Spec::new(Error, "correct encryption.yaml, or provide its key").worded(Field, "{cause}"),
    MissingKey => Spec::new(Error, "add the key to encryption.yaml").worded(Field, "{cause}"),
    Backup => Spec::new(Error, "check backup.yaml and its destination").worded(Field, "backups: {cause}"),
    VolumeMissing => Spec::derived(Error, "restore the claim with `phalanx volume restore`"),
    VolumePodsStopped => Spec::derived(Error, "run `phalanx why` on the pod"),
    VolumeBackup => Spec::derived(Error, "run `phalanx volume backup`, and correct what it reports"),
    VolumeBackupByDefault => Spec::derived(Warning, "correct that, or annotate the claim with phalanx.dev/backup=false"),
    InvalidFile => Spec::new(Error, "correct the file").worded(SameCause, "invalid file on {nodes}: {cause}"),
    TokenKey => Spec::new(Error, "see the leader's log").worded(Field, "new pods cannot start: {cause}"),
    ReplacingAuthority => Spec::new(Error, "if `phalanx authority replace` is no longer running, run it again")
        .caused_by("the CA is being replaced, and the old CA or the old token signing key is still valid")
        .worded(Field, "{cause}: {remedy}"),
    KeptOut => Spec::new(Error, "start the node from its current directory, or remove it and join it again")
        .worded(Each, "{nodes} is kept out of the cluster: {cause}"),
    Stale => Spec::new(Error, "check its log, its disk and its network")
        .worded(Each, "{nodes} sends its clients to other servers: {cause}; {remedy}"),
    LeaseDenied => Spec::new(Error, "set the pods' annotation phalanx.dev/exclusive to a duration, such as 30s")
        .caused_by("the servers are too far apart for a lease of 450 ms")
        .worded(Each, "fenced pods cannot run on {nodes}: {cause}; {remedy}"),
    ClonedNode => Spec::new(Error, "shut down the copy, then restart the original").worded(Field, "{cause}"),
    DiskFault => Spec::new(Error, "check `dmesg` on its machine")
        .worded(Each, "no new pods are scheduled on {nodes}: {cause}; {remedy}"),
    ShutDown => Spec::new(Error, "power off the machine, or restart the node to undo the shutdown")
        .caused_by("`phalanx shutdown` has stopped its pods")
        .worded(All, "no new pods are scheduled on {nodes} after `phalanx shutdown`: {remedy}"),
    AddressMissing => Spec::new(Error, "restore its network, or restart it with its new address in `--listen`, and a server also in `--api`"),
    NeverConnected => Spec::derived(Error, "allow UDP between the node and the servers"),
    FloatingAddress => Spec::new(Error, "check the address and the server's network").worded(Field, "{cause}"),
    VirtualIpIgnored => Spec::new(Error, "correct or remove the flag, and restart the server"),
    PodsWait => Spec::new(Error, DOCTOR).worded(All, "no new pods are scheduled on {nodes}: {cause}"),
    NoContainers => Spec::new(Error, DOCTOR).worded(All, "pods with images cannot run on {nodes}: {cause}"),
    PodsPlain => Spec::new(Error, DOCTOR)
        .worded(All, "pods on {nodes} are plain processes: {cause}. If that is intended, pass --runtime process"),
    PodEncryption => Spec::new(Error, "check WireGuard and its UDP port on that node").worded(Field, "{cause}"),
    PodNetwork => Spec::new(Error, DOCTOR).worded(Each, "{nodes}: {cause}"),
    VolumesUnread => Spec::derived(Error, "check the API server, and your permission to list claims")
        .worded(Derived, "the claims cannot be read, so some may lack their data: {cause}"),
    ReadOnly => Spec::new(Error, "free up space on the affected disk, or repair it").worded(Each, "{nodes} is read-only: {cause}"),
    LowMemory => Spec::new(Error, "delete objects, or give the server more memory").worded(Each, "{cause}"),
    NodeAbsent => Spec::derived(Warning, "restore the quorum first"),
    Voters => Spec::derived(Note, "use an odd number of voters"),
    InheritsFencing => Spec::new(Note, "`phalanx create configmap phalanx-failover -n kube-system --from-literal=exclusive=false`")
        .caused_by("an earlier version created this cluster, so StatefulSet pods that can move are killed when their node loses contact")
        .worded(Field, "{cause}. To keep them running: {remedy}; `exclusive=true` keeps fencing and hides this line"),
    ImageCopies => Spec::derived(Note, "if that does not change, its log says why").worded(Derived, "{cause}; {remedy}"),
    Volumes => Spec::derived(Note, "see `phalanx volume list -A`"),
    IngressFiltered => Spec::new(Warning, "open these ports in the firewall, or pass `--ingress-ports off`")
        .worded(SameCause, "{nodes}: {cause}"),
    DiskFilling => Spec::new(Warning, "delete files, run `phalanx image prune`, or enlarge the disk"),
    Pressure => Spec::new(Error, "free some on its machine, or add more"),
    UnreadableStatus => Spec::new(Error, "use the same version of phalanx on all machines"),
    StartBlocked => Spec::new(Warning, "correct that before the node or its machine restarts"),
    RangeOverlap => Spec::new(Warning, "renumber that network, or remove its route"),
    KubeletPort => Spec::new(Warning, "the node keeps trying; free the port, or choose another with --kubelet-port"),
    ReservationsIgnored => Spec::new(Error, "the node runs without reservations; lower them, and restart it"),
    ClockWrong => Spec::new(Warning, "set the clock, and keep it synchronized, for example with `timedatectl set-ntp true`"),
    CertificateExpiring => Spec::new(Warning, "replace the certificate"),
    BackupOverdue => Spec::new(Warning, "check that all servers have backup.yaml, and see the log of the one that creates backups"),
    IngressOverloaded => Spec::new(Warning, "raise the limits on the IngressClass phalanx"),
    OlderVersion => Spec::derived(Error, "stop each such node and start it with this version, or remove it with `phalanx node remove`")
        .caused_by("a version before 0.1.12 cannot run in this cluster")
        .worded(Derived, "{cause}, but is installed on {nodes}; {remedy}"),
    BackupKey => Spec::new(Error, "add `passphraseFile: PATH` to it on every server, and keep a copy of that file elsewhere"),
    BackupImages => Spec::new(Warning, "the server keeps trying; check the destination in backup.yaml, and the server's disk"),
    VolumeNoCopy => Spec::derived(Error, "run `phalanx why` on the claim, which lists the choices"),
    VolumeOneCopy => Spec::derived(Warning, "run `phalanx why` on the claim"),
}

impl Kind {
    /// Returns the kinds that can be in a node's own list.
    pub fn of_nodes() -> impl Iterator<Item = &'static Self> {
        Self::KNOWN.iter().filter(|kind| kind.spec().merge != Derived)
    }

    pub fn severity(&self) -> Severity {
        self.spec().severity
    }

    /// Whether it is shown as its cause and its remedy. `status` and `doctor` have their own words for the other kinds.
    pub fn is_generic(&self) -> bool {
        self.spec().line.is_none()
    }

    /// Whether it belongs to the field `advice`. `status` prints the other kinds in places of their own.
    pub fn is_advice(&self) -> bool {
        !matches!(self, Self::VolumesUnread | Self::ReadOnly | Self::LowMemory | Self::NodeAbsent)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// How serious a problem is. It is sent with the problem, so that an older reader can judge a new kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// Nothing is wrong.
    Note,
    /// The cluster works, but needs attention.
    Warning,
    /// Something does not work, and `cluster apply` fails. A missing or unknown severity counts as this one.
    #[default]
    #[serde(other)]
    Error,
}

impl fmt::Display for Severity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

pub(super) struct Spec {
    pub severity: Severity,
    /// The cause, if it is always the same.
    pub cause: &'static str,
    pub remedy: &'static str,
    pub merge: Merge,
    /// The line of `status`, unless it is `{nodes}: {cause}; {remedy}`.
    pub line: Option<&'static str>,
}

impl Spec {
    /// A problem that a node raises.
    fn new(severity: Severity, remedy: &'static str) -> Self {
        Self { severity, cause: "", remedy, merge: SameCause, line: None }
    }

    /// A problem that only the merged status reveals.
    fn derived(severity: Severity, remedy: &'static str) -> Self {
        Self::new(severity, remedy).worded(Derived, "{cause}")
    }

    fn caused_by(self, cause: &'static str) -> Self {
        Self { cause, ..self }
    }

    /// Keeps the line that earlier versions printed; see [`Kind::is_generic`].
    fn worded(self, merge: Merge, line: &'static str) -> Self {
        Self { merge, line: Some(line), ..self }
    }
}

/// How the nodes' problems of one kind enter the cluster's list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Merge {
    /// Nodes with the same cause share an entry.
    SameCause,
    /// Each node has its own entry.
    Each,
    /// All nodes share one entry, with the cause of the first.
    All,
    /// Through a field of the merged status, because the problem is the whole cluster's.
    Field,
    /// No node raises it.
    Derived,
}

const DOCTOR: &str = "run `phalanx doctor` on its machine";
const RESTORE_SERVERS: &str = "bring back the missing servers";

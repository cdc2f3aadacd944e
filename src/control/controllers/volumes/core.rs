//! Decides which volume a claim gets, and the lifecycle of a volume.
//!
//! Pure. Rules, annotations, reasons and messages are those of Kubernetes' volume controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeSpec, Pod,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::ownership::key_of;
use crate::pods::{is_finished, node_name};
use phalanx_api::cause::Cause;
use phalanx_api::lifecycle::PV_PROTECTION;
use phalanx_api::replication::{self, Record};
use phalanx_api::volume_data::{DEFAULT_DIRECTORY, DataSource, RESTORE, is_being_filled};
use phalanx_node_control::volumes::on_node;
pub use phalanx_node_control::volumes::{DIRECTORY, held, is_doomed, node_of, refers_to, released, with_bound_status};
use phalanx_pods::requests::whole;
use phalanx_pods::volumes::{
    LOCAL_PATH, NO_PROVISIONER, PROVISIONED_BY, SELECTED_NODE, capacity, fits_node, is_block, is_built_in, is_late,
    is_provisioned, suits,
};

const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The annotations that name a claim's provisioner: the current one and the legacy one.
const PROVISIONERS: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// The annotation that named the class before the field existed.
pub(super) const LEGACY_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

/// What a claim needs next.
#[derive(Clone, Debug, PartialEq)]
pub enum ClaimStep {
    /// The claim is bound, or an external provisioner is responsible.
    Settled,
    /// Write the claim into this volume, then the volume into the claim.
    Bind(Arc<PersistentVolume>),
    /// Create this volume, which names the claim.
    Provision(Box<PersistentVolume>),
    /// Annotate the claim with this external provisioner.
    Ask(String),
    /// The selected node was deleted before the volume was provisioned, or has no free volume left. Another must be
    /// selected.
    Unselect,
    /// Nothing can be done now. Holds an event's reason and message.
    Wait(&'static str, String),
    /// Expand this volume to the requested size, and then update the claim's status.
    Grow(Arc<PersistentVolume>),
    /// Its volume is gone.
    Lost,
    /// The claim is being deleted and no pod uses it: remove its protection finalizer.
    Release,
}

fn class_of(spec: &PersistentVolumeClaimSpec) -> &str {
    spec.storage_class_name.as_deref().unwrap_or_default()
}

fn requested(spec: &PersistentVolumeClaimSpec) -> Option<&Quantity> {
    spec.resources.as_ref()?.requests.as_ref()?.get("storage")
}

/// Whether the volume modes differ, in which case the two cannot be bound even if one names the other.
fn is_other_mode(volume: &PersistentVolume, claim: &PersistentVolumeClaimSpec) -> bool {
    let mode = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    is_block(mode) != is_block(claim.volume_mode.as_deref())
}

/// Why a claim cannot have the volume that it names. The selector is ignored, and a volume that is reserved for the
/// claim only needs the same mode.
fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaimSpec) -> Option<&'static str> {
    let spec = volume.spec.as_ref()?;
    let offered = spec.access_modes.as_deref().unwrap_or_default();
    if is_other_mode(volume, claim) {
        Some("incompatible volumeMode")
    } else if spec.claim_ref.is_some() || suits(volume, &PersistentVolumeClaimSpec { selector: None, ..claim.clone() })
    {
        None
    } else if volume.metadata.deletion_timestamp.is_some() {
        Some("the volume is marked for deletion")
    } else if capacity(volume) < requested(claim).map_or(0, whole) {
        Some("requested PV is too small")
    } else if spec.storage_class_name.as_deref().unwrap_or_default() != class_of(claim) {
        Some("storageClassName does not match")
    } else if claim.access_modes.iter().flatten().any(|mode| !offered.contains(mode)) {
        Some("incompatible accessMode")
    } else {
        Some("volumeAttributesClassName does not match")
    }
}

/// Whether a pod keeps the claim from being deleted: it has a node and has not ended.
pub fn holds(pod: &Pod) -> bool {
    node_name(pod).is_some() && !is_finished(pod)
}

/// The next step for a claim, given all volumes, its class, and whether a pod holds it. `labels` returns a node's
/// labels.
pub fn claim_step(
    claim: &PersistentVolumeClaim,
    volumes: &[Arc<PersistentVolume>],
    class: Option<&StorageClass>,
    labels: &dyn Fn(&str) -> Option<BTreeMap<String, String>>,
    held: bool,
) -> ClaimStep {
    if claim.metadata.deletion_timestamp.is_some() {
        return if held { ClaimStep::Settled } else { ClaimStep::Release };
    }
    let Some(spec) = &claim.spec else { return ClaimStep::Settled };
    let named = spec.volume_name.as_deref().filter(|name| !name.is_empty());
    if let Some(name) = named {
        let volume = volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(name));
        let completed = annotation(&claim.metadata, BIND_COMPLETED).is_some();
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        let free = |volume: &PersistentVolume| volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none());
        return match volume {
            Some(volume) if refers_to(volume, claim) && completed && phase == Some("Bound") => {
                if grows(claim, volume) {
                    ClaimStep::Grow(Arc::clone(volume))
                } else {
                    ClaimStep::Settled
                }
            }
            Some(volume) if is_unfinished(volume) && !completed => ClaimStep::Settled,
            Some(volume) if refers_to(volume, claim) || (free(volume) && !completed) => {
                // Quotas count the claim for the class in its annotation.
                let is_other_class = |class: &&str| free(volume) && *class != class_of_volume(volume);
                let other_class = annotation(&claim.metadata, LEGACY_CLASS).filter(is_other_class);
                let why = mismatch(volume, spec).or(other_class.map(|_| "storageClassName does not match"));
                match why.filter(|_| !completed) {
                    Some(why) => {
                        ClaimStep::Wait("VolumeMismatch", format!("Cannot bind to requested volume {name:?}: {why}"))
                    }
                    None => ClaimStep::Bind(Arc::clone(volume)),
                }
            }
            _ if completed && phase == Some("Lost") => ClaimStep::Settled,
            _ if completed => ClaimStep::Lost,
            Some(_) => ClaimStep::Wait("FailedBinding", format!("volume {name:?} already bound to a different claim.")),
            None => ClaimStep::Wait("FailedBinding", Cause::MissingVolume.mark(&format!("volume {name:?} not found"))),
        };
    }
    let node = annotation(&claim.metadata, SELECTED_NODE);
    // A volume that is reserved for this claim, or was provisioned for it before a crash.
    if let Some(volume) = volumes.iter().find(|volume| refers_to(volume, claim)) {
        if is_unfinished(volume) {
            let is_node_gone = node.is_some_and(|node| labels(node).is_none());
            return if is_node_gone { ClaimStep::Unselect } else { ClaimStep::Settled };
        }
        if is_other_mode(volume, spec) {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let why = "to requested PersistentVolumeClaim due to incompatible volumeMode.";
            return ClaimStep::Wait("VolumeMismatch", format!("Cannot bind PersistentVolume {name:?} {why}"));
        }
        return ClaimStep::Bind(Arc::clone(volume));
    }
    let refusal = unsupported(claim, spec, class).map(|why| ClaimStep::Wait("ProvisioningFailed", why));
    if class.is_some_and(is_late) && node.is_none() {
        if let Some(refusal) = refusal.filter(|_| needs_filling(spec)) {
            return refusal;
        }
        let message = "waiting for first consumer to be created before binding".to_owned();
        return ClaimStep::Wait("WaitForFirstConsumer", message);
    }
    let labels = node.and_then(labels);
    if node.is_some() && labels.is_none() {
        return ClaimStep::Unselect;
    }
    let reachable = |volume: &PersistentVolume| match (node, &labels) {
        (Some(node), Some(labels)) => fits_node(volume, node, labels),
        _ => true,
    };
    let free = volumes.iter().filter(|volume| {
        volume.spec.as_ref().is_some_and(|own| own.claim_ref.is_none()) && suits(volume, spec) && reachable(volume)
    });
    let wanted_class = annotation(&claim.metadata, LEGACY_CLASS).unwrap_or(class_of(spec));
    let is_local = class.is_some_and(|class| is_built_in(&class.provisioner));
    let wants_data = needs_filling(spec) || (is_local && annotation(&claim.metadata, RESTORE).is_some());
    let free = free.filter(|volume| !wants_data && class_of_volume(volume) == wanted_class);
    // The smallest that is large enough.
    if let Some(volume) = free.min_by_key(|volume| (capacity(volume), volume.metadata.name.clone())) {
        return ClaimStep::Bind(Arc::clone(volume));
    }
    if let Some(refusal) = refusal {
        return refusal;
    }
    match class {
        Some(class) if class.provisioner == LOCAL_PATH => provision(claim, spec, class, node),
        // `phalanx-replication` creates the volume, and reports what it lacks.
        Some(class) if class.provisioner == replication::PROVISIONER => ClaimStep::Settled,
        // Another claim took the volume, and there may be one on another node.
        Some(class) if class.provisioner == NO_PROVISIONER && node.is_some() => ClaimStep::Unselect,
        Some(class) if class.provisioner == NO_PROVISIONER => ClaimStep::Wait(
            "FailedBinding",
            format!(
                "no persistent volumes available for this claim, and the storage class {:?} has no provisioner",
                class_of(spec)
            ),
        ),
        // An external provisioner watches for the claims that name it.
        Some(class) if annotation(&claim.metadata, PROVISIONERS[0]) != Some(&*class.provisioner) => {
            ClaimStep::Ask(class.provisioner.clone())
        }
        Some(class) => ClaimStep::Wait(
            "ExternalProvisioning",
            format!(
                "Waiting for a volume to be created either by the external provisioner '{}' or manually by the system administrator.",
                class.provisioner
            ),
        ),
        None if class_of(spec).is_empty() => ClaimStep::Wait(
            "FailedBinding",
            Cause::NoMatchingVolume.mark("no persistent volumes available for this claim and no storage class is set"),
        ),
        None => {
            let why = format!("storageclass.storage.k8s.io {:?} not found", class_of(spec));
            ClaimStep::Wait("ProvisioningFailed", Cause::MissingStorageClass.mark(&why))
        }
    }
}

/// Whether a volume must not be bound yet, because it lacks its first data or its second copy.
fn is_unfinished(volume: &PersistentVolume) -> bool {
    is_being_filled(volume) || Record::of(volume).is_some_and(|record| record.is_new())
}

fn class_of_volume(volume: &PersistentVolume) -> &str {
    let field = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    field.filter(|name| !name.is_empty()).or(annotation(&volume.metadata, LEGACY_CLASS)).unwrap_or_default()
}

/// Whether a claim asks for data that a free volume does not have. With a selector, the user has chosen the volume.
fn needs_filling(spec: &PersistentVolumeClaimSpec) -> bool {
    (spec.data_source.is_some() || spec.data_source_ref.is_some()) && !has_selector(spec)
}

fn has_selector(spec: &PersistentVolumeClaimSpec) -> bool {
    spec.selector.as_ref().is_some_and(|selector| {
        selector.match_labels.iter().any(|all| !all.is_empty())
            || selector.match_expressions.iter().any(|all| !all.is_empty())
    })
}

/// Why a new volume would not be what the claim or its class asks for. An external provisioner decides that itself.
pub fn unsupported(
    claim: &PersistentVolumeClaim,
    spec: &PersistentVolumeClaimSpec,
    class: Option<&StorageClass>,
) -> Option<String> {
    let name = class_of(spec);
    if let Some(legacy) = annotation(&claim.metadata, LEGACY_CLASS).filter(|legacy| *legacy != name) {
        return Some(format!("no volume is created for the annotation {LEGACY_CLASS}; set storageClassName: {legacy}"));
    }

    let provisions = class.is_some_and(|class| is_built_in(&class.provisioner));
    let is_internal = provisions || class.map_or(name.is_empty(), |class| class.provisioner == NO_PROVISIONER);
    let can_fill = provisions && DataSource::of(spec).is_some();
    if is_internal && needs_filling(spec) && !can_fill {
        return Some(format!(
            "storage class {name:?} cannot fill a volume from this dataSource or dataSourceRef; use a CSI driver or a \
             volume populator that supports the source, or create the claim without it"
        ));
    }

    let class = class.filter(|_| provisions)?;
    if has_selector(spec) {
        return Some(
            "no free volume matches the claim's selector; create one, or a claim without a selector".to_owned(),
        );
    }
    let is_local = class.provisioner == LOCAL_PATH;
    let unknown = class.parameters.as_ref()?.keys().find(|key| !is_local || *key != "path")?;
    let supported = if is_local { "only \"path\"" } else { "none" };
    Some(format!(
        "storage class {name:?} has the parameter {unknown:?}, but {} supports {supported}",
        class.provisioner
    ))
}

fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str).filter(|value| !value.is_empty())
}

/// A new volume for a claim on its selected `node`, as a directory with the default path.
pub fn provision(
    claim: &PersistentVolumeClaim,
    spec: &PersistentVolumeClaimSpec,
    class: &StorageClass,
    node: Option<&str>,
) -> ClaimStep {
    let failed = |why: String| ClaimStep::Wait("ProvisioningFailed", why);
    let class_name = class.metadata.name.clone().unwrap_or_default();
    let Some(node) = node else {
        return failed(format!(
            "storage class {class_name:?} creates directories on nodes: its volumeBindingMode must be WaitForFirstConsumer"
        ));
    };
    let modes = spec.access_modes.clone().unwrap_or_default();
    if let Some(mode) = modes.iter().find(|mode| !matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod")) {
        return failed(format!("a node-local directory does not support access mode {mode}; use ReadWriteOnce"));
    }
    if is_block(spec.volume_mode.as_deref()) {
        return failed("a directory cannot be a block device; use volumeMode Filesystem".to_owned());
    }
    let meta = &claim.metadata;
    let name = format!("pvc-{}", meta.uid.as_deref().unwrap_or_default());
    let base =
        class.parameters.as_ref().and_then(|parameters| parameters.get("path")).map_or(DEFAULT_DIRECTORY, |path| path);
    let folder = format!("{name}_{}", key_of(meta).replace('/', "_"));
    ClaimStep::Provision(Box::new(PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name),
            annotations: Some([(PROVISIONED_BY.to_owned(), class.provisioner.clone())].into_iter().collect()),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeSpec {
            access_modes: spec.access_modes.clone(),
            capacity: requested(spec).map(|size| [("storage".to_owned(), size.clone())].into_iter().collect()),
            claim_ref: Some(reference(claim)),
            host_path: Some(HostPathVolumeSource {
                path: format!("{}/{folder}", base.trim_end_matches('/')),
                type_: Some("DirectoryOrCreate".to_owned()),
            }),
            mount_options: class.mount_options.clone(),
            node_affinity: Some(on_node(node)),
            persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
            storage_class_name: Some(class_name),
            volume_mode: Some("Filesystem".to_owned()),
            ..PersistentVolumeSpec::default()
        }),
        status: None,
    }))
}

fn reference(claim: &PersistentVolumeClaim) -> ObjectReference {
    let meta = &claim.metadata;
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        ..ObjectReference::default()
    }
}

/// The volume with a reference to the claim; `None` if it already has one.
pub fn bound_volume(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<PersistentVolume> {
    let known = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).and_then(|known| known.uid.as_deref());
    if known.is_some() && known == claim.metadata.uid.as_deref() {
        return None;
    }
    let mut bound = volume.clone();
    // A manually reserved volume stays reserved when the claim is deleted.
    if bound.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none()) {
        let annotations = bound.metadata.annotations.get_or_insert_default();
        annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    }
    bound.spec.get_or_insert_default().claim_ref = Some(reference(claim));
    Some(bound)
}

/// The claim with its volume, without the status.
pub fn bound_claim(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolumeClaim {
    let mut bound = claim.clone();
    let annotations = bound.metadata.annotations.get_or_insert_default();
    annotations.insert(BIND_COMPLETED.to_owned(), "yes".to_owned());
    let spec = bound.spec.get_or_insert_default();
    if spec.volume_name.as_deref().is_none_or(str::is_empty) {
        annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
        spec.volume_name.clone_from(&volume.metadata.name);
    }
    bound
}

/// Whether a local-path volume must be expanded, or has been and the claim's status lags. Other volumes are expanded by
/// their drivers.
fn grows(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let reported = claim.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage"));
    let is_lagging = reported.map_or(0, whole) < capacity(volume) && has_its_size(volume);
    is_provisioned(volume) && (grown(volume, claim).is_some() || is_lagging)
}

/// Whether a volume has the capacity in its spec. A replicated one does only after its nodes have grown it.
pub fn has_its_size(volume: &PersistentVolume) -> bool {
    Record::of(volume).is_none_or(|record| record.bytes >= capacity(volume).unsigned_abs())
}

/// The volume with the size that its claim requests; `None` if it already has it.
pub fn grown(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<PersistentVolume> {
    let wanted = claim.spec.as_ref().and_then(requested).filter(|wanted| whole(wanted) > capacity(volume))?;
    let mut grown = volume.clone();
    let holds = grown.spec.get_or_insert_default().capacity.get_or_insert_default();
    holds.insert("storage".to_owned(), wanted.clone());
    Some(grown)
}

/// The claim without its selected node.
pub fn unselected(claim: &PersistentVolumeClaim) -> PersistentVolumeClaim {
    let mut free = claim.clone();
    if let Some(annotations) = &mut free.metadata.annotations {
        annotations.remove(SELECTED_NODE);
    }
    free
}

/// The claim annotated with its provisioner.
pub fn asked(claim: &PersistentVolumeClaim, provisioner: &str) -> PersistentVolumeClaim {
    let mut asked = claim.clone();
    let annotations = asked.metadata.annotations.get_or_insert_default();
    annotations.extend(PROVISIONERS.map(|key| (key.to_owned(), provisioner.to_owned())));
    asked
}

/// Whether an external provisioner created a volume. That provisioner also deletes it and its object once it is
/// released.
fn is_foreign(volume: &PersistentVolume) -> bool {
    let made_by = annotation(&volume.metadata, PROVISIONED_BY);
    volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some()) || made_by.is_some_and(|by| !is_built_in(by))
}

/// The metadata of an unbound volume that is being deleted. It keeps waiting for its directory's removal only if its
/// data is deleted with it and its node still exists (`has_node`).
pub fn released_volume(volume: &PersistentVolume, has_node: bool) -> ObjectMeta {
    let free = released(&volume.metadata, PV_PROTECTION);
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    if policy == Some("Delete") && has_node { free } else { released(&free, DIRECTORY) }
}

/// What a volume needs next.
#[derive(Clone, Debug, PartialEq)]
pub enum VolumeStep {
    Settled,
    /// Its status must change to this phase.
    Phase(&'static str),
    /// Its claim is gone and its reclaim policy is `Delete`.
    Delete,
    /// It is unbound and being deleted: remove its protection finalizer.
    Release,
}

/// The next step for a volume. `claim` is the claim with the name that it references.
pub fn volume_step(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> VolumeStep {
    let spec = volume.spec.clone().unwrap_or_default();
    let bound = claim.filter(|claim| refers_to(volume, claim));
    let known = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    if volume.metadata.deletion_timestamp.is_some() {
        return match bound {
            Some(_) => VolumeStep::Settled,
            None if is_foreign(volume) && spec.claim_ref.is_some() && known != Some("Released") => {
                VolumeStep::Phase("Released")
            }
            None => VolumeStep::Release,
        };
    }
    let phase = match &spec.claim_ref {
        None => "Available",
        // Reserved for a claim that may not exist yet.
        Some(reference) if reference.uid.as_deref().is_none_or(str::is_empty) && bound.is_none() => "Available",
        Some(_) if bound.is_some() => "Bound",
        Some(_) if spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete") && !is_foreign(volume) => {
            return VolumeStep::Delete;
        }
        Some(_) => "Released",
    };
    if known == Some(phase) { VolumeStep::Settled } else { VolumeStep::Phase(phase) }
}

/// The claims of a pod's generic ephemeral volumes.
pub fn ephemeral_claims(pod: &Pod) -> Vec<PersistentVolumeClaim> {
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    let claims = volumes.iter().filter_map(|volume| {
        let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
        let own = template.metadata.clone().unwrap_or_default();
        Some(PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(format!("{}-{}", pod.metadata.name.as_deref().unwrap_or_default(), volume.name)),
                namespace: pod.metadata.namespace.clone(),
                labels: own.labels,
                annotations: own.annotations,
                ..ObjectMeta::default()
            },
            spec: Some(template.spec.clone()),
            status: None,
        })
    });
    claims.collect()
}

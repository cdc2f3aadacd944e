//! Volume validation: each rule's field and message, and what is accepted.

use serde_json::{Value, json};

use super::pods::{all_refused, volume, with};
use super::problems;

#[test]
fn volumes() {
    let mode = "must be a number between 0 and 0777 (octal), both inclusive";
    let key = |file: Value| volume(json!({"secret": {"secretName": "s", "items": [file]}}));
    let projected = |sources: Value| volume(json!({"projected": {"sources": sources}}));
    let of = "spec.volumes[0]";
    all_refused(vec![
        (
            volume(json!({"secret": {"secretName": "s", "defaultMode": 640}})),
            &format!("{of}.secret.defaultMode: Invalid value: 640: {mode}"),
        ),
        (
            volume(json!({"configMap": {"name": "s", "defaultMode": -1}})),
            &format!("{of}.configMap.defaultMode: Invalid value: -1: {mode}"),
        ),
        (
            volume(json!({"downwardAPI": {"defaultMode": 512}})),
            &format!("{of}.downwardAPI.defaultMode: Invalid value: 512: {mode}"),
        ),
        (
            volume(json!({"projected": {"defaultMode": 512}})),
            &format!("{of}.projected.defaultMode: Invalid value: 512: {mode}"),
        ),
        (
            key(json!({"key": "k", "path": "p", "mode": 512})),
            &format!("{of}.secret.items[0].mode: Invalid value: 512: {mode}"),
        ),
        (
            key(json!({"key": "k", "path": "a/../../b"})),
            "spec.volumes[0].secret.items[0].path: Invalid value: \"a/../../b\": must not contain '..'",
        ),
        (
            key(json!({"key": "k", "path": "/a"})),
            "spec.volumes[0].secret.items[0].path: Invalid value: \"/a\": must be a relative path",
        ),
        (
            key(json!({"key": "k", "path": "..data"})),
            "spec.volumes[0].secret.items[0].path: Invalid value: \"..data\": must not start with '..'",
        ),
        (key(json!({"path": "p"})), "spec.volumes[0].secret.items[0].key: Required value"),
        (
            volume(json!({"emptyDir": {"sizeLimit": "-1"}})),
            "spec.volumes[0].emptyDir.sizeLimit: Forbidden: SizeLimit field must be a valid resource quantity",
        ),
        (
            volume(json!({"hostPath": {"path": "/a/../b"}})),
            "spec.volumes[0].hostPath.path: Invalid value: \"/a/../b\": must not contain '..'",
        ),
        (
            volume(json!({"hostPath": {"path": "/a", "type": "Dir"}})),
            "spec.volumes[0].hostPath.type: Unsupported value: \"Dir\": supported values: \"\", \"BlockDevice\"",
        ),
        (
            volume(json!({"persistentVolumeClaim": {}})),
            "spec.volumes[0].persistentVolumeClaim.claimName: Required value",
        ),
        (
            volume(json!({"emptyDir": {}, "hostPath": {"path": "/a"}})),
            "spec.volumes[0].hostPath: Forbidden: may not specify more than 1 volume type",
        ),
        (
            volume(json!({"ephemeral": {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteOnce"]}}}})),
            "spec.volumes[0].ephemeral.volumeClaimTemplate.spec.resources[storage]: Required value",
        ),
        (
            volume(json!({"csi": {"driver": "a_b"}})),
            "spec.volumes[0].csi.driver: Invalid value: \"a_b\": a lowercase RFC 1123 subdomain",
        ),
        (
            volume(json!({"downwardAPI": {"items": [{"path": "p", "fieldRef": {"fieldPath": "spec.nodeName"}}]}})),
            "spec.volumes[0].downwardAPI.fieldRef.fieldPath: Unsupported value: \"spec.nodeName\": supported values: \"metadata.annotations\"",
        ),
        (
            volume(json!({"downwardAPI": {"items": [{"path": "p", "resourceFieldRef": {"resource": "limits.cpu"}}]}})),
            "spec.volumes[0].downwardAPI.resourceFieldRef.containerName: Required value",
        ),
        (
            projected(json!([{"serviceAccountToken": {"path": "t", "expirationSeconds": 599}}])),
            "spec.volumes[0].projected.sources[0].serviceAccountToken.expirationSeconds: Invalid value: 599: may not specify a duration less than 10 minutes",
        ),
        (
            projected(json!([{"serviceAccountToken": {"path": "t", "expirationSeconds": i64::MAX}}])),
            "spec.volumes[0].projected.sources[0].serviceAccountToken.expirationSeconds: Invalid value: 9223372036854775807: may not specify a duration larger than 2^32 seconds",
        ),
        (
            projected(json!([{"secret": {"name": "s"}, "configMap": {"name": "c"}}])),
            "spec.volumes[0].projected.sources[0]: Forbidden: may not specify more than 1 volume type per source",
        ),
        (
            projected(
                json!([{"secret": {"name": "s", "items": [{"key": "a", "path": "x"}]}}, {"configMap": {"name": "c", "items": [{"key": "a", "path": "x"}]}}]),
            ),
            "spec.volumes[0].projected: Invalid value: \"c\": conflicting duplicate paths",
        ),
        (with(json!({"volumes": [{"name": "w"}, {"name": "w"}]})), "spec.volumes[1].name: Duplicate value: \"w\""),
    ]);
}

#[test]
fn storage_system_volumes_are_validated() {
    let iqn = "iqn.2001-04.com.example:storage.disk1";
    let iscsi = |fields: Value| {
        let mut of = json!({"targetPortal": "10.0.0.1:3260", "iqn": iqn, "lun": 0});
        of.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        volume(json!({"iscsi": of}))
    };
    let disk = |kind: &str, uri: &str| volume(json!({"azureDisk": {"diskName": "d", "kind": kind, "diskURI": uri}}));
    for taken in [
        iscsi(json!({"initiatorName": "eui.0123456789ABCDEF", "lun": 255})),
        volume(json!({"fc": {"targetWWNs": ["5005", "5006"], "lun": 0}})),
        volume(json!({"fc": {"wwids": ["3600508b400105e210000900000490000"]}})),
        volume(json!({"flocker": {"datasetUUID": "u"}})),
        volume(json!({"quobyte": {"registry": "a:7861,[::1]:7861", "volume": "v"}})),
        volume(json!({"rbd": {"monitors": ["a"], "image": "i"}})),
        volume(json!({"gcePersistentDisk": {"pdName": "d", "partition": 0}})),
        volume(json!({"flexVolume": {"driver": "a/b", "options": {"kubernetes.io.example/a": "1"}}})),
        disk("Managed", "/subscriptions/a/b"),
        disk("Shared", "https://a.blob.core.windows.net/b/c.vhd"),
    ] {
        assert_eq!(problems(taken.clone()), [""; 0], "{}", taken["spec"]);
    }
    let of = "spec.volumes[0]";
    all_refused(vec![
        (
            iscsi(json!({"iqn": "disk1"})),
            &format!("{of}.iscsi.iqn: Invalid value: \"disk1\": must be valid format starting with iqn, eui, or naa"),
        ),
        (iscsi(json!({"iqn": "iqn.x"})), &format!("{of}.iscsi.iqn: Invalid value: \"iqn.x\": must be valid format")),
        (
            iscsi(json!({"initiatorName": "naa.1"})),
            &format!("{of}.iscsi.initiatorname: Invalid value: \"naa.1\": must be valid format"),
        ),
        (iscsi(json!({"chapAuthSession": true})), &format!("{of}.iscsi.secretRef: Required value")),
        (
            iscsi(json!({"initiatorName": iqn, "targetPortal": "a".repeat(63)})),
            &format!(
                "{of}.name: Invalid value: \"w\": Total length of <volume name>:<iscsi.targetPortal> must be under 64"
            ),
        ),
        (
            volume(json!({"fc": {"targetWWNs": ["a"]}})),
            &format!("{of}.fc.lun: Required value: lun is required if targetWWNs is specified"),
        ),
        (
            volume(json!({"fc": {"targetWWNs": ["a"], "lun": 256}})),
            &format!("{of}.fc.lun: Invalid value: 256: must be between 0 and 255, inclusive"),
        ),
        (
            volume(json!({"fc": {}})),
            &format!("{of}.fc.targetWWNs: Required value: must specify either targetWWNs or wwids, but not both"),
        ),
        (
            volume(json!({"gcePersistentDisk": {"pdName": "d", "partition": 256}})),
            &format!("{of}.persistentDisk.partition: Invalid value: 256: must be between 1 and 255, inclusive"),
        ),
        (
            volume(json!({"flocker": {"datasetName": "a/b"}})),
            &format!("{of}.flocker.datasetName: Invalid value: \"a/b\": must not contain '/'"),
        ),
        (
            volume(json!({"quobyte": {"registry": "a", "volume": "v"}})),
            &format!("{of}.quobyte.registry: Invalid value: \"a\": must be a host:port pair"),
        ),
        (
            volume(json!({"flexVolume": {"driver": "a/b", "options": {"Kubernetes.io/a": "1"}}})),
            &format!(
                "{of}.flexVolume.options[Kubernetes.io/a]: Invalid value: \"Kubernetes.io/a\": kubernetes.io and k8s.io namespaces are reserved"
            ),
        ),
        (
            volume(json!({"cinder": {"volumeID": "v", "secretRef": {}}})),
            &format!("{of}.cinder.secretRef.name: Required value"),
        ),
        (
            volume(json!({"storageos": {"volumeName": "A"}})),
            &format!("{of}.storageos.volumeName: Invalid value: \"A\""),
        ),
        (disk("Managed", "https://a"), &format!("{of}.azureDisk.diskURI: Unsupported value: \"https://a\"")),
    ]);
}

#[test]
fn certificates_in_volumes() {
    let projected = |source: Value| volume(json!({"projected": {"sources": [source]}}));
    let certificate = |fields: Value| {
        let mut of = json!({"signerName": "a.com/b", "keyType": "ED25519", "credentialBundlePath": "c.pem"});
        of.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        projected(json!({"podCertificate": of}))
    };
    let bundle = |fields: Value| {
        let mut of = json!({"path": "ca.pem"});
        of.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        projected(json!({"clusterTrustBundle": of}))
    };
    for taken in [
        certificate(json!({"userAnnotations": {"a.com/B": "c"}, "maxExpirationSeconds": 3600})),
        bundle(json!({"signerName": "a.com/b", "labelSelector": {"matchLabels": {"a": "b"}}})),
        bundle(json!({"name": "a.com:b:c"})),
        bundle(json!({"name": "c"})),
    ] {
        assert_eq!(problems(taken.clone()), [""; 0], "{}", taken["spec"]);
    }
    let of = "spec.volumes[0].projected.sources[0]";
    all_refused(vec![
        (certificate(json!({"signerName": ""})), &format!("{of}.podCertificate.signerName: Required value")),
        (
            certificate(json!({"signerName": "a"})),
            &format!("{of}.podCertificate.signerName: Invalid value: \"a\": must be a fully qualified domain and path"),
        ),
        (
            certificate(json!({"signerName": "a_b.com/c"})),
            &format!(
                "{of}.podCertificate.signerName: Invalid value: \"a_b.com\": validating label \"a_b\": a lowercase"
            ),
        ),
        (
            certificate(json!({"keyType": "RSA2048"})),
            &format!("{of}.podCertificate.keyType: Unsupported value: \"RSA2048\": supported values: \"RSA3072\""),
        ),
        (
            certificate(json!({"maxExpirationSeconds": 3599})),
            &format!(
                "{of}.podCertificate.maxExpirationSeconds: Invalid value: 3599: if provided, maxExpirationSeconds must be >= 3600"
            ),
        ),
        (
            certificate(json!({"signerName": "kubernetes.io/x", "maxExpirationSeconds": 86_401})),
            &format!("{of}.podCertificate.maxExpirationSeconds: Invalid value: 86401: if provided"),
        ),
        (
            certificate(json!({"credentialBundlePath": ""})),
            &format!("{of}.podCertificate: Required value: specify at least one of credentialBundlePath"),
        ),
        (
            certificate(json!({"keyPath": "c.pem"})),
            "spec.volumes[0].projected: Invalid value: \"c.pem\": conflicting duplicate paths",
        ),
        (bundle(json!({})), &format!("{of}.clusterTrustBundle: Required value: either name or signerName")),
        (bundle(json!({"name": "A"})), &format!("{of}.clusterTrustBundle.name: Invalid value: \"A\": not a valid")),
    ]);
}

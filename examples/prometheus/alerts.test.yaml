# Run with `promtool test rules`. Each alert ignores a brief problem, fires for a lasting one, and then ends.
rule_files: [alerts.yaml]
tests:
- interval: 1m
  input_series:
  - {series: 'phalanx_problems{instance="n1", kind="DiskFilling"}', values: 0 1 1 0 1+0x20 0}
  - {series: 'phalanx_problems{instance="n1", kind="InheritsFencing", severity="note"}', values: 1+0x25}
  alert_rule_test:
  - {alertname: PhalanxDiskFilling, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxDiskFilling
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, kind: DiskFilling, severity: warning}
      exp_annotations:
        summary: A disk of n1 is filling up.
        description: &description Run `phalanx status` for the cause and the remedy.
  - {alertname: PhalanxDiskFilling, eval_time: 25m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_problems{instance="n1", kind="Pressure"}', values: 0 1 1 0 1+0x20 0}
  - {series: 'phalanx_problems{instance="n1", kind="InheritsFencing", severity="note"}', values: 1+0x25}
  alert_rule_test:
  - {alertname: PhalanxPressure, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxPressure
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, kind: Pressure, severity: critical}
      exp_annotations:
        summary: n1 is short of disk space, memory or process IDs.
        description: *description
  - {alertname: PhalanxPressure, eval_time: 25m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_problems{instance="n1", kind="ClockWrong"}', values: 0 1 1 0 1+0x20 0}
  - {series: 'phalanx_problems{instance="n1", kind="InheritsFencing", severity="note"}', values: 1+0x25}
  alert_rule_test:
  - {alertname: PhalanxClockWrong, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxClockWrong
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, kind: ClockWrong, severity: warning}
      exp_annotations:
        summary: The clock of n1 disagrees with other nodes or its certificate.
        description: *description
  - {alertname: PhalanxClockWrong, eval_time: 25m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_problems{instance="n1", kind="CertificateExpiring"}', values: 0 1 1 0 1+0x20 0}
  - {series: 'phalanx_problems{instance="n1", kind="InheritsFencing", severity="note"}', values: 1+0x25}
  alert_rule_test:
  - {alertname: PhalanxCertificateExpiring, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxCertificateExpiring
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, kind: CertificateExpiring, severity: warning}
      exp_annotations:
        summary: A certificate on n1 expires soon, or has expired.
        description: *description
  - {alertname: PhalanxCertificateExpiring, eval_time: 25m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_problems{instance="n1", kind="BackupOverdue"}', values: 0 1 1 0 1+0x20 0}
  - {series: 'phalanx_problems{instance="n1", kind="InheritsFencing", severity="note"}', values: 1+0x25}
  alert_rule_test:
  - {alertname: PhalanxBackupOverdue, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxBackupOverdue
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, kind: BackupOverdue, severity: warning}
      exp_annotations:
        summary: n1 reports an overdue backup of the cluster or a volume.
        description: *description
  - {alertname: PhalanxBackupOverdue, eval_time: 25m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_volume_backup_failed{instance="n1", namespace="shop", persistentvolumeclaim="data"}', values: 0 1 1 0 1+0x20 0}
  alert_rule_test:
  - {alertname: PhalanxVolumeBackupFailed, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxVolumeBackupFailed
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, namespace: shop, persistentvolumeclaim: data, severity: warning}
      exp_annotations:
        summary: The backup of shop/data has failed.
        description: *description
  - {alertname: PhalanxVolumeBackupFailed, eval_time: 25m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_volume_current_copies{namespace="shop", persistentvolumeclaim="data", node="n1"}', values: 2 1+0x30 0+0x10 2}
  - {series: 'kube_node_status_condition{node="n1", condition="Ready", status="unknown"}', values: 0+0x20 1+0x7 0+0x20}
  alert_rule_test:
  - {alertname: PhalanxVolumeOneCopy, eval_time: 10m, exp_alerts: []}
  - alertname: PhalanxVolumeOneCopy
    eval_time: 20m
    exp_alerts:
    - exp_labels: {namespace: shop, persistentvolumeclaim: data, node: n1, severity: warning}
      exp_annotations:
        summary: shop/data has only one current copy.
        description: *description
  - {alertname: PhalanxVolumeNoCopy, eval_time: 20m, exp_alerts: []}
  - alertname: PhalanxVolumeNoCopy
    eval_time: 27m
    exp_alerts: &no_copy
    - exp_labels: {namespace: shop, persistentvolumeclaim: data, node: n1, severity: critical}
      exp_annotations:
        summary: shop/data has no usable primary copy.
        description: *description
  - {alertname: PhalanxVolumeNoCopy, eval_time: 40m, exp_alerts: *no_copy}
  - {alertname: PhalanxVolumeNoCopy, eval_time: 44m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_leases{instance="n1", state="lost"}', values: 0 1 1 0 1+0x20 0}
  - {series: 'phalanx_leases{instance="n1", state="held"}', values: 1+0x25}
  alert_rule_test:
  - {alertname: PhalanxNodeLost, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxNodeLost
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, state: lost, severity: critical}
      exp_annotations:
        summary: A node is lost.
        description: *description
  - {alertname: PhalanxNodeLost, eval_time: 25m, exp_alerts: []}
- interval: 1m
  input_series:
  - {series: 'phalanx_problems{instance="n1", severity="error", kind="Backup"}', values: 0 1 1 0 1+0x20 0}
  - {series: 'phalanx_problems{instance="n1", severity="note", kind="InheritsFencing"}', values: 1+0x25}
  alert_rule_test:
  - {alertname: PhalanxError, eval_time: 2m, exp_alerts: []}
  - alertname: PhalanxError
    eval_time: 20m
    exp_alerts:
    - exp_labels: {instance: n1, severity: critical, kind: Backup}
      exp_annotations:
        summary: n1 has the problem Backup.
        description: *description
  - {alertname: PhalanxError, eval_time: 25m, exp_alerts: []}

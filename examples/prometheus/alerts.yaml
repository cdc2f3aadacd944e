# Alert rules for Phalanx. See docs/reference/metrics.md for the targets to scrape.
# Nodes apply the thresholds themselves, so an alert agrees with `phalanx status`.
groups:
- name: phalanx
  rules:
  - alert: PhalanxDiskFilling
    expr: phalanx_problems{kind="DiskFilling"} > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "A disk of {{ $labels.instance }} is filling up."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxPressure
    expr: phalanx_problems{kind="Pressure"} > 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} is short of disk space, memory or process IDs."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxClockWrong
    expr: phalanx_problems{kind="ClockWrong"} > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The clock of {{ $labels.instance }} disagrees with other nodes or its certificate."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxCertificateExpiring
    expr: phalanx_problems{kind="CertificateExpiring"} > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "A certificate on {{ $labels.instance }} expires soon, or has expired."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxBackupOverdue
    expr: phalanx_problems{kind="BackupOverdue"} > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} reports an overdue backup of the cluster or a volume."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxVolumeBackupFailed
    expr: phalanx_volume_backup_failed > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The backup of {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has failed."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxVolumeOneCopy
    expr: phalanx_volume_current_copies == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has only one current copy."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxVolumeNoCopy
    expr: phalanx_volume_current_copies == 0 or phalanx_volume_current_copies unless on (node) kube_node_status_condition{condition="Ready", status="unknown"} == 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has no usable primary copy."
      description: Run `phalanx status` for the cause and the remedy.
  # A node whose certificate has expired, or whose clock is far off, cannot be scraped.
  - alert: PhalanxNodeLost
    expr: phalanx_leases{state="lost"} > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "A node is lost."
      description: Run `phalanx status` for the cause and the remedy.
  - alert: PhalanxError
    expr: phalanx_problems{severity="error", kind!="Pressure"} > 0
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has the problem {{ $labels.kind }}."
      description: Run `phalanx status` for the cause and the remedy.

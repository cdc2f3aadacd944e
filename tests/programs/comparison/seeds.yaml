# Valid objects from which the cases are derived, at least one for each built-in kind. The default name is "seed".
# The explorer adds optional fields by itself, so a seed needs only those that are valid in combination with others.

# Pods and workloads
- apiVersion: v1
  kind: Pod
  spec:
    initContainers:
      - {name: setup, image: "a:1", command: [setup]}
      - {name: sidecar, image: "a:1", restartPolicy: Always}
    containers:
      - name: main
        image: "a:1"
        ports: [{name: http, containerPort: 80}]
        env:
          - {name: A, value: a}
          - {name: B, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          - {name: C, valueFrom: {secretKeyRef: {name: a, key: a}}}
        envFrom: [{configMapRef: {name: a}}]
        resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {memory: 128Mi}}
        readinessProbe: {httpGet: {path: /, port: http}}
        livenessProbe: {tcpSocket: {port: 80}}
        startupProbe: {exec: {command: [check]}}
        lifecycle: {preStop: {sleep: {seconds: 1}}}
        securityContext: {capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
        volumeMounts: [{name: scratch, mountPath: /scratch}]
    volumes:
      - {name: scratch, emptyDir: {}}
      - {name: settings, configMap: {name: a, items: [{key: a, path: a}]}}
      - {name: token, projected: {sources: [{serviceAccountToken: {path: token}}]}}
    tolerations: [{key: a, operator: Equal, value: a, effect: NoExecute, tolerationSeconds: 60}]
    topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [&term {matchExpressions: [{key: a, operator: In, values: [a]}]}]
- apiVersion: v1
  kind: PodTemplate
  template: &template
    metadata: {labels: {app: a}}
    spec: {containers: [{name: main, image: "a:1"}]}
- {apiVersion: v1, kind: ReplicationController, spec: {selector: {app: a}, template: *template}}
- {apiVersion: apps/v1, kind: Deployment, spec: &workload {selector: {matchLabels: {app: a}}, template: *template}}
- {apiVersion: apps/v1, kind: ReplicaSet, spec: *workload}
- {apiVersion: apps/v1, kind: DaemonSet, spec: *workload}
- apiVersion: apps/v1
  kind: StatefulSet
  spec:
    <<: *workload
    serviceName: a
    volumeClaimTemplates:
      - metadata: {name: data}
        spec: &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
- {apiVersion: apps/v1, kind: ControllerRevision, revision: 1, data: {a: b}}
- apiVersion: batch/v1
  kind: Job
  spec: &job {template: {spec: {restartPolicy: Never, containers: [{name: main, image: "a:1"}]}}}
- apiVersion: batch/v1
  kind: Job
  spec:
    <<: *job
    suspend: true
    completionMode: Indexed
    completions: 3
    backoffLimitPerIndex: 1
    successPolicy: {rules: [{succeededIndexes: "0-1", succeededCount: 1}]}
    podFailurePolicy:
      rules:
        - {action: FailIndex, onExitCodes: {containerName: main, operator: In, values: [1, 2]}}
        - {action: Ignore, onPodConditions: [{type: DisruptionTarget}]}
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: "0 3 1 1 *", jobTemplate: {spec: *job}}}
- apiVersion: autoscaling/v1
  kind: HorizontalPodAutoscaler
  spec: &autoscaler {maxReplicas: 5, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec:
    <<: *autoscaler
    metrics:
      - {type: Pods, pods: {metric: {name: a}, target: {type: AverageValue, averageValue: 1k}}}
      - {type: External, external: {metric: {name: a}, target: &value {type: Value, value: "3"}}}
      - type: ContainerResource
        containerResource: {name: cpu, container: main, target: &half {type: Utilization, averageUtilization: 50}}
      - type: Object
        object: {describedObject: {apiVersion: v1, kind: Service, name: a}, metric: {name: a}, target: *value}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec: {<<: *autoscaler, metrics: [{type: Resource, resource: {name: cpu, target: *half}}]}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {minAvailable: 1, selector: {matchLabels: {app: a}}}}

# Configuration and cluster
- {apiVersion: v1, kind: ConfigMap, metadata: {name: seed, labels: {a: b}, annotations: {a: b}}, data: {a: b}}
- {apiVersion: v1, kind: ConfigMap, immutable: true, data: {a: b}, binaryData: {c: YQ==}}
- {apiVersion: v1, kind: Secret, type: kubernetes.io/dockerconfigjson, stringData: {.dockerconfigjson: "{}"}}
- {apiVersion: v1, kind: Secret, type: kubernetes.io/basic-auth, immutable: true, stringData: {username: a}}
- {apiVersion: v1, kind: Secret, type: kubernetes.io/tls, data: {tls.crt: YQ==, tls.key: YQ==}}
- {apiVersion: v1, kind: Namespace}
- {apiVersion: v1, kind: Node, spec: {taints: [{key: a, effect: NoSchedule}]}}
- {apiVersion: v1, kind: LimitRange, spec: {limits: [{type: Container, min: {memory: "1"}, max: {memory: 1Gi}}]}}
- apiVersion: v1
  kind: ResourceQuota
  spec:
    hard: {pods: "900"}
    scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [high]}]}
- {apiVersion: v1, kind: Event, involvedObject: &subject {kind: Pod, name: a, namespace: comparison}, reason: Done}
- apiVersion: events.k8s.io/v1
  kind: Event
  eventTime: "2026-01-02T03:04:05.000000Z"
  reportingController: example.com/a
  reportingInstance: a
  action: Do
  reason: Done
  type: Normal
  regarding: *subject
- {apiVersion: coordination.k8s.io/v1, kind: Lease, spec: {holderIdentity: a}}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, handler: a}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 1000}

# Networking
- {apiVersion: v1, kind: Service, spec: {selector: {app: a}, ports: [&port {name: http, port: 80}]}}
- {apiVersion: v1, kind: Service, spec: {type: LoadBalancer, ports: [{port: 8088, nodePort: 30080}]}}
- {apiVersion: v1, kind: Service, spec: {clusterIP: None}}
- {apiVersion: v1, kind: Service, spec: {type: ExternalName, externalName: example.com}}
- {apiVersion: v1, kind: Endpoints, subsets: [{addresses: [{ip: 10.1.2.3}], ports: [*port]}]}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  addressType: IPv4
  endpoints: [{addresses: [10.1.2.3]}]
  ports: [*port]
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  spec:
    rules:
      - host: example.com
        http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, spec: {controller: example.com/a}}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  spec:
    podSelector: {}
    ingress:
      - from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}, {podSelector: {}}]
        ports: [{port: 80, endPort: 90}]
- {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, spec: {cidrs: [10.200.0.0/24]}}
- apiVersion: networking.k8s.io/v1
  kind: IPAddress
  metadata: {name: 10.200.0.9}
  spec: {parentRef: {resource: things, group: example.com, name: a}}

# Storage
- {apiVersion: v1, kind: PersistentVolumeClaim, spec: *claim}
- apiVersion: v1
  kind: PersistentVolume
  spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, csi: {driver: example.com, volumeHandle: a}}
- apiVersion: v1
  kind: PersistentVolume
  spec:
    accessModes: [ReadWriteOnce]
    capacity: {storage: 1Gi}
    local: {path: /sample}
    nodeAffinity: {required: {nodeSelectorTerms: [*term]}}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: example.com/a}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, spec: {drivers: [{name: example.com, nodeID: a}]}}
- {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, storageClassName: a}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  spec: {attacher: example.com, nodeName: a, source: {persistentVolumeName: a}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, driverName: example.com, parameters: {a: b}}

# Devices
- apiVersion: resource.k8s.io/v1
  kind: DeviceClass
  spec: {selectors: [{cel: {expression: "device.driver == 'example.com'"}}]}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  spec: {devices: {requests: [{name: a, exactly: {deviceClassName: a}}]}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaimTemplate
  spec: {spec: {devices: {requests: [{name: a, firstAvailable: [{name: b, deviceClassName: a}]}]}}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  spec:
    driver: example.com
    allNodes: true
    pool: {name: a, generation: 1, resourceSliceCount: 1}
    devices: [{name: a, attributes: {model: {string: a}}}]

# Access
- {apiVersion: v1, kind: ServiceAccount}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  rules: [&read {apiGroups: [""], resources: [pods], verbs: [get]}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  rules: [*read, &url {nonResourceURLs: [/a], verbs: [get]}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: a}
  subjects: [{kind: ServiceAccount, name: a}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRoleBinding
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: a}
  subjects: [{kind: User, name: a}]
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  spec:
    signerName: example.com/a
    usages: [client auth]
    request: "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHT01FSUNBUUF3RHpFTk1Bc0dBMVVFQXd3RWMyVmxaREFxTUFV\
      R0F5dGxjQU1oQUxCeWNTSzFYc3U1NmNwRgpEUXArQWliV284ZG90WHRRaEVyeDNZd3lvNUJmb0FBd0JRWURLMlZ3QTBFQS9qZnZN\
      alFGSWtKQXJLV1d3dGxXCmVscnU4aWx4Q0N4VHhXMjBHUXRBWHhHajZ4Rm1lNjBWd1FZN2sxK05wUjM3aVZ3NWtWMHFVeDBQTkdJ\
      SDZCY0YKQWc9PQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K"
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: PriorityLevelConfiguration
  spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: FlowSchema
  spec:
    priorityLevelConfiguration: {name: global-default}
    rules:
      - subjects: [{kind: User, user: {name: nobody}}]
        resourceRules: [{<<: *read, namespaces: [a]}]
        nonResourceRules: [*url]

# Extensions
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  webhooks: &webhooks
    - name: a.example.com
      sideEffects: None
      admissionReviewVersions: [v1]
      clientConfig: {service: {namespace: a, name: a}}
      rules: &rules [{operations: [CREATE], apiGroups: [example.com], apiVersions: [v1], resources: [things]}]
- {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, webhooks: *webhooks}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  spec: {matchConstraints: {resourceRules: *rules}, validations: [{expression: "object.spec.size < 9"}]}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  spec: {policyName: none, validationActions: [Deny]}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.aggregated.example.com}
  spec:
    group: aggregated.example.com
    version: v1
    groupPriorityMinimum: 100
    versionPriority: 100
    service: {namespace: a, name: a}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: seeds.comparison.example.com}
  spec:
    group: comparison.example.com
    scope: Namespaced
    names: {plural: seeds, kind: Seed}
    versions:
      - name: v1
        served: true
        storage: true
        subresources: {status: {}, scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}}
        additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size}]
        schema:
          openAPIV3Schema:
            type: object
            properties:
              status: {type: object, x-kubernetes-preserve-unknown-fields: true}
              spec:
                type: object
                x-kubernetes-validations: [{rule: "self.size < 9", message: too large}]
                properties:
                  size: {type: integer, default: 1, minimum: 0}
                  mode: {type: string, enum: [a, b]}
                  ports:
                    type: array
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [name]
                    items: {type: object, required: [name], properties: {name: {type: string, pattern: "^[a-z]+$"}}}
- {apiVersion: comparison.example.com/v1, kind: Seed, spec: {mode: a, ports: [{name: a}]}}

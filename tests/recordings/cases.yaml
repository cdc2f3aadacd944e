# What tests/programs/record sends to kube-apiserver. The answers are in the JSON files of this directory.

parts:
  - &named {name: a}
  - &container {name: main, image: "a:1"}
  - &pod {containers: [*container]}
  - &workload {selector: {matchLabels: {app: a}}, template: &template {metadata: {labels: {app: a}}, spec: *pod}}
  - &map {apiVersion: v1, kind: ConfigMap, metadata: {name: applied}}
  - &deployment {apiVersion: apps/v1, kind: Deployment, metadata: {name: applied}}
  - &apply {Content-Type: application/apply-patch+yaml}
  - &merge {Content-Type: application/merge-patch+json}
  - &json {Content-Type: application/json-patch+json}
  - &strategic {Content-Type: application/strategic-merge-patch+json}

# Valid objects, besides those of tests/programs/comparison/seeds.yaml.
objects:
  - {apiVersion: v1, kind: Pod, spec: {containers: [{name: main, image: a, resources: {limits: {cpu: 1, memory: 1G}}}]}}
  - {apiVersion: v1, kind: Pod, spec: {hostNetwork: true, containers: [{<<: *container, ports: [{containerPort: 81}]}]}}
  - {apiVersion: v1, kind: Service, spec: {type: NodePort, sessionAffinity: ClientIP, ports: [{port: 80}]}}
  - {apiVersion: apps/v1, kind: Deployment, spec: {<<: *workload, strategy: {type: Recreate}}}
  - {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, spec: {podSelector: {}, egress: [{ports: [{port: 53}]}]}}
  - apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    spec:
      maxReplicas: 3
      scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}
      behavior: {scaleDown: {stabilizationWindowSeconds: 30}}

# In order, each with its request line, body and headers. `~` is the namespace. The verdict on a case whose name starts
# with "invalid" depends on no other object.
requests:
  invalid empty pod: [POST /api/v1/~/pods, {metadata: *named, spec: {}}]
  invalid name: [POST /api/v1/~/pods, {metadata: {name: A_b}, spec: *pod}]
  invalid missing name: [POST /api/v1/~/pods, {metadata: {}, spec: *pod}]
  invalid label: [POST /api/v1/~/pods, {metadata: {name: a, labels: {a: b c}}, spec: *pod}]
  invalid image: [POST /api/v1/~/pods, {metadata: *named, spec: {containers: [{<<: *container, image: ""}]}}]
  invalid port:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {containers: [{<<: *container, ports: [{containerPort: 99999}]}]}}
  invalid port type:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {containers: [{<<: *container, ports: [{containerPort: http}]}]}}
  invalid command type: [POST /api/v1/~/pods, {metadata: *named, spec: {containers: [{<<: *container, command: run}]}}]
  invalid quantity:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {containers: [{<<: *container, resources: {limits: {cpu: much}}}]}}
  invalid request:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {containers: [{<<: *container, resources: {requests: {cpu: 3}, limits: {cpu: 1}}}]}}
  invalid mount:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {containers: [{<<: *container, volumeMounts: [{name: none, mountPath: /a}]}]}}
  invalid variable:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {containers: [{<<: *container, env: [{name: a=b}]}]}}
  invalid probe:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {containers: [{<<: *container, readinessProbe: {periodSeconds: 1}}]}}
  invalid restart policy: [POST /api/v1/~/pods, {metadata: *named, spec: {<<: *pod, restartPolicy: Twice}}]
  invalid toleration:
    - POST /api/v1/~/pods
    - {metadata: *named, spec: {<<: *pod, tolerations: [{key: a, operator: Equal, effect: Never}]}}
  unknown priority class: [POST /api/v1/~/pods, {metadata: *named, spec: {<<: *pod, priorityClassName: none}}]
  unknown service account: [POST /api/v1/~/pods, {metadata: *named, spec: {<<: *pod, serviceAccountName: none}}]
  unknown runtime class: [POST /api/v1/~/pods, {metadata: *named, spec: {<<: *pod, runtimeClassName: none}}]
  invalid affinity:
    - POST /api/v1/~/pods
    - metadata: *named
      spec:
        <<: *pod
        affinity:
          nodeAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Like}]}]
  invalid field: ["POST /api/v1/~/pods?fieldValidation=Strict", {metadata: *named, spec: {<<: *pod, color: red}}]
  invalid repeated field:
    - POST /api/v1/~/configmaps?fieldValidation=Strict
    - '{"metadata": {"name": "a", "name": "b"}}'
  invalid kind: [POST /api/v1/~/pods, *map]
  invalid version: [POST /api/v1/~/pods, {apiVersion: v9, kind: Pod}]
  invalid list: [POST /api/v1/~/pods, [1]]
  invalid empty body: [POST /api/v1/~/pods]
  invalid selector:
    - POST /apis/apps/v1/~/deployments
    - {metadata: *named, spec: {<<: *workload, selector: {matchLabels: {app: b}}}}
  invalid zero surge:
    - POST /apis/apps/v1/~/deployments
    - {metadata: *named, spec: {<<: *workload, strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 0}}}}
  invalid strategy:
    - POST /apis/apps/v1/~/deployments
    - {metadata: *named, spec: {<<: *workload, strategy: {type: Recreate, rollingUpdate: {maxSurge: 1}}}}
  invalid percentage:
    - POST /apis/apps/v1/~/deployments
    - {metadata: *named, spec: {<<: *workload, strategy: {rollingUpdate: {maxUnavailable: 120%}}}}
  invalid missing selector: [POST /apis/apps/v1/~/deployments, {metadata: *named, spec: {template: *template}}]
  invalid job: [POST /apis/batch/v1/~/jobs, {metadata: *named, spec: {template: *template}}]
  invalid schedule:
    - POST /apis/batch/v1/~/cronjobs
    - {metadata: *named, spec: {schedule: often, jobTemplate: {spec: {template: {spec: {<<: *pod, restartPolicy: Never}}}}}}
  invalid empty service: [POST /api/v1/~/services, {metadata: *named, spec: {}}]
  invalid service name: [POST /api/v1/~/services, {metadata: {name: A_b}, spec: {ports: [{port: 80}]}}]
  invalid cluster IP: [POST /api/v1/~/services, {metadata: *named, spec: {clusterIP: here, ports: [{port: 80}]}}]
  cluster IP out of range:
    - POST /api/v1/~/services
    - {metadata: *named, spec: {clusterIP: 192.0.2.9, ports: [{port: 80}]}}
  invalid key: [POST /api/v1/~/configmaps, {metadata: *named, data: {a/b: c}}]
  invalid base64: [POST /api/v1/~/secrets, {metadata: *named, data: {a: "?"}}]
  invalid TLS secret: [POST /api/v1/~/secrets, {metadata: *named, type: kubernetes.io/tls}]
  invalid replica range:
    - POST /apis/autoscaling/v2/~/horizontalpodautoscalers
    - {metadata: *named, spec: {minReplicas: 4, maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: A, name: a}}}
  invalid binding: [POST /apis/rbac.authorization.k8s.io/v1/~/rolebindings, {metadata: *named}]
  unknown namespace: [POST /api/v1/namespaces/none/configmaps, *map]
  other namespace: [POST /api/v1/~/configmaps, {metadata: {name: a, namespace: default}}]

  create definition:
    - POST /apis/apiextensions.k8s.io/v1/customresourcedefinitions
    - metadata: {name: boats.example.com}
      spec: &boats
        group: example.com
        scope: Namespaced
        names: {plural: boats, kind: Boat}
        versions:
          - name: v1
            served: true
            storage: true
            schema: {openAPIV3Schema: {type: object, required: [oars], properties: {oars: {type: integer, maximum: 8}}}}
  misnamed definition: [POST /apis/apiextensions.k8s.io/v1/customresourcedefinitions, {metadata: *named, spec: *boats}]
  custom field missing:
    - POST /apis/example.com/v1/~/boats
    - &boat {apiVersion: example.com/v1, kind: Boat, metadata: *named}
  custom field too large: [POST /apis/example.com/v1/~/boats, {<<: *boat, oars: 9}]
  custom field of wrong type: [POST /apis/example.com/v1/~/boats, {<<: *boat, oars: two}]
  create custom object: [POST /apis/example.com/v1/~/boats, {<<: *boat, oars: 2}]
  strategic patch of custom object: [PATCH /apis/example.com/v1/~/boats/a, {oars: 4}, *strategic]

  unknown pod: [GET /api/v1/~/pods/none]
  unknown deployment: [GET /apis/apps/v1/~/deployments/none]
  unknown resource: [GET /api/v1/none]
  unknown group: [GET /apis/none/v1/none]
  unknown path: [GET /none]
  bad label selector: ["GET /api/v1/~/pods?labelSelector=a+in+b"]
  bad field selector: ["GET /api/v1/~/pods?fieldSelector=color%3Dred"]
  bad limit: ["GET /api/v1/~/pods?limit=few"]
  bad continue token: ["GET /api/v1/~/pods?limit=1&continue=x"]
  bad version: ["GET /api/v1/~/pods?resourceVersion=x"]
  future version: ["GET /api/v1/~/pods?resourceVersion=999999999999"]
  match without version: ["GET /api/v1/~/pods?resourceVersionMatch=Exact"]
  initial events without match: ["GET /api/v1/~/pods?watch=1&sendInitialEvents=true"]
  unknown media type: [GET /api/v1/~/pods, "", {Accept: image/png}]
  put collection: [PUT /api/v1/~/configmaps, *map]

  create from YAML:
    - POST /api/v1/~/configmaps
    - "metadata: {name: a}\nimmutable: true\ndata: {a: b}"
    - {Content-Type: application/yaml}
  create twice: [POST /api/v1/~/configmaps, {metadata: *named}]
  put old version: [PUT /api/v1/~/configmaps/a, {metadata: {name: a, resourceVersion: "1"}}]
  put other name: [PUT /api/v1/~/configmaps/a, *map]
  put immutable data: [PUT /api/v1/~/configmaps/a, {metadata: *named, immutable: true, data: {a: c}}]
  unknown patch type: [PATCH /api/v1/~/configmaps/a, {}]
  failing JSON test: [PATCH /api/v1/~/configmaps/a, [{op: test, path: /data/a, value: c}], *json]
  unknown JSON path: [PATCH /api/v1/~/configmaps/a, [{op: remove, path: /b/c}], *json]
  JSON patch without list: [PATCH /api/v1/~/configmaps/a, {}, *json]
  unknown directive: [PATCH /api/v1/~/configmaps/a, {data: {$patch: shake}}, *strategic]
  delete unknown object: [DELETE /api/v1/~/configmaps/none]
  delete other UID: [DELETE /api/v1/~/configmaps/a, {preconditions: {uid: other}}]
  delete with unknown policy: [DELETE /api/v1/~/configmaps/a, {propagationPolicy: Later}]
  delete default namespace: [DELETE /api/v1/namespaces/default]
  create pod: [POST /api/v1/~/pods, {metadata: *named, spec: {<<: *pod, nodeSelector: {a: b}}}]
  change immutable pod field: [PATCH /api/v1/~/pods/a, {spec: {restartPolicy: Never}}, *merge]
  missing merge key: [PATCH /api/v1/~/pods/a, {spec: {containers: [{image: b}]}}, *strategic]
  log of pending pod: [GET /api/v1/~/pods/a/log]
  evict unknown pod:
    - POST /api/v1/~/pods/none/eviction
    - {apiVersion: policy/v1, kind: Eviction, metadata: {name: none}}
  bind unknown pod: [POST /api/v1/~/pods/none/binding, {metadata: {name: none}, target: {kind: Node, name: a}}]

  apply without manager: [PATCH /api/v1/~/configmaps/applied, *map, *apply]
  apply: ["PATCH /api/v1/~/configmaps/applied?fieldManager=one", {<<: *map, data: {a: b, c: d}}, *apply]
  apply with conflict: ["PATCH /api/v1/~/configmaps/applied?fieldManager=two", {<<: *map, data: {a: e}}, *apply]
  apply with force: ["PATCH /api/v1/~/configmaps/applied?fieldManager=two&force=true", {<<: *map, data: {a: e}}, *apply]
  apply fewer fields: ["PATCH /api/v1/~/configmaps/applied?fieldManager=one", {<<: *map, data: {f: g}}, *apply]
  apply managed fields:
    - PATCH /api/v1/~/configmaps/applied?fieldManager=one
    - {<<: *map, metadata: {name: applied, managedFields: [{manager: one}]}}
    - *apply
  apply unknown field: ["PATCH /api/v1/~/configmaps/applied?fieldManager=one", {<<: *map, color: red}, *apply]
  apply deployment:
    - PATCH /apis/apps/v1/~/deployments/applied?fieldManager=one
    - &applied {<<: *deployment, spec: {<<: *workload, replicas: 0, minReadySeconds: 1}}
    - *apply
  patch applied field:
    - PATCH /apis/apps/v1/~/deployments/applied?fieldManager=two
    - {spec: {minReadySeconds: 2}}
    - *merge
  apply patched field: ["PATCH /apis/apps/v1/~/deployments/applied?fieldManager=one", *applied, *apply]
  change selector: [PATCH /apis/apps/v1/~/deployments/applied, {spec: {selector: {matchLabels: {app: b}}}}, *merge]
  negative scale: [PATCH /apis/apps/v1/~/deployments/applied/scale, {spec: {replicas: -2}}, *merge]
  get scale: [GET /apis/apps/v1/~/deployments/applied/scale]

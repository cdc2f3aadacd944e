# An application with one workload of each common kind, in the default namespace.
apiVersion: v1
kind: ServiceAccount
metadata: {name: web}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      creationTimestamp: null
      labels: {app: web}
    spec:
      serviceAccountName: web
      securityContext: {runAsNonRoot: true, runAsUser: 2000, fsGroup: 2000}
      initContainers:
        - name: migrate
          image: example.com/web:1
          args:
            - |
              echo migrating
      containers:
        - name: web
          image: example.com/web:1
          ports: [{name: http, containerPort: 8000}]
          env: [{name: PORT, value: "8000"}, {name: EMPTY}]
          readinessProbe: {httpGet: {path: /ready, port: http}}
          livenessProbe: {grpc: {port: 8001}}
          resources: {requests: {cpu: 0.1, memory: 32Mi}, limits: {memory: 64Mi}}
          securityContext: {readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
status: {}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: cache}
spec:
  selector: {matchLabels: {app: cache}}
  template:
    metadata: {labels: {app: cache}}
    spec:
      containers: [{name: cache, image: cache, resources: {}, volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, emptyDir: {}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: logs}
spec:
  selector: {matchLabels: {app: logs}}
  template:
    metadata: {labels: {app: logs}}
    spec: {tolerations: [{operator: Exists}], containers: [{name: logs, image: "logs:1"}]}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: worker}
spec:
  replicas: 3
  template:
    metadata: {labels: {app: worker}}
    spec: {containers: [{name: worker, image: "worker:1"}]}

apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  index.html: {{ .Values.step }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  type: NodePort
  selector:
    app: {{ .Release.Name }}
  ports:
  - port: 8080
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  selector:
    matchLabels:
      app: {{ .Release.Name }}
  template:
    metadata:
      labels:
        app: {{ .Release.Name }}
        step: {{ .Values.step }}
    spec:
      containers:
      - name: main
        image: {{ .Values.image }}
        command: [sh, -c, "trap exit TERM; httpd -f -p 8080 -h /www & wait"]
        volumeMounts:
        - {name: pages, mountPath: /www}
      volumes:
      - name: pages
        configMap:
          name: {{ .Release.Name }}

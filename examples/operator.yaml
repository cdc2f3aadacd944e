# The CRD for examples/operator.rs, and a service account with only the permissions that the operator needs.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pages.example.phalanx.dev}
spec:
  group: example.phalanx.dev
  scope: Namespaced
  names: {plural: pages, singular: page, kind: Page, listKind: PageList}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Text, type: string, jsonPath: .spec.text}
    - {name: ConfigMap, type: string, jsonPath: .status.configMap}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            required: [text]
            properties:
              text: {type: string, maxLength: 1000, description: The text of the page.}
          status:
            type: object
            properties:
              configMap: {type: string, description: The name of the ConfigMap that holds the page.}
              observedGeneration: {type: integer, format: int64}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: page-operator, namespace: default}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: page-operator}
rules:
- {apiGroups: [example.phalanx.dev], resources: [pages], verbs: [get, list, watch, patch]}
- {apiGroups: [example.phalanx.dev], resources: [pages/status], verbs: [patch]}
- {apiGroups: [""], resources: [configmaps], verbs: [get, list, watch, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: page-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: page-operator}
subjects:
- {kind: ServiceAccount, name: page-operator, namespace: default}

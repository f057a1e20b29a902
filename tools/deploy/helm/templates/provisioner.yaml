{{- $instance := list $ "instance" }}
{{- $master := list $ "master" -}}
# The leader creates the pods of autoscaled pools from this template.
apiVersion: v1
kind: PodTemplate
metadata: {{- include "fleet.metadata" $instance | nindent 2 }}
template:
  metadata:
    labels: {{- include "fleet.labels" $instance | nindent 6 }}
    annotations:
      cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
  spec: {{- include "fleet.pod" $instance | nindent 4 }}
    containers:
      - name: worker
        {{- include "fleet.container" $instance | nindent 8 }}
          {{- include "fleet.sandbox" $ | nindent 10 }}
        {{- include "fleet.worker" $instance | nindent 8 }}
        env:
          - {name: WORKER_AGENT_DIR, value: /data/instance}
        volumeMounts:
          - {name: data, mountPath: /data}
          - {name: tmp, mountPath: /tmp}
    volumes:
      - {name: data, emptyDir: {}}
      - {name: tmp, emptyDir: {}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "fleet.metadata" $master | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "fleet.metadata" $master | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [create, list, delete]}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [podtemplates], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "fleet.metadata" $master | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-master}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-master, namespace: {{ .Release.Namespace | quote }}}

{{- range $role, $own := dict "master" .Values.masters "worker" .Values.workers }}
{{- $component := list $ $role }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- $pod := include "fleet.statefulPod" $component }}
{{- $checksum := fromYaml $pod | toJson | sha256sum }}
{{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace $name }}
  {{- $replacesPods := ne $checksum (dig "metadata" "annotations" "checksum/pod" "" .) }}
  {{- $ready := dig "status" "readyReplicas" 0 . | int }}
  {{- $wanted := int .spec.replicas }}
  {{- /* With no ready pod, as after an installation with a wrong image, there is nothing to protect. */}}
  {{- $isDegraded := and (gt $ready 0) (lt $ready $wanted) }}
  {{- /* The override names one revision, because --reuse-values would keep a flag on for every later upgrade. */}}
  {{- $isForced := eq (int $.Values.forceRevision) $.Release.Revision }}
  {{- if and $replacesPods $isDegraded (not $isForced) }}
    {{- $problem := printf "only %d of %d pods of %s are ready, and this upgrade could stop another" $ready $wanted $name }}
    {{- fail (printf "%s; wait for them, or add --set forceRevision=%d if it is the repair" $problem $.Release.Revision) }}
  {{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "fleet.metadata" $component | nindent 2 }}
  annotations:
    # It tells the next upgrade whether that replaces the pods.
    checksum/pod: {{ quote $checksum }}
spec:
  replicas: {{ $own.replicas }}
  serviceName: {{ $name }}
  # No master is ready before a majority runs. With this policy, an update replaces the pods one at a time from the
  # last, even while an earlier one is down. It ignores the disruption budget too, hence the check above.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "fleet.labels" $component | nindent 6 }}
  template: {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote $own.storage }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "fleet.metadata" $component | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "fleet.labels" $component | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata: {{- include "fleet.metadata" $component | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "fleet.labels" $component | nindent 4 }}
  ports:
    - {name: http, port: {{ ternary 7201 7401 (eq $role "master") }}}
{{- end }}

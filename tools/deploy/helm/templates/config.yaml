{{- if not (has (int .Values.masters.replicas) (list 3 5)) }}
{{- fail (printf "masters.replicas is %v; use 3 or 5" .Values.masters.replicas) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-master") }}
{{- if and .spec.replicas (ne (int .spec.replicas) (int $.Values.masters.replicas)) }}
{{- fail (printf "masters.replicas cannot change from %v; restore a backup into a new release" .spec.replicas) }}
{{- end }}
{{- end }}
{{- if lt (int .Values.workers.replicas) (int .Values.shardReplicas) }}
{{- fail (printf "workers.replicas is %v; use at least shardReplicas" .Values.workers.replicas) }}
{{- end }}
{{- if and .Values.sandbox.allowed (semverCompare "<1.33.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail (printf "the sandbox needs Kubernetes 1.33, not %v; set sandbox.allowed=false" .Capabilities.KubeVersion.Version) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "fleet.metadata" (list $ "config") | nindent 2 }}
data:
  # The next upgrade reads this.
  gateway-tls: {{ include "fleet.gatewayTls" . | quote }}
  cluster.toml: |
    {{- range until (int .Values.masters.replicas) }}
    {{- $id := printf "%s-master-%d" $.Release.Name . }}
    [masters.{{ $id }}]
    {{- range $name, $port := dict "grpc" 7101 "peer" 7151 "http" 7201 }}
    {{ $name }}_address = "{{ $id }}.{{ $.Release.Namespace }}.svc:{{ $port }}"
    {{ $name }}_bind = "0.0.0.0:{{ $port }}"
    {{- end }}
    {{- end }}
    {{- .Values.config | nindent 4 }}

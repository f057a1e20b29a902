{{/* Most of these templates take (list $ COMPONENT), where COMPONENT is master, worker or instance. */}}

{{- define "fleet.labels" -}}
app.kubernetes.io/name: fleet-coordinator
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "fleet.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
labels: {{- include "fleet.labels" . | nindent 2 }}
{{- end }}

{{/* Takes $, and gives "true" or "false". An upgrade must not change the scheme that callers use. */}}
{{- define "fleet.gatewayTls" -}}
{{- $saved := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-config") | dig "data" "gateway-tls" "" }}
{{- if kindIs "bool" .Values.gateway.tls }}
{{- .Values.gateway.tls }}
{{- else if not (kindIs "invalid" .Values.gateway.tls) }}
{{- fail (printf "gateway.tls is %q; use true or false, without quotes" (toString .Values.gateway.tls)) }}
{{- else if $saved }}
{{- $saved }}
{{- else if .Release.IsInstall }}
{{- true }}
{{- else }}
{{- fail "gateway.tls is not set; add --set gateway.tls=false to keep plain HTTP, or --set gateway.tls=true for HTTPS" }}
{{- end }}
{{- end }}

{{- define "fleet.gatewayScheme" -}}
{{ ternary "https" "http" (eq (include "fleet.gatewayTls" .) "true") }}
{{- end }}

{{- define "fleet.gatewayPort" -}}
{{ .Values.gateway.port | default (ternary 443 80 (eq (include "fleet.gatewayTls" .) "true")) }}
{{- end }}

{{- define "fleet.pod" -}}
{{- $values := (first .).Values }}
{{- $isMaster := eq (last .) "master" }}
{{- $own := ternary $values.masters $values.workers $isMaster -}}
automountServiceAccountToken: {{ $isMaster }}
enableServiceLinks: false
{{- if and $values.sandbox.allowed (not $isMaster) }}
# Kubernetes unmasks /proc only for a pod with its own user namespace.
hostUsers: false
{{- end }}
# The pause container then reaps the orphaned children of tasks.
shareProcessNamespace: true
# Steps, requests and shutdown hooks each get a grace period. The rest covers preStop and the handoff.
terminationGracePeriodSeconds: {{ ternary 30 (add 20 $values.stepGraceSeconds (mul 2 $values.stopGraceSeconds)) $isMaster }}
imagePullSecrets: {{ toJson $values.imagePullSecrets }}
nodeSelector: {{ toJson $own.nodeSelector }}
tolerations: {{ toJson $own.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* It ends inside securityContext, which "fleet.sandbox" may continue. */}}
{{- define "fleet.container" -}}
{{- $values := (first .).Values }}
{{- $own := ternary $values.masters $values.workers (eq (last .) "master") -}}
image: {{ $own.image | default $values.image | required "image is not set; use --set image=REGISTRY/NAME:TAG" | quote }}
resources: {{ toJson $own.resources }}
envFrom: {{ toJson $own.envFrom }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "fleet.sandbox" -}}
{{- if .Values.sandbox.allowed -}}
procMount: Unmasked
seccompProfile: {{ toJson .Values.sandbox.seccompProfile }}
appArmorProfile: {{ toJson .Values.sandbox.appArmorProfile }}
{{- end }}
{{- end }}

{{/* Takes the readiness path. Liveness does not use /health, which fails on every master when quorum is lost. */}}
{{- define "fleet.probes" -}}
startupProbe: {tcpSocket: {port: http}, periodSeconds: 2, failureThreshold: 300}
livenessProbe: {httpGet: {path: /metrics, port: http}, periodSeconds: 20, timeoutSeconds: 10}
readinessProbe: {httpGet: {path: {{ . }}, port: http}, periodSeconds: 2, timeoutSeconds: 5}
{{- end }}

{{- define "fleet.worker" -}}
command: [worker-agent]
ports:
  - {name: grpc, containerPort: 7301}
  - {name: peer, containerPort: 7351}
  - {name: http, containerPort: 7401}
  - {name: gateway, containerPort: 7501}
  {{- if eq (last .) "worker" }}
  - {name: critical, containerPort: 7551}
  {{- end }}
{{ include "fleet.probes" "/health/ready" }}
# Let the Service drop the pod. SIGTERM then drains its tasks and hands off its shards.
lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
{{- end }}

{{/* The pod template of a StatefulSet. Takes (list $ ROLE), where ROLE is master or worker. */}}
{{- define "fleet.statefulPod" -}}
{{- $component := . }}
{{- $root := first . }}
{{- $role := last . }}
{{- $name := printf "%s-%s" $root.Release.Name $role -}}
metadata:
  labels: {{- include "fleet.labels" $component | nindent 4 }}
    {{- if eq $role "worker" }}
    fleet-coordinator/gateway: {{ $root.Release.Name | quote }}
    {{- end }}
  annotations:
    checksum/config: {{ sha256sum $root.Values.config | quote }}
    kubectl.kubernetes.io/default-container: {{ $role }}
spec: {{- include "fleet.pod" $component | nindent 2 }}
  {{- if eq $role "master" }}
  serviceAccountName: {{ $name }}
  {{- end }}
  {{- if $root.Values.antiAffinity }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "fleet.labels" $component | nindent 14 }}
  {{- end }}
  initContainers:
    # Only this container sees the other pods' keys. The daemon renews its own copy.
    - name: certificates
      {{- include "fleet.container" $component | nindent 6 }}
      command:
        - sh
        - -ec
        - |
          seed() {
            [ -d "$2" ] && return
            [ -f "/seed/$1.crt" ] || { echo "no $1.crt in the Secret; run clusterctl init kubernetes"; exit 1; }
            install -D -m 600 -t "$2.new" /seed/authority.* "/seed/$1".*
            sync "$2.new"/*
            mv "$2.new" "$2"
          }
          seed "{{ $role }}-$POD" /data/certificates
          {{- if eq $role "master" }}
          seed operator-admin /data/operator
          {{- end }}
      env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: seed, mountPath: /seed, readOnly: true}
  containers:
    - name: {{ $role }}
      {{- include "fleet.container" $component | nindent 6 }}
      {{- if eq $role "master" }}
      command: [coordinator]
      ports:
        - {name: grpc, containerPort: 7101}
        - {name: peer, containerPort: 7151}
        - {name: http, containerPort: 7201}
      {{- include "fleet.probes" "/health" | nindent 6 }}
      {{- else }}
        {{- include "fleet.sandbox" $root | nindent 8 }}
      {{- include "fleet.worker" $component | nindent 6 }}
      {{- end }}
      env:
        - {name: CLUSTER_CONFIG, value: /config/cluster.toml}
        - {name: CLUSTER__CLUSTER__NAME, value: {{ quote $root.Release.Name }}}
        - {name: CLUSTER__PLACEMENT__REPLICAS, value: {{ quote $root.Values.shardReplicas }}}
        - {name: CLUSTER__STATE__MIN_IN_SYNC, value: {{ quote $root.Values.minInSync }}}
        - {name: CLUSTER__WORKER__APP, value: {{ quote $root.Values.app }}}
        - {name: CLUSTER__WORKER__GATEWAY_TLS, value: {{ include "fleet.gatewayTls" $root | quote }}}
        - {name: CLUSTER__TASKS__HASH_SEED, value: {{ int64 $root.Values.hashSeed | quote }}}
        - {name: CLUSTER__WORKER__STEP_GRACE_S, value: {{ quote $root.Values.stepGraceSeconds }}}
        - {name: CLUSTER__WORKER__STOP_GRACE_S, value: {{ quote $root.Values.stopGraceSeconds }}}
        - {name: CLUSTER__SANDBOX__MEMORY_BYTES_MAX, value: {{ int64 $root.Values.sandbox.memoryBytesMax | quote }}}
        - {name: CLUSTER__PROVISIONER__KIND, value: kubernetes}
        - {name: CLUSTER__PROVISIONER__POD_TEMPLATE, value: {{ $root.Release.Name }}-instance}
        {{- if eq $role "master" }}
        - {name: CLUSTER_CERTIFICATES, value: /data/operator}
        - {name: COORDINATOR_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- else }}
        - {name: WORKER_AGENT_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- end }}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: config, mountPath: /config, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: config, configMap: {name: {{ $root.Release.Name }}-config}}
    - {name: seed, secret: {secretName: {{ $name }}-certificates}}
    - {name: tmp, emptyDir: {}}
{{- end }}

{{- range $role, $own := dict "master" .Values.masters "worker" .Values.workers }}
{{- $component := list $ $role }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "fleet.metadata" $component | nindent 2 }}
spec:
  replicas: {{ $own.replicas }}
  serviceName: {{ $name }}
  # No master is ready before a majority runs. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "fleet.labels" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "fleet.labels" $component | nindent 8 }}
        {{- if eq $role "worker" }}
        fleet-coordinator/gateway: {{ $.Release.Name | quote }}
        {{- end }}
      annotations:
        checksum/config: {{ sha256sum $.Values.config | quote }}
        kubectl.kubernetes.io/default-container: {{ $role }}
    spec: {{- include "fleet.pod" $component | nindent 6 }}
      {{- if eq $role "master" }}
      serviceAccountName: {{ $name }}
      {{- end }}
      {{- if $.Values.antiAffinity }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "fleet.labels" $component | nindent 18 }}
      {{- end }}
      initContainers:
        # Only this container sees the other pods' keys. The daemon renews its own copy.
        - name: certificates
          {{- include "fleet.container" $component | nindent 10 }}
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
          {{- include "fleet.container" $component | nindent 10 }}
          {{- if eq $role "master" }}
          command: [coordinator]
          ports:
            - {name: grpc, containerPort: 7101}
            - {name: peer, containerPort: 7151}
            - {name: http, containerPort: 7201}
          {{- include "fleet.probes" "/health" | nindent 10 }}
          {{- else }}
            {{- include "fleet.sandbox" $ | nindent 12 }}
          {{- include "fleet.worker" $component | nindent 10 }}
          {{- end }}
          env:
            - {name: CLUSTER_CONFIG, value: /config/cluster.toml}
            - {name: CLUSTER__CLUSTER__NAME, value: {{ quote $.Release.Name }}}
            - {name: CLUSTER__PLACEMENT__REPLICAS, value: {{ quote $.Values.shardReplicas }}}
            - {name: CLUSTER__STATE__MIN_IN_SYNC, value: {{ quote $.Values.minInSync }}}
            - {name: CLUSTER__WORKER__APP, value: {{ quote $.Values.app }}}
            - {name: CLUSTER__WORKER__GATEWAY_TLS, value: {{ include "fleet.gatewayTls" $ | quote }}}
            - {name: CLUSTER__TASKS__HASH_SEED, value: {{ int64 $.Values.hashSeed | quote }}}
            - {name: CLUSTER__WORKER__STEP_GRACE_S, value: {{ quote $.Values.stepGraceSeconds }}}
            - {name: CLUSTER__WORKER__STOP_GRACE_S, value: {{ quote $.Values.stopGraceSeconds }}}
            - {name: CLUSTER__SANDBOX__MEMORY_BYTES_MAX, value: {{ int64 $.Values.sandbox.memoryBytesMax | quote }}}
            - {name: CLUSTER__PROVISIONER__KIND, value: kubernetes}
            - {name: CLUSTER__PROVISIONER__POD_TEMPLATE, value: {{ $.Release.Name }}-instance}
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
        - {name: config, configMap: {name: {{ $.Release.Name }}-config}}
        - {name: seed, secret: {secretName: {{ $name }}-certificates}}
        - {name: tmp, emptyDir: {}}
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

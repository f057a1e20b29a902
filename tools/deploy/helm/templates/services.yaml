apiVersion: v1
kind: Service
metadata: {{- include "fleet.metadata" (list $ "gateway") | nindent 2 }}
spec:
  type: {{ .Values.gateway.type }}
  selector:
    fleet-coordinator/gateway: {{ .Release.Name | quote }}
  ports:
    - {name: gateway, port: {{ include "fleet.gatewayPort" . }}, targetPort: gateway, appProtocol: {{ include "fleet.gatewayScheme" . }}}
    - {name: critical, port: 7551, targetPort: critical, appProtocol: {{ include "fleet.gatewayScheme" . }}}
{{- range until (int .Values.masters.replicas) }}
---
# A fixed address for each master. A pod's own address changes, and DNS caches would keep the old one for a while.
apiVersion: v1
kind: Service
metadata: {{- include "fleet.metadata" (list $ (printf "master-%d" .)) | nindent 2 }}
spec:
  # Masters must reach each other to become ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-master-{{ . }}
  ports:
    - {name: grpc, port: 7101}
    - {name: peer, port: 7151}
    - {name: http, port: 7201}
{{- end }}

{{- $member := dict "root" . "component" "member" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-size
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $member | nindent 4 }}
data:
  # This is not in the pod template, so scaling restarts no member, and no container starts with an outdated size.
  CASTY_EXPECTED_CLUSTER_SIZE: {{ min .Values.replicas 3 | quote }}

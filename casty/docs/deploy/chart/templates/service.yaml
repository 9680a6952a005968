{{- $member := dict "root" . "component" "member" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $member | nindent 4 }}
spec:
  clusterIP: None
  # A pod is ready only after it has found the others, so its name must resolve before that.
  # A halted member is not ready either, but still votes and serves replicated actors.
  publishNotReadyAddresses: true
  selector:
    {{- include "casty.selectorLabels" $member | nindent 4 }}
  ports:
    - name: cluster
      port: 8001
    - name: http
      port: 9400

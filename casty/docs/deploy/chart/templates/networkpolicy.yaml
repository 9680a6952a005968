{{- if .Values.networkPolicy.enabled }}
{{- $member := dict "root" . "component" "member" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $member | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "casty.selectorLabels" $member | nindent 6 }}
  policyTypes:
    - Ingress
  # The probes need no rule, because Kubernetes always allows traffic from a pod's own machine.
  ingress:
    - ports:
        - port: cluster
      from:
        - podSelector:
            matchLabels:
              {{- include "casty.selectorLabels" $member | nindent 14 }}
        - podSelector:
            matchLabels:
              {{ .Release.Name }}-client: "true"
    {{- with .Values.networkPolicy.httpFrom }}
    - ports:
        - port: http
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}

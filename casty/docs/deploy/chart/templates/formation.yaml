{{- /*
Two hooks record that the cluster has formed, so that pods with empty volumes never form a second one.
The Job waits for a leader. Helm then creates the ConfigMap, which every member reads when it starts.
Like the volumes, a hook's ConfigMap survives `helm rollback` and `helm uninstall`.
*/}}
{{- $marker := printf "%s-formed" .Release.Name }}
{{- if not (or .Values.maintenance (lookup "v1" "ConfigMap" .Release.Namespace $marker)) }}
{{- $formation := dict "root" . "component" "formation" "values" .Values "certificate" "node" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-formation
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $formation | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  template:
    metadata:
      labels:
        {{- include "casty.labels" $formation | nindent 8 }}
        {{ .Release.Name }}-client: "true"
    spec:
      {{- include "casty.pod" $formation | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: wait-for-leader
          {{- include "casty.container" $formation | nindent 10 }}
          env:
            {{- include "casty.env" $formation | nindent 12 }}
          {{- with .Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          command:
            - sh
            - -c
            - |
              has_leader='import json, sys; sys.exit(json.load(sys.stdin)["leader"] is None)'
              until casty status --json | python3 -c "$has_leader" 2>/dev/null; do
                sleep 2
              done
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $marker }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $formation | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "1"
data:
  CASTY_JOIN_ONLY: "1"
{{- end }}

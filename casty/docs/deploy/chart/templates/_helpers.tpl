{{/*
These templates take a dictionary that describes one kind of pod:
  root         the chart's top-level context
  component    "member", "formation", or a key of `clients`
  values       the pod's values: the top-level ones, or an entry of `clients`
  certificate  the name of its certificate in the Secret
The labels need only the first two.
*/}}

{{- define "casty.selectorLabels" -}}
app.kubernetes.io/name: {{ .root.Chart.Name }}
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .component | quote }}
{{- end }}

{{- define "casty.labels" -}}
{{ include "casty.selectorLabels" . }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "casty.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
# A graceful shutdown takes up to `shutdown_timeout` (10 by default) plus 40 seconds.
terminationGracePeriodSeconds: 60
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
volumes:
  - name: tmp
    emptyDir: {}
  - name: tls
    secret:
      secretName: {{ .root.Release.Name }}-tls
      defaultMode: 0440
      items:
        - key: ca.pem
          path: ca.pem
        - key: {{ .certificate }}.pem
          path: node.pem
        - key: {{ .certificate }}.key
          path: node.key
  {{- with .values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "casty.container" -}}
{{- $image := merge (dict) (.values.image | default dict) .root.Values.image -}}
{{- $repository := required "set image.repository to your application's image" $image.repository -}}
{{- $tag := required "set image.tag to your application's version" $image.tag -}}
image: {{ printf "%s:%s" $repository (include "casty.string" $tag) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
{{- with .values.resources }}
resources:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop:
      - ALL
volumeMounts:
  - name: tmp
    mountPath: /tmp
  - name: tls
    mountPath: /etc/casty
    readOnly: true
  {{- if eq .component "member" }}
  - name: data
    mountPath: /var/lib/casty
  {{- end }}
  {{- with .values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The seeds, and the variables from the pod's values. */}}
{{- define "casty.env" -}}
- name: CASTY_SEEDS
  {{- if eq .component "member" }}
  # With the loopback seed, commands in the pod work while DNS still has its old address.
  value: 127.0.0.1:8001,{{ include "casty.address" .root }}
  {{- else }}
  value: {{ include "casty.address" .root }}
  {{- end }}
{{- /* Clients must know the members' cluster name. */}}
{{- range $name, $value := merge (dict) (.values.env | default dict) (pick .root.Values.env "CASTY_CLUSTER") }}
- name: {{ quote $name }}
  value: {{ include "casty.string" $value | quote }}
{{- end }}
{{- end }}

{{/* The address of the members' Service. Takes the top-level context. */}}
{{- define "casty.address" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc:8001
{{- end }}

{{/* Formats a string or a number. `toString` would write a large number with an exponent. */}}
{{- define "casty.string" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

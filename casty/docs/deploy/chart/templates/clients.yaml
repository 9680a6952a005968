{{- range $name, $values := .Values.clients }}
{{- $client := dict "root" $ "component" $name "values" $values "certificate" $name }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $client | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 1 $values }}
  selector:
    matchLabels:
      {{- include "casty.selectorLabels" $client | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "casty.labels" $client | nindent 8 }}
        {{ $.Release.Name }}-client: "true"
      {{- with $values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "casty.pod" $client | nindent 6 }}
      containers:
        - name: {{ quote $name }}
          {{- include "casty.container" $client | nindent 10 }}
          command:
            {{- toYaml $values.command | nindent 12 }}
          env:
            {{- include "casty.env" $client | nindent 12 }}
          {{- with $values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $values.port }}
          ports:
            - containerPort: {{ . }}
          readinessProbe:
            tcpSocket:
              port: {{ . }}
            periodSeconds: 2
          # Keep serving until the Service has dropped the pod.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          {{- end }}
{{- with $values.port }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $client | nindent 4 }}
spec:
  selector:
    {{- include "casty.selectorLabels" $client | nindent 4 }}
  ports:
    - port: {{ . }}
{{- end }}
{{- end }}

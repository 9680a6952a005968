{{- $member := dict "root" . "component" "member" "values" .Values "certificate" "node" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "casty.labels" $member | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  # The first pod cannot become ready alone. OrderedReady would also block a fix while members have halted.
  podManagementPolicy: Parallel
  {{- if not .Values.maintenance }}
  # A restarted pod may be the next leader, so wait until DNS caches have dropped its old address.
  minReadySeconds: 35
  {{- end }}
  selector:
    matchLabels:
      {{- include "casty.selectorLabels" $member | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "casty.labels" $member | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "casty.pod" $member | nindent 6 }}
      {{- with .Values.topologyKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ quote . }}
              labelSelector:
                matchLabels:
                  {{- include "casty.selectorLabels" $member | nindent 18 }}
      {{- end }}
      containers:
        - name: casty
          {{- include "casty.container" $member | nindent 10 }}
          env:
            - name: CASTY_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: CASTY_ADVERTISE
              value: $(CASTY_NODE_ID).{{ include "casty.address" . }}
            {{- if .Values.archive.enabled }}
            # Naming the key keeps a pod from starting without backups if the Secret lacks it.
            - name: CASTY_ARCHIVE
              valueFrom:
                secretKeyRef:
                  name: {{ .Release.Name }}-archive
                  key: CASTY_ARCHIVE
            {{- end }}
            {{- if .Values.dashboard.browse }}
            - name: CASTY_HTTP_BROWSE
              value: "1"
            # This permits browsing on the pod's address. The cluster port still uses TLS.
            - name: CASTY_INSECURE
              value: "1"
            {{- end }}
            {{- include "casty.env" $member | nindent 12 }}
          envFrom:
            {{- with .Values.envFrom }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- if .Values.archive.enabled }}
            - secretRef:
                name: {{ .Release.Name }}-archive
            {{- end }}
            - configMapRef:
                name: {{ .Release.Name }}-size
            - configMapRef:
                name: {{ .Release.Name }}-formed
                optional: true
          ports:
            - name: cluster
              containerPort: 8001
            - name: http
              containerPort: 9400
          command:
            - sh
            - -c
          {{- if .Values.maintenance }}
          args:
            - trap 'exit 0' TERM; sleep infinity & wait
          {{- else }}
          args:
            - |
              {{- .Files.Get "files/member.sh" | trim | nindent 14 }}
          # Allow an hour for a restore, which starts over if the probe kills it.
          startupProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
          {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          - ReadWriteOnce
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
